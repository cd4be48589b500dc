"""Ikada beside Kuma's own programs, which come from the folder that KUMA_DIR names."""
