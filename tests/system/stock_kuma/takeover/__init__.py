"""The Kuma installation that test_takeover.py takes over, and the calls that run meanwhile."""
