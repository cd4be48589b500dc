"""OPA policies with real Envoys. The suite needs root."""
