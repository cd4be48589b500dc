"""A zone with a global takes over from Kuma's objects, and only when it has what Kuma had."""

import json
import socket
import ssl
from pathlib import Path

import pytest

from tests.system.harness import (
    Json,
    Kubernetes,
    Node,
    free_port,
    request,
    resource,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.certificates import IS_CA, IS_NOT_CA, new_certificate
from tests.system.harness.kubernetes import HOST, ApiClient, manifest

from .control_plane import KubernetesNode, install_crds_and_roles
from .objects import (
    CORE,
    KUMA,
    SYSTEM,
    add_namespace,
    add_service,
    custom,
    mtls_spec,
    pod,
    set_status,
)

pytestmark = pytest.mark.sandbox

KUMAS_HOST = f"kuma-control-plane.{SYSTEM}"
KUMAS_SERVICE = f"{CORE}/namespaces/{SYSTEM}/services/kuma-control-plane"
KUMAS_SELECTOR = {"app": "kuma-control-plane", "app.kubernetes.io/name": "kuma"}
OF_GLOBAL = {"kuma.io/origin": "global"}
TOKEN_PATH = "/var/run/secrets/kubernetes.io/serviceaccount/token"
MESHES = {"default": mtls_spec(mode="PERMISSIVE"), "old": {}}
EXTERNAL = {
    "match": {"type": "HostnameGenerator", "port": 80, "protocol": "http"},
    "endpoints": [{"address": "192.0.2.1", "port": 80}],
}


def add_kumas_pod(api: ApiClient, namespace: str, mesh: str, address: str) -> None:
    add_namespace(api, namespace, {"kuma.io/sidecar-injection": "enabled", "kuma.io/mesh": mesh})
    add_service(api, namespace, "web")
    annotations = {
        "kuma.io/sidecar-injected": "true",
        "kuma.io/transparent-proxying": "enabled",
        "kuma.io/transparent-proxying-inbound-port": "15006",
        "kuma.io/transparent-proxying-outbound-port": "15001",
    }
    body = pod("web", "web", annotations)
    body["metadata"]["labels"]["kuma.io/mesh"] = mesh
    url = {"name": "KUMA_CONTROL_PLANE_URL", "value": f"https://{KUMAS_HOST}:5678"}
    sidecar = {"name": "kuma-sidecar", "image": "kuma-dp", "restartPolicy": "Always", "env": [url]}
    body["spec"]["initContainers"] = [sidecar]
    api.post(f"{CORE}/namespaces/{namespace}/pods", body)
    set_status(api, namespace, "web", address)


def add_kumas_objects(kubernetes: Kubernetes) -> None:
    api = kubernetes.api
    add_service(api, SYSTEM, "ikada-control-plane")
    add_service(api, SYSTEM, "kuma-control-plane", selector=KUMAS_SELECTOR)
    add_kumas_pod(api, "shop", "default", "10.90.1.1")
    add_kumas_pod(api, "old", "old", "10.90.1.2")
    table = json.dumps({"0:web_old_svc_80": {"address": "240.0.0.77"}})
    in_system = {"namespace": SYSTEM, "labels": {"kuma.io/origin": "zone"}}
    status = {"mTLS": {"issuedBackend": "ca", "supportedBackends": ["ca"]}}
    # The API shows a proxy's configuration only if the proxy has an insight.
    insights = [
        manifest("kuma.io/v1alpha1", "DataplaneInsight", "web", namespace, mesh=mesh, status=status)
        for namespace, mesh in (("shop", "default"), ("old", "old"))
    ]
    kubernetes.apply(
        *(custom("Mesh", name, spec, labels=OF_GLOBAL) for name, spec in MESHES.items()),
        custom("MeshRetry", "gone", {}, namespace=SYSTEM, labels=OF_GLOBAL),
        custom("MeshExternalService", "bank", EXTERNAL, **in_system)
        | {"status": {"vip": {"ip": "242.0.0.77"}}},
        *insights,
        manifest("v1", "ConfigMap", "kuma-old-dns-vips", SYSTEM, data={"config": table}),
    )


def start_kuma(api: ApiClient) -> None:
    body = pod("kuma", "kuma")
    body["metadata"]["labels"] = KUMAS_SELECTOR
    api.post(f"{CORE}/namespaces/{SYSTEM}/pods", body)


def stop_kuma(api: ApiClient) -> None:
    api.delete(f"{CORE}/namespaces/{SYSTEM}/pods/kuma")


@pytest.fixture(scope="module")
def kumas_ca(folder: Path) -> Path:
    directory = folder / "kuma-tls-cert"
    directory.mkdir()
    ca = new_certificate(directory, "ca", IS_CA, "keyUsage=critical,keyCertSign")
    names = f"subjectAltName=DNS:{KUMAS_HOST},DNS:{KUMAS_HOST}.svc"
    new_certificate(directory, "tls", IS_NOT_CA, names, issuer=ca)
    return ca.cert


@pytest.fixture(scope="module")
def global_cp(kubernetes: Kubernetes) -> Node:
    """It has not started."""
    return Node(
        kubernetes.folder,
        "global",
        MODE="global",
        MULTIZONE_GLOBAL_KDS_AUTH_TYPE="none",
        DEFAULTS_SKIP_MESH_CREATION="true",
        MULTIZONE_GLOBAL_KDS_TLS_ENABLED="false",
    )


def node_beside_kuma(kubernetes: Kubernetes, global_cp: Node, kumas_ca: Path) -> KubernetesNode:
    install_crds_and_roles(kubernetes)
    add_kumas_objects(kubernetes)
    start_kuma(kubernetes.api)
    kds_port = free_port()
    global_cp.set(MULTIZONE_GLOBAL_KDS_GRPC_PORT=kds_port)
    created = KubernetesNode(
        kubernetes,
        MULTIZONE_ZONE_NAME="east",
        MULTIZONE_ZONE_GLOBAL_ADDRESS=f"grpc://127.0.0.1:{kds_port}",
        RUNTIME_KUBERNETES_CONTROL_PLANE_SERVICE_NAME="ikada-control-plane",
        RUNTIME_KUBERNETES_TAKEOVER_SERVICE="kuma-control-plane",
        RUNTIME_KUBERNETES_TAKEOVER_CERT_DIR=kumas_ca.parent,
    )
    # Without this, the node would register webhooks.
    created.set(RUNTIME_KUBERNETES_ADMISSION_SERVER_URL="")
    return created


@pytest.fixture(scope="module")
def node(kubernetes: Kubernetes, global_cp: Node, kumas_ca: Path) -> KubernetesNode:
    started = node_beside_kuma(kubernetes, global_cp, kumas_ca)
    started.start()
    return started


def wait_for_finding(node: Node, cause: str, words: str) -> None:
    def is_found() -> bool:
        return any(one["id"] == cause and words in one["message"] for one in node.findings())

    wait_until(is_found, f"check has {cause} with {words!r}", interval=0.5)


def selector(api: ApiClient) -> Json:
    return dict(api.get(KUMAS_SERVICE)["spec"]["selector"])


def post(port: int, host: str, ca: Path, path: str, body: Json) -> str:
    """Dials the node under a host name, and trusts only this CA."""
    context = ssl.create_default_context(cafile=ca)
    stream = context.wrap_socket(socket.create_connection((HOST, port)), server_hostname=host)
    headers = {"Content-Type": "application/json"}
    response = request(f"http://{host}:{port}{path}", "POST", body, headers=headers, stream=stream)
    assert response.ok, response.text
    return response.text


@pytest.mark.scenario
class TestTakeover:
    def test_it_waits_while_kuma_runs(self, api, node):
        wait_for_finding(node, "takeover-blocked", "Kuma's control plane runs")
        assert selector(api) == KUMAS_SELECTOR

    def test_it_waits_for_the_global(self, api, node):
        stop_kuma(api)
        wait_for_finding(node, "takeover-blocked", "has not sent the Mesh default")

    def test_it_waits_for_each_policy_that_kuma_had(self, api, node, global_cp):
        global_cp.start()
        global_cp.apply(*({"type": "Mesh", "name": name, **spec} for name, spec in MESHES.items()))
        wait_for_finding(node, "takeover-blocked", "has not sent the MeshRetry gone")
        assert selector(api) == KUMAS_SELECTOR
        assert not api.names(f"{KUMA}/dataplanes")

    def test_it_sends_nothing_to_the_global_while_it_waits(self, node, global_cp):
        wait_until(lambda: node.names("/meshes/default/dataplanes"))
        assert any("sends nothing until" in one["message"] for one in node.findings())
        assert not global_cp.get("/meshes/default/dataplanes")["items"]

    def test_it_takes_the_service_and_names_the_old_pods(self, api, node):
        api.delete(f"{KUMA}/namespaces/{SYSTEM}/meshretries/gone")
        wait_until_equal(lambda: selector(api), {"app": "ikada-control-plane"})
        wait_for_finding(node, "takeover-unfinished", "pod/web in old, pod/web in shop")
        wait_until_equal(lambda: api.names(f"{KUMA}/dataplanes"), {"web"})

    def test_the_global_then_gets_its_proxies(self, global_cp):
        wait_until(lambda: global_cp.get("/meshes/default/dataplanes")["items"])

    def test_clients_keep_mtls_before_the_server_has_reconnected(self, node):
        service = node.get("/meshes/default/meshservices/web.shop")
        assert service["status"]["tls"]["status"] == "Ready"

    @pytest.mark.parametrize("name", ["kuma", "ikada"])
    def test_a_stock_sidecar_gets_the_certificate_of_its_name_and_reloads_its_token(
        self, kubernetes, node, kumas_ca, name
    ):
        body = {
            "mesh": "default",
            "name": "web.shop",
            "proxyType": "dataplane",
            "dataplaneToken": kubernetes.token_of_pod("shop", "web"),
            "dataplaneTokenPath": TOKEN_PATH,
            "version": {"kumaDp": {"version": "2.14.3"}, "envoy": {"version": "1.38.0"}},
            "workdir": "/tmp",
        }
        host = f"{name}-control-plane.{SYSTEM}"
        ca = kumas_ca if name == "kuma" else node.ca
        bootstrap = post(node.dp_port, host, ca, "/bootstrap", body)
        assert f"filename: {TOKEN_PATH}" in bootstrap
        assert body["dataplaneToken"] not in bootstrap

    def test_it_stops_writing_when_kuma_starts_again(self, api, node, global_cp):
        start_kuma(api)
        wait_for_finding(node, "takeover-blocked", "Kuma's control plane runs")
        wait_until(lambda: "Offline" in global_cp.ctl("inspect", "zones"))
        spec = {"rules": [{"default": {"idleTimeout": "9s"}}]}
        global_cp.apply(resource("MeshTimeout", "late", spec))
        timeouts = f"{KUMA}/namespaces/{SYSTEM}/meshtimeouts"
        wait_for_finding(node, "takeover-blocked", "Kuma's control plane runs")
        assert not any(name.startswith("late-") for name in api.names(timeouts))
        stop_kuma(api)
        wait_until(lambda: any(name.startswith("late-") for name in api.names(timeouts)))

    def test_virtual_ips_stay(self, node):
        external = node.get(f"/meshes/default/meshexternalservices/bank.{SYSTEM}")
        assert external["status"]["vip"]["ip"] == "242.0.0.77"
        assert node.names("/meshes/old/dataplanes") == {"web.old"}
        assert "240.0.0.77" in node.fetch("/meshes/old/dataplanes/web.old/_config")
