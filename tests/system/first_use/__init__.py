"""Sends the same traffic through a proxy that loads services on first use and one that loads all.

Both are transparent proxies with real Envoys, so the suite needs root and nftables.
"""
