"""Sidecars while the control plane, a name server or a health check does not answer."""
