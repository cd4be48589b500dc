"""Gateway API and MeshGatewayInstances on a real kubelet.

IKADA_GATEWAY_API_TESTS may name some tests of Gateway API's own suite, such as HTTPRouteWeight.
"""

import json
import os
from collections.abc import Iterator

import pytest
import yaml  # type: ignore[import-untyped]

from tests.system.harness import (
    Json,
    Kubelet,
    Kubernetes,
    Node,
    Process,
    fetch_json,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.kubernetes import ApiClient, manifest

from . import chart, images
from .control_plane import KubernetesNode, install_crds_and_roles, install_webhooks
from .gateway_api_suite import BUILT
from .objects import (
    ALLOW_ALL,
    CORE,
    INJECTED,
    KUMA,
    SYSTEM,
    add_namespace,
    add_service,
    custom,
    mtls_spec,
    pod,
    wait_until_injected,
)

pytestmark = pytest.mark.sandbox

GATEWAY_API = "gateway.networking.k8s.io/v1"
CLASS = "kuma"
ECHO_IMAGE = "local.invalid/echo-basic:1"
MESH = f"{KUMA}/meshes/default"
INSTANCE = f"{KUMA}/namespaces/front/meshgatewayinstances/edge"


@pytest.fixture(scope="module")
def node(kubernetes: Kubernetes, api: ApiClient, kubelet: Kubelet) -> Node:
    images.load_images(kubelet, "ikada-dp")
    kubelet.add_image(ECHO_IMAGE, {"echo-basic": BUILT / "echo-basic"}, ["/echo-basic"])
    values = f"--set=gateways.enabled=true,gateways.className={CLASS}"
    install_crds_and_roles(kubernetes, values)
    kubernetes.kubectl("create", "-f", BUILT / "crds.yaml")
    kubernetes.kubectl("wait", "--for=condition=Established", "crd", "--all", "--timeout=5m")
    # Nothing gives a LoadBalancer an address here, but the node reaches every ClusterIP.
    kubernetes.apply(custom("MeshGatewayConfig", "local", {"serviceType": "ClusterIP"}))
    install_webhooks(kubernetes, values)
    gateways = chart.render("--show-only=templates/gateways.yaml", values)
    kubernetes.kubectl("create", "-f-", stdin=gateways)
    config = {"group": "kuma.io", "kind": "MeshGatewayConfig", "name": "local"}
    api.patch(f"/apis/{GATEWAY_API}/gatewayclasses/{CLASS}", {"spec": {"parametersRef": config}})
    one_worker = "KUMA_DATAPLANE_RUNTIME_CONCURRENCY:1"
    started = KubernetesNode(
        kubernetes,
        RUNTIME_KUBERNETES_DEPLOY_GATEWAYS="true",
        RUNTIME_KUBERNETES_INJECTOR_SIDECAR_CONTAINER_IMAGE=f"ikada-dp:{images.version()}",
        RUNTIME_KUBERNETES_INJECTOR_SIDECAR_CONTAINER_ENV_VARS=one_worker,
        RUNTIME_KUBERNETES_INJECTOR_SIDECAR_CONTAINER_DRAIN_TIME="1s",
    )
    started.start()
    kubernetes.kubectl("wait", "--for=condition=Accepted", f"gatewayclass/{CLASS}", "--timeout=2m")
    wait_until(lambda: started.get("/meshes/default"), "the default mesh exists")
    return started


def add_backend(api: ApiClient, app: str, **port: object) -> None:
    add_service(api, "shop", app, ports=[{"port": 80, "targetPort": 3000, **port}])
    env = [{"name": "POD_NAME", "value": app}]
    api.post(f"{CORE}/namespaces/shop/pods", pod(app, app, image=ECHO_IMAGE, env=env, ports=[]))


@pytest.fixture(scope="class")
def workloads(api: ApiClient, node: Node) -> Iterator[None]:
    """The Services `web` and `canary` in the namespace `shop`, and a client in `front`."""
    for namespace in ("shop", "front"):
        add_namespace(api, namespace, INJECTED)
        wait_until_injected(api, namespace)
    for app in ("web", "canary"):
        add_backend(api, app, name="http", appProtocol="http")
    command = ["sh", "-c", "trap exit TERM; sleep 86400 & wait"]
    client = pod("client", "client", image=images.EXAMPLE_IMAGE, command=command, ports=[])
    api.post(f"{CORE}/namespaces/front/pods", client)
    yield
    for namespace in ("shop", "front"):
        api.delete(f"{CORE}/namespaces/{namespace}")
    api.patch(MESH, {"spec": {"meshServices": None, "mtls": None}})


def route_to_canary(namespace: str, via: str) -> Json:
    modifier = {"set": [{"name": "X-Via", "value": via}]}
    rule = {
        "matches": [{"path": {"value": "/new"}}],
        "filters": [{"type": "RequestHeaderModifier", "requestHeaderModifier": modifier}],
        "backendRefs": [{"name": "canary", "namespace": "shop", "port": 80}],
    }
    parent = {"group": "", "kind": "Service", "name": "web", "namespace": "shop"}
    spec = {"parentRefs": [parent], "rules": [rule]}
    return manifest(GATEWAY_API, "HTTPRoute", "web", namespace, spec=spec)


def check_routes_on_a_service(kubernetes: Kubernetes) -> None:
    """A consumer's route overrides the producer's, and both end with their deletion."""

    def call(path: str) -> tuple[str, str | None]:
        command = f"-n front exec client -c app -- wget -qO- http://web.shop{path}"
        answer = json.loads(kubernetes.kubectl(*command.split()))
        return answer["pod"], answer["headers"].get("X-Via", [None])[0]

    kubernetes.apply(route_to_canary("shop", "producer 100%"))
    wait_until_equal(lambda: call("/new"), ("canary", "producer 100%"), interval=1)
    wait_until_equal(lambda: call("/old"), ("web", None), interval=1)
    kubernetes.apply(route_to_canary("front", "consumer"))
    wait_until_equal(lambda: call("/new"), ("canary", "consumer"), interval=1)
    parent = kubernetes.get("-n", "front", "httproute", "web")["status"]["parents"][0]
    conditions = {one["type"]: one["status"] for one in parent["conditions"]}
    assert conditions == {"Accepted": "True", "ResolvedRefs": "True"}
    for namespace in ("shop", "front"):
        kubernetes.kubectl("-n", namespace, "delete", "httproute", "web")
    wait_until_equal(lambda: call("/new"), ("web", None), interval=1)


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
        add_backend(api, "plain")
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


def base_manifests() -> str:
    """Returns the suite's manifests with one Pod for each backend of HTTP and gRPC routes."""
    kept = []
    for document in filter(None, yaml.safe_load_all((BUILT / "base.yaml").read_text())):
        if document["kind"] == "Deployment":
            if document["metadata"]["name"].startswith(("tls-", "tcp-", "coredns")):
                continue
            document["spec"]["replicas"] = 1
            document["spec"]["template"]["spec"]["containers"][0]["image"] = ECHO_IMAGE
        kept.append(document)
    return str(yaml.safe_dump_all(kept))


def test_gateway_apis_conformance_suite_passes(folder, node):
    selected = os.environ.get("IKADA_GATEWAY_API_TESTS", "").split()
    flags = [
        f"--gateway-class={CLASS}",
        "--namespace-labels=kuma.io/sidecar-injection=enabled",
        "--cleanup-base-resources=false",
        "--report-output=report.yaml",
        "--conformance-profiles=GATEWAY-HTTP,GATEWAY-GRPC",
        "--organization=Ikada",
        "--project=Ikada",
        "--version=dev",
        "--url=https://ikada.invalid",
        "--contact=nobody",
        "-test.v",
        "-test.timeout=1h",
    ]
    if selected:
        flags.append(f"-test.run=TestConformance/^({'|'.join(selected)})$")
    suite = Process(folder, "suite", BUILT / "suite", *flags)
    (suite.home / "one-node.yaml").write_text(base_manifests())
    suite.launch()
    assert suite.child
    code = suite.child.wait()
    lines = suite.log.read_text().splitlines()
    results = [line for line in lines if line.startswith(("    --- PASS", "    --- FAIL"))]
    print(*results, sep="\n")
    assert code == 0
    assert results
    if not selected:
        profiles = yaml.safe_load((suite.home / "report.yaml").read_text())["profiles"]
        print(yaml.safe_dump(profiles))
        assert [profile["core"]["result"] for profile in profiles] == ["success"] * 2
