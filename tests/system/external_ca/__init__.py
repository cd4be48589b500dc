"""Real Envoys with certificates from a real Vault, and from moto in place of AWS Private CA."""
