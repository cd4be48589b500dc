"""A passive zone follows Kuma's objects without its global, and writes nothing until the switch."""

import json
import time
from pathlib import Path

import pytest

from tests.system.harness import Json, Kubernetes, Node, wait_until, wait_until_equal
from tests.system.harness.kubernetes import HOST

from . import test_takeover as takeover
from .control_plane import KubernetesNode
from .objects import CORE, KUMA, SYSTEM, custom
from .test_takeover import KUMAS_SELECTOR, OF_GLOBAL, selector, wait_for_finding

pytestmark = pytest.mark.sandbox
global_cp = takeover.global_cp
kumas_ca = takeover.kumas_ca

OWN_SERVICE = f"{CORE}/namespaces/{SYSTEM}/services/ikada-control-plane"
TIMEOUTS = "/meshes/default/meshtimeouts"
TIMEOUT = {"rules": [{"default": {"idleTimeout": "9s"}}]}
# A takeover that was not withheld would happen within this time.
QUIET_SECONDS = 8


def versions(kubernetes: Kubernetes) -> dict[str, str]:
    kinds = "services,secrets,meshes,dataplanes,meshservices,meshexternalservices"
    items = json.loads(kubernetes.kubectl("get", "-A", kinds, "-ojson"))["items"]
    return {one["metadata"]["uid"]: one["metadata"]["resourceVersion"] for one in items}


def annotation(name: str) -> Json:
    return {"metadata": {"annotations": {f"ikada.io/{name}": "true"}}}


@pytest.fixture(scope="module")
def node(kubernetes: Kubernetes, global_cp: Node, kumas_ca: Path) -> KubernetesNode:
    """Its global has started, and it has not."""
    created = takeover.node_beside_kuma(kubernetes, global_cp, kumas_ca)
    api = kubernetes.api
    api.patch(OWN_SERVICE, annotation("passive"))
    api.delete(f"{KUMA}/namespaces/{SYSTEM}/meshretries/gone")

    global_cp.start()
    global_cp.apply(*({"type": "Mesh", "name": it, **spec} for it, spec in takeover.MESHES.items()))
    for secret in global_cp.get("/meshes/default/secrets")["items"]:
        metadata = {"name": secret["name"], "labels": OF_GLOBAL | {"kuma.io/mesh": "default"}}
        copy = {"type": "system.kuma.io/secret", "data": {"value": secret["data"]}}
        api.post(f"{CORE}/namespaces/{SYSTEM}/secrets", copy | {"metadata": metadata})
    return created


@pytest.mark.scenario
class TestPassive:
    def test_it_becomes_ready_without_a_write_and_without_the_global(
        self, kubernetes, api, node, global_cp
    ):
        before = versions(kubernetes)
        node.start()
        wait_for_finding(node, "takeover-unfinished", "ready for the switch")

        assert not [one for one in node.findings() if one["topic"] in ("zones", "proxies")]
        assert versions(kubernetes) == before
        assert "ikada-cp" not in str(api.get(f"{CORE}/events"))
        assert not global_cp.get("/zones")["items"]

    def test_it_has_kumas_keys_and_virtual_ips(self, node, global_cp):
        def keys(of: Node) -> dict[str, str]:
            return {it["name"]: it["data"] for it in of.get("/meshes/default/secrets")["items"]}

        assert keys(node) == keys(global_cp)
        assert "240.0.0.77" in node.fetch("/meshes/old/dataplanes/web.old/_config")

    def test_it_follows_kumas_copies_and_names_one_that_it_rejects(self, kubernetes, api, node):
        kubernetes.apply(custom("MeshTimeout", "new", TIMEOUT, namespace=SYSTEM, labels=OF_GLOBAL))
        wait_until(lambda: "new" in node.names(TIMEOUTS))

        path = f"{KUMA}/namespaces/{SYSTEM}/meshtimeouts/new"
        api.patch(path, {"spec": {"rules": [{"default": {"idleTimeout": "-1s"}}]}})
        wait_for_finding(node, "takeover-blocked", "MeshTimeout")

        api.delete(path)
        wait_until(lambda: "new" not in node.names(TIMEOUTS))

    def test_a_rejected_policy_prevents_the_switch(self, kubernetes, api, node):
        spec = {"rules": [{"default": {"idleTimeout": "-1s"}}]}
        kubernetes.apply(custom("MeshTimeout", "wrong", spec, namespace="shop"))
        wait_for_finding(node, "takeover-blocked", "it has rejected")

        api.delete(f"{KUMA}/namespaces/shop/meshtimeouts/wrong")
        wait_for_finding(node, "takeover-unfinished", "ready for the switch")

    def test_it_stays_passive_while_kuma_restarts(self, api, global_cp):
        takeover.stop_kuma(api)
        time.sleep(QUIET_SECONDS)
        takeover.start_kuma(api)

        assert selector(api) == KUMAS_SELECTOR
        assert not global_cp.get("/zones")["items"]

    def test_the_switch_takes_the_service_before_kuma_stops(self, api, node, global_cp):
        api.patch(OWN_SERVICE, annotation("switch"))
        wait_until_equal(lambda: selector(api), {"app": "ikada-control-plane"})
        wait_for_finding(node, "takeover-blocked", "Kuma's control plane runs")

        assert "ikada.io/switch" not in api.get(OWN_SERVICE)["metadata"]["annotations"]
        assert not api.names(f"{KUMA}/dataplanes")
        assert not global_cp.get("/zones")["items"]

    @pytest.mark.parametrize(
        ("user", "is_allowed"),
        [("developer", False), (f"system:serviceaccount:{SYSTEM}:kuma-control-plane", True)],
    )
    def test_kumas_webhook_reviews_the_writes_of_users(self, node, kumas_ca, user, is_allowed):
        request = {
            "uid": "1",
            "operation": "CREATE",
            "userInfo": {"username": user},
            "object": custom("Mesh", "local", {}),
        }
        address = (node.webhook_port, takeover.KUMAS_HOST, kumas_ca, "/validate-kuma-io-v1alpha1")
        answer = json.loads(takeover.post(*address, {"request": request}))
        assert answer["response"]["allowed"] == is_allowed

    @pytest.mark.parametrize(
        "kind", ["Dataplane", "Mesh", "Service", "Zone", "ZoneIngress", "ZoneEgress"]
    )
    def test_a_user_may_delete_kumas_insights(self, node, kind):
        request = {
            "uid": "1",
            "operation": "DELETE",
            "oldObject": custom(f"{kind}Insight", "old", {}),
        }
        address = (node.webhook_port, HOST, node.ca, "/validate-kuma-io-v1alpha1")
        assert json.loads(takeover.post(*address, {"request": request}))["response"]["allowed"]

    def test_it_syncs_and_writes_when_kuma_has_stopped(self, api, global_cp):
        takeover.stop_kuma(api)
        wait_until(lambda: global_cp.get("/meshes/default/dataplanes")["items"])
        wait_until_equal(lambda: api.names(f"{KUMA}/dataplanes"), {"web"})

    def test_it_is_passive_again_when_kuma_gets_its_service_back(self, api, node, global_cp):
        api.patch(takeover.KUMAS_SERVICE, {"spec": {"selector": KUMAS_SELECTOR}})
        wait_for_finding(node, "takeover-unfinished", "ready for the switch")
        wait_until(lambda: "Offline" in global_cp.ctl("inspect", "zones"))

        assert selector(api) == KUMAS_SELECTOR
