"""A builtin gateway with a real Envoy. The tests of a module share one mesh."""
