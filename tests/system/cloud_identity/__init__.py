"""Proxies that join with a JWT or an IAM role, and records in Route 53.

moto stands in for AWS, and checks signatures. The issuer and the metadata services are mocks.
"""
