"""The findings of `ikadactl check` about Kubernetes show on every node, and their fixes work."""

import json
import re
import shlex
from collections.abc import Sequence

import pytest

from tests.system.harness import (
    Cluster,
    Failure,
    Json,
    Kubernetes,
    Node,
    dataplane,
    inbound,
    wait_until,
    wait_until_equal,
)

from .control_plane import ACCOUNT, KubernetesNode, unvalidated_client
from .objects import CORE, INJECTED, KUMA, SYSTEM, add_namespace, custom, pod, pods_of

pytestmark = pytest.mark.sandbox


@pytest.fixture(scope="module")
def nodes(kubernetes: Kubernetes, node: KubernetesNode) -> list[KubernetesNode]:
    """The leader and a learner."""
    learner = KubernetesNode(kubernetes, "learner", node, RAFT_LEARNER="true")
    Cluster.join(node, learner)
    return [node, learner]


def findings(node: Node) -> list[Json]:
    report = json.loads(node.ctl("check", "-ojson", check=False))
    (check,) = (check for check in report["checks"] if check["topic"] == "kubernetes")
    assert (check["status"] == "ok") == (not check["findings"])
    return list(check["findings"])


def wait_for_findings(nodes: Sequence[Node], *ids: str) -> Json:
    """Waits until all nodes show exactly these findings. Returns the first, from the last node."""
    shown: dict[Node, Json] = {}

    def ids_of_each_node() -> list[set[str]]:
        for node in nodes:
            shown[node] = {finding["id"]: finding for finding in findings(node)}
        return [set(shown[node]) for node in nodes]

    wait_until_equal(ids_of_each_node, [set(ids)] * len(nodes), interval=0.5)
    return dict(shown[nodes[-1]][ids[0]]) if ids else {}


def apply_fix(kubernetes: Kubernetes, finding: Json) -> None:
    kubernetes.kubectl(*shlex.split(re.findall("`kubectl (.*?)`", finding["fix"])[0]))


