"""The tools for an incident, with real Envoys in two zones."""
