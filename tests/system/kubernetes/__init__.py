"""Tests against a real Kubernetes, with exactly the roles of the Helm chart. They need root.

Each test module has its own cluster, and runs the control plane in one of two ways:

    control_plane   As a process beside the cluster. This is cheap, and needs no kubelet.
    helm_zone       As the Pods of the Helm chart.
"""
