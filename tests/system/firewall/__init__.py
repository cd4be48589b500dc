"""The rules of the scope `mesh` in the real kernel, as `ikada-dp firewall` installs them.

A few threads stand in for Envoy, so a test controls the addresses and ports of each connection.
"""