@pytest.mark.scenario
class TestFindings:
    def test_a_healthy_zone_has_none(self, nodes):
        wait_for_findings(nodes)

    def test_pods_without_their_sidecar_are_reported(self, kubernetes, api, nodes):
        add_namespace(api, "shop")
        spec = {
            "replicas": 2,
            "selector": {"matchLabels": {"app": "web"}},
            "template": pod("web", "web"),
            "strategy": {"type": "Recreate"},
        }
        deployment = {"metadata": {"name": "web"}, "spec": spec}
        api.post("/apis/apps/v1/namespaces/shop/deployments", deployment)
        wait_until_equal(lambda: len(pods_of(api, "web")), 2)
        api.patch(f"{CORE}/namespaces/shop", {"metadata": {"labels": INJECTED}})
        finding = wait_for_findings(nodes, "sidecar-missing")
        assert finding["subject"] == "deployment/web in shop"
        assert finding["message"].startswith("2 Pods")
        apply_fix(kubernetes, finding)
        wait_for_findings(nodes)
        wait_until_equal(lambda: len(pods_of(api, "web")), 2)

    def test_pods_with_an_outdated_sidecar_are_reported(self, kubernetes, nodes):
        # kubectl restarts a Deployment at most once in a second. The restart of the nodes takes
        # longer than that.
        for node in reversed(nodes):
            node.kill()
        for node in nodes:
            node.set(RUNTIME_KUBERNETES_INJECTOR_SIDECAR_CONTAINER_IMAGE="local.invalid/ikada-dp:2")
            node.start()
        finding = wait_for_findings(nodes, "sidecar-outdated")
        assert len(findings(nodes[0])) == 1
        assert "ikada-dp:1" in finding["message"]
        assert "ikada-dp:2" in finding["message"]
        apply_fix(kubernetes, finding)
        wait_for_findings(nodes)

    def test_a_rejected_object_is_reported(self, kubernetes, api, nodes):
        timeouts = f"{KUMA}/namespaces/shop/meshtimeouts"
        spec = {"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "-1s"}}]}
        unvalidated_client(kubernetes).post(timeouts, custom("MeshTimeout", "slow", spec))
        finding = wait_for_findings(nodes, "object-rejected")
        assert finding["subject"] == "MeshTimeout shop/slow"
        assert "negative" in finding["message"]
        api.delete(f"{timeouts}/slow")
        wait_for_findings(nodes)

    def test_the_smallest_quota_rejects_data_but_no_denial(self, kubernetes, api, nodes):
        leader, learner = nodes
        timeouts = f"{KUMA}/namespaces/shop/meshtimeouts"
        permissions = f"{KUMA}/namespaces/shop/meshtrafficpermissions"
        spec = {"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "1s"}}]}
        timeout = custom("MeshTimeout", "late", spec)
        denial = {"from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}}]}
        learner.restart(STORE_QUOTA_BYTES="1")
        wait_until(lambda: re.search(r"\nikada_store_quota_bytes\S* 1\n", leader.metrics()))

        with pytest.raises(Failure, match="the store's quota"):
            api.post(timeouts, timeout)
        unvalidated_client(kubernetes).post(timeouts, timeout)
        assert "store.quotaBytes" in wait_for_findings(nodes, "object-rejected")["message"]
        api.post(permissions, custom("MeshTrafficPermission", "closed", denial))
        wait_until(lambda: "closed" in leader.ctl("get", "meshtrafficpermissions"))

        learner.restart(STORE_QUOTA_BYTES="0")
        wait_until(lambda: "late" in leader.ctl("get", "meshtimeouts"))
        api.delete(f"{timeouts}/late")
        api.delete(f"{permissions}/closed")
        wait_for_findings(nodes)

    def test_a_gap_is_a_warning_and_a_condition_that_follows_the_proxy(self, api, node):
        limits = f"{KUMA}/namespaces/{SYSTEM}/meshratelimits"
        http = {"requestRate": {"num": 5, "interval": "1s"}}
        spec = {
            "targetRef": {"kind": "Dataplane", "labels": {"app": "billing"}},
            "rules": [{"default": {"local": {"http": http}}}],
        }

        def set_protocol(protocol: str) -> None:
            proxy = dataplane("billing-vm", "10.91.0.1", [inbound("billing", 80, protocol)])
            node.apply(proxy | {"labels": {"app": "billing"}})

        def conditions() -> list[str]:
            status = api.get(f"{limits}/slow").get("status", {})
            return ["{type}={status} {reason}".format(**it) for it in status.get("conditions", [])]

        set_protocol("tcp")
        response = api.open("POST", limits, custom("MeshRateLimit", "slow", spec))
        assert response.read()
        assert "has a gap" in response.headers["Warning"]
        assert "billing-vm" not in response.headers["Warning"]
        wait_until_equal(conditions, ["Protecting=False NotHttp"])
        set_protocol("http")
        wait_until_equal(conditions, [])
        api.delete(f"{limits}/slow")

    def test_the_state_is_unknown_without_a_leader(self, nodes):
        leader, learner = nodes
        leader.kill()
        assert "no leader" in wait_for_findings([learner], "kubernetes-unknown")["message"]

    def test_the_state_is_unknown_without_the_right_to_list_pods(self, api, nodes):
        role = f"/apis/rbac.authorization.k8s.io/v1/clusterroles/{ACCOUNT}"
        rules = api.get(role)["rules"]
        without_pods = [
            rule | {"resources": [name.replace("pods", "none") for name in rule["resources"]]}
            for rule in rules
        ]
        api.patch(role, {"rules": without_pods})
        nodes[0].kill_and_restart()
        wait_until(lambda: "forbidden" in wait_for_findings(nodes, "kubernetes-unknown")["message"])
        api.patch(role, {"rules": rules})
        wait_for_findings(nodes)

    def test_an_unreachable_api_server_is_critical(self, kubernetes, nodes):
        kubernetes.api_server.kill()
        finding = wait_for_findings(nodes, "kubernetes-unreachable", "kubernetes-unknown")
        assert finding["severity"] == "critical"
        kubernetes.start_api_server()
        wait_for_findings(nodes)
