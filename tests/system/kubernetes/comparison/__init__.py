"""Runs ordinary workloads in a plain and in a meshed namespace, and compares what clients see.

workloads.yaml   The manifests, which say nothing of the mesh
site             One namespace with those workloads, and the calls of its Pods
observations     What is compared, and what Kubernetes gives without a mesh
differences      What the mesh may change, as the manual lists it
"""
