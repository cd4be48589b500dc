"""Tests injected sidecars, cert-manager and the findings about Kubernetes, against an API server
without a kubelet.

Usage: injection.py [sidecar] [addresses] [cert_manager] [findings]
"""

import os
import sys
import time

import addresses
import cert_manager
import findings
import sidecar
from cluster import NODE, enter, until
from outside import CORE, Kube, Node, install, pod, rendered

STEPS = (
    sidecar.lives_and_ends_as_under_a_kubelet,
    addresses.lead_through_the_mesh_or_past_it,
    cert_manager.issues_directly_and_through_an_intermediate,
    findings.are_true_on_every_node,
)

if __name__ == "__main__":
    if set(sys.argv[1:]) - {step.__module__ for step in STEPS}:
        sys.exit(__doc__)
    cluster = enter()
    kube = Kube(cluster)
    install(cluster, kube)
    cluster.kubectl("create", "-f-", stdin=rendered(cluster, "webhooks"))
    os.environ.update(KUBERNETES_SERVICE_HOST=NODE, KUBERNETES_SERVICE_PORT="6443")
    node = Node(cluster)
    node.start()
    kube.add_namespace("trial", {"kuma.io/sidecar-injection": "enabled"})
    until(
        "Pods are injected",
        lambda: (
            "initContainers"
            in kube("POST", f"{CORE}/namespaces/trial/pods?dryRun=All", pod("web", "web"))["spec"]
        ),
    )
    for step in (step for step in STEPS if not sys.argv[1:] or step.__module__ in sys.argv):
        began = time.monotonic()
        step(cluster, kube, node)
        print(
            f"ok  {step.__module__} {step.__name__} ({time.monotonic() - began:.0f} s)".replace(
                "_", " "
            ),
            flush=True,
        )
