"""Connections through sidecars: dead peers, removed instances, draining and protocols."""
