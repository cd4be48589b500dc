"""MeshGlobalRateLimit with real Envoys, rate limit services and Redis."""
