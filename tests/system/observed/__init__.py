"""`ikadactl tune permissions` and `apply --watch` with real Envoys. The suite needs root."""
