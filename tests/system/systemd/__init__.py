"""Installs the packages on machines that run systemd, by the commands of the manual. It needs root.

A scenario is one file of tests, with its own machines and a row in scenarios.py.
"""
