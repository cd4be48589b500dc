"""Tests injected sidecars, cert-manager and the findings about Kubernetes, against an API server without a kubelet."""

import time

import cert_manager
import findings
import sidecar
from cluster import enter
from outside import Kube, Node, install

if __name__ == "__main__":
    cluster = enter()
    kube = Kube(cluster)
    install(cluster, kube)
    node = Node(cluster)
    node.start()
    for step in (
        sidecar.lives_and_ends_as_under_a_kubelet,
        cert_manager.issues_directly_and_through_an_intermediate,
        findings.are_true_on_every_node,
    ):
        began = time.monotonic()
        step(cluster, kube, node)
        print(f"ok  {step.__module__} {step.__name__} ({time.monotonic() - began:.0f} s)".replace("_", " "), flush=True)
