"""Causes the findings of `ikadactl check` about Kubernetes, sees each on the leader and on a
follower, and follows its fix.
"""

import json
import re
import shlex
import subprocess

from cluster import Cluster, Json, until
from outside import ACCOUNT, BIN, CORE, KUMA, SYSTEM, Kube, Node, custom, pod


def findings(node: Node) -> list[Json]:
    command = [str(BIN / "ikadactl"), "--no-config", "--address", node.api, "check", "-ojson"]
    report = json.loads(subprocess.run(command, capture_output=True, check=False).stdout)
    (check,) = (check for check in report["checks"] if check["topic"] == "kubernetes")
    found: list[Json] = check["findings"]
    assert (check["status"] == "ok") == (not found)
    return found


def are_true_on_every_node(cluster: Cluster, kube: Kube, node: Node) -> None:
    token = node.ctl("cluster", "join-token", "create").strip()
    other = Node(
        cluster,
        1,
        RAFT_JOIN_ADDRESSES=f"127.0.0.1:{node.peer}",
        RAFT_JOIN_TOKEN=token,
        RAFT_LEARNER="true",
    )
    other.start()

    def expect(*ids: str, nodes: tuple[Node, ...] = (node, other)) -> Json:
        found: list[Json] = []

        def is_shown(one: Node) -> bool:
            found[:] = findings(one)
            return {finding["id"] for finding in found} == set(ids)

        try:
            until(f"the findings are {ids}", lambda: all(map(is_shown, nodes)), 120)
        except BaseException:
            print(json.dumps(found, indent=1))
            raise
        return next((finding for finding in found if finding["id"] == ids[0]), {})

    def follow(advice: str) -> None:
        cluster.kubectl(*shlex.split(re.findall("`kubectl (.*?)`", advice)[0]))
        expect()

    expect()
    kube.add_namespace("shop")
    template = pod("web", "web")
    spec = {
        "replicas": 2,
        "selector": {"matchLabels": {"app": "web"}},
        "template": template,
        "strategy": {"type": "Recreate"},
    }
    kube(
        "POST",
        "/apis/apps/v1/namespaces/shop/deployments",
        {"metadata": {"name": "web"}, "spec": spec},
    )
    until(
        "the Deployment has its Pods", lambda: len(kube.names(f"{CORE}/namespaces/shop/pods")) == 2
    )
    kube(
        "PATCH",
        f"{CORE}/namespaces/shop",
        {"metadata": {"labels": {"kuma.io/sidecar-injection": "enabled"}}},
    )
    missing = expect("sidecar-missing")
    assert missing["subject"] == "deployment/web in shop" and missing["message"].startswith(
        "2 Pods"
    ), missing
    follow(missing["fix"])
    until("the new Pods exist", lambda: len(kube.names(f"{CORE}/namespaces/shop/pods")) == 2)

    # kubectl's mark of a restart has a resolution of a second, which the restart of the node
    # outlasts.
    for one in (other, node):
        one.kill()
        one.settings["RUNTIME_KUBERNETES_INJECTOR_SIDECAR_CONTAINER_IMAGE"] = (
            "local.invalid/ikada-dp:2"
        )
    node.start()
    other.start()
    for namespace in kube.names(f"{CORE}/namespaces") - {"shop"}:
        kube("DELETE", f"{CORE}/namespaces/{namespace}/pods")
    until("only one workload is left", lambda: len(findings(node)) == 1)
    outdated = expect("sidecar-outdated")
    assert "ikada-dp:1" in outdated["message"] and "ikada-dp:2" in outdated["message"], outdated
    follow(outdated["fix"])

    # The webhooks are not called for the control plane's account.
    unchecked = Kube(cluster, cluster.kubectl("-n", SYSTEM, "create", "token", ACCOUNT).strip())
    timeouts = f"{KUMA}/namespaces/shop/meshtimeouts"
    unchecked(
        "POST",
        timeouts,
        custom(
            "MeshTimeout",
            "slow",
            {"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "-1s"}}]},
        ),
    )
    rejected = expect("object-rejected")
    assert rejected["subject"] == "MeshTimeout shop/slow" and "negative" in rejected["message"], (
        rejected
    )
    kube("DELETE", f"{timeouts}/slow")
    expect()

    node.kill()
    assert "no leader" in expect("kubernetes-unknown", nodes=(other,))["message"]
    role = "/apis/rbac.authorization.k8s.io/v1/clusterroles/" + ACCOUNT
    rules = kube("GET", role)["rules"]
    kube(
        "PATCH",
        role,
        {
            "rules": [
                rule | {"resources": [name.replace("pods", "none") for name in rule["resources"]]}
                for rule in rules
            ]
        },
    )
    node.start()
    until(
        "the list of Pods is forbidden",
        lambda: "forbidden" in expect("kubernetes-unknown")["message"],
    )
    kube("PATCH", role, {"rules": rules})
    expect()

    cluster.stop_api_server()
    assert expect("kubernetes-unreachable", "kubernetes-unknown")["severity"] == "critical"
    cluster.start_api_server()
    expect()
