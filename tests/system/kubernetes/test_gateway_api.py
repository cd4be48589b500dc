"""Routes, Gateways and MeshGatewayInstances on a real kubelet, with the oldest supported CRDs."""

import json

import pytest

from tests.system.harness import (
    Json,
    Kubelet,
    Kubernetes,
    Node,
    fetch_json,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.kubernetes import ApiClient, manifest
from tests.system.harness.load_balancer import LoadBalancer

from .echo_traffic import Caller, EchoTraffic, caller_in_client
from .gateway_api_suite import OLDEST_CRDS
from .gateways import (
    ECHO_IMAGE,
    ECHO_PORT,
    GATEWAY_API,
    MESH,
    add_backend,
    add_client,
    add_gateway,
    conditions_of,
    http_route,
    remove_default_retries,
    routes_in,
    service_parent,
    start_zone,
)
from .objects import (
    ALLOW_ALL,
    CORE,
    INJECTED,
    KUMA,
    SYSTEM,
    add_namespace,
    custom,
    mtls_spec,
    pod,
    pods_of,
    wait_until_injected,
)

pytestmark = pytest.mark.sandbox

INSTANCE = f"{KUMA}/namespaces/front/meshgatewayinstances/edge"
CALLER = "X-Forwarded-Client-Cert"


@pytest.fixture(scope="module")
def node(kubelet: Kubelet) -> Node:
    return start_zone(kubelet, OLDEST_CRDS)


@pytest.fixture(scope="module")
def workloads(api: ApiClient, node: Node) -> None:
    """The Services `web` and `canary` in the namespace `shop`, and a client in `front`."""
    for namespace in ("shop", "front"):
        add_namespace(api, namespace, INJECTED)
        wait_until_injected(api, namespace)
    for app in ("web", "canary"):
        add_backend(api, "shop", app)
    add_client(api, "front")


@pytest.fixture(scope="module")
def door(kubernetes: Kubernetes, api: ApiClient) -> Caller:
    """A Gateway in the namespace `legacy`, which has no label for injection."""
    LoadBalancer(kubernetes).start()
    add_namespace(api, "legacy")
    return Caller(add_gateway(api, "legacy", "door"))


def route_to_canary(namespace: str, via: str) -> Json:
    modifier = {"set": [{"name": "X-Via", "value": via}]}
    rule = {
        "matches": [{"path": {"value": "/new"}}],
        "filters": [{"type": "RequestHeaderModifier", "requestHeaderModifier": modifier}],
        "backendRefs": [{"name": "canary", "namespace": "shop", "port": 80}],
    }
    return http_route(namespace, "web", [service_parent("shop", "web")], rule)


def check_routes_on_a_service(kubernetes: Kubernetes) -> None:
    """A consumer's route overrides the producer's, and both end with their deletion."""
    web = caller_in_client(kubernetes.api, "shop", "web")

    def call(path: str) -> tuple[str, str | None] | int:
        response = web.get(path)
        if not response.ok:
            return response.status
        answer = response.json()
        return answer["pod"], answer["headers"].get("X-Via", [None])[0]

    kubernetes.apply(route_to_canary("shop", "producer 100%"))
    wait_until_equal(lambda: call("/new"), ("canary", "producer 100%"))
    wait_until_equal(lambda: call("/old"), 404)
    kubernetes.apply(route_to_canary("front", "consumer"))
    wait_until_equal(lambda: call("/new"), ("canary", "consumer"))
    parent = kubernetes.get("-n", "front", "httproute", "web")["status"]["parents"][0]
    assert conditions_of(parent) == {"Accepted": "True", "ResolvedRefs": "True"}
    for namespace in ("shop", "front"):
        kubernetes.kubectl("-n", namespace, "delete", "httproute", "web")
    wait_until_equal(lambda: call("/new"), ("web", None))


def reason_of_instance(api: ApiClient) -> object:
    return api.get(INSTANCE).get("status", {}).get("conditions", [{}])[0].get("reason")


@pytest.mark.scenario
@pytest.mark.usefixtures("workloads")
class TestRoutes:
    def test_routes_apply_to_a_service(self, kubernetes):
        check_routes_on_a_service(kubernetes)

    def test_routes_apply_to_a_mesh_service_with_mtls(self, kubernetes, api):
        kubernetes.apply(custom("MeshTrafficPermission", "all", ALLOW_ALL, namespace=SYSTEM))
        api.patch(MESH, {"spec": mtls_spec()})
        wait_until(lambda: api.get(f"{KUMA}/namespaces/shop/meshservices/web"))
        check_routes_on_a_service(kubernetes)

    def test_an_instance_waits_for_its_gateway_and_its_load_balancer(self, kubernetes, api):
        kubernetes.apply(custom("MeshGatewayInstance", "edge", {}, namespace="front"))
        wait_until_equal(lambda: reason_of_instance(api), "NoGatewayMatched")
        gateway = {
            "selectors": [{"match": {"kuma.io/service": "edge_front_svc"}}],
            "conf": {"listeners": [{"port": 80, "protocol": "HTTP"}]},
        }
        kubernetes.apply(custom("MeshGateway", "edge", gateway) | {"mesh": "default"})
        wait_until_equal(lambda: reason_of_instance(api), "LoadBalancerAddressNotReady")
        status = {"loadBalancer": {"ingress": [{"hostname": "edge.invalid"}]}}
        api.patch(f"{CORE}/namespaces/front/services/edge/status", {"status": status})
        wait_until_equal(lambda: reason_of_instance(api), "Ready")

    def test_an_instance_forwards_to_a_service_without_a_protocol(self, kubernetes, api):
        add_backend(api, "shop", "plain", protocol=None)
        backend = {"kind": "MeshService", "name": "plain", "namespace": "shop", "port": 80}
        rule = {
            "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
            "default": {"backendRefs": [backend]},
        }
        route = {
            "targetRef": {"kind": "MeshGateway", "name": "edge"},
            "to": [{"targetRef": {"kind": "Mesh"}, "rules": [rule]}],
        }
        kubernetes.apply(custom("MeshHTTPRoute", "edge", route, namespace=SYSTEM))
        address = api.get(f"{CORE}/namespaces/front/services/edge")["spec"]["clusterIP"]
        wait_until_equal(lambda: fetch_json(f"http://{address}")["pod"], "plain")

    def test_a_deleted_instance_loses_its_deployment_and_service(self, kubernetes, api):
        api.delete(INSTANCE)
        wait_until_equal(lambda: kubernetes.get("-n", "front", "deployments,services")["items"], [])
        kubernetes.kubectl("-n", SYSTEM, "delete", "meshgateway,meshhttproute", "edge")

    def test_a_gateway_of_a_strict_mesh_calls_a_pod_without_a_sidecar(self, api, node, door):
        add_backend(api, "legacy", "app")
        rule = {"backendRefs": [{"name": "app", "port": 80}]}
        api.post(routes_in("legacy"), http_route("legacy", "app", [{"name": "door"}], rule))
        wait_until_equal(door.backend, "app")
        assert CALLER not in door.get().json()["headers"]

        why = node.ctl("why", "door_legacy_svc", "door_legacy_svc", "--listener=80")
        assert "ALLOWED" in why
        assert pods_of(api, "app", "legacy")[0]["status"]["podIP"] in why

    def test_a_backend_gets_its_sidecar_without_a_failed_request(self, api, door):
        remove_default_retries(api)
        api.patch(f"{CORE}/namespaces/legacy", {"metadata": {"labels": INJECTED}})
        wait_until_injected(api, "legacy")
        env = [{"name": "POD_NAME", "value": "injected"}]
        probe = {"tcpSocket": {"port": ECHO_PORT}}
        injected = pod("injected", "app", image=ECHO_IMAGE, env=env, readinessProbe=probe)
        with EchoTraffic(door, pause=0.005) as traffic:
            api.post(f"{CORE}/namespaces/legacy/pods", injected)
            wait_until(lambda: traffic.answers["injected"] > 50, "the new Pod gets the requests")
        assert not traffic.failures
        assert "spiffe://default/door" in door.get().json()["headers"][CALLER][0]

    def test_a_producers_route_to_another_namespace_needs_a_grant(self, kubernetes, api, node):
        def problems() -> list[Json]:
            return [one for one in node.findings() if one["id"] == "gateway-api-problem"]

        web = caller_in_client(api, "shop", "web")
        rule = {"backendRefs": [{"name": "app", "namespace": "legacy", "port": 80}]}
        kubernetes.apply(http_route("shop", "away", [service_parent("shop", "web")], rule))
        wait_until_equal(lambda: web.get().status, 500)
        assert "ReferenceGrant" in json.dumps(wait_until(problems, "check reports the route"))

        routes = {"group": "gateway.networking.k8s.io", "kind": "HTTPRoute", "namespace": "shop"}
        grant = {"from": [routes], "to": [{"group": "", "kind": "Service"}]}
        kubernetes.apply(manifest(GATEWAY_API, "ReferenceGrant", "shop", "legacy", spec=grant))
        wait_until_equal(web.backend, "injected")
        wait_until_equal(problems, [])
