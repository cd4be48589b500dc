"""Kuma's and Ikada's controllers take turns with the same Gateway and routes.

Both run as processes beside an API server, so no Pod starts. The tests run in order.
"""

import base64
import json
from pathlib import Path

import pytest

from tests.system.harness import PROGRAMS, Json, Kubernetes, Node, run, wait_until, wait_until_equal
from tests.system.harness.certificates import IS_CA, IS_NOT_CA, new_certificate
from tests.system.harness.kubernetes import API_PORT, HOST, ApiClient, manifest
from tests.system.kubernetes import chart
from tests.system.kubernetes.control_plane import KubernetesNode
from tests.system.kubernetes.gateway_api_suite import OLDEST_CRDS
from tests.system.kubernetes.gateways import GATEWAY_API, http_route, routes_in
from tests.system.kubernetes.objects import (
    CORE,
    KUMA,
    SYSTEM,
    add_namespace,
    add_service,
    mtls_spec,
    pod,
    pods_of,
    set_status,
)
from tests.system.stock_kuma.kuma_node import KumaNode
from tests.system.stock_kuma.programs import KUMA_CHART

pytest_plugins = ["tests.system.stock_kuma.takeover.plugin"]
pytestmark = pytest.mark.sandbox

CLASS = f"/apis/{GATEWAY_API}/gatewayclasses/kuma"
GATEWAY = f"/apis/{GATEWAY_API}/namespaces/shop/gateways/gw"
SERVICE = f"{CORE}/namespaces/shop/services/gw"
DEPLOYMENT = "/apis/apps/v1/namespaces/shop/deployments/gw"
MESH_ROUTES = f"{KUMA}/namespaces/{SYSTEM}/meshhttproutes"
SECRETS = f"{CORE}/namespaces/{SYSTEM}/secrets"
LEASE = f"/apis/coordination.k8s.io/v1/namespaces/{SYSTEM}/leases/cp-leader-lease"
HTTP = {"name": "http", "port": 8081, "protocol": "HTTP"}
HTTPS = {
    "name": "https",
    "port": 443,
    "protocol": "HTTPS",
    "tls": {"certificateRefs": [{"name": "site"}]},
}
PARENTS = {"outer": {"name": "gw"}, "inner": {"group": "", "kind": "Service", "name": "web"}}


def marked_rule(mark: str) -> Json:
    modifier = {"set": [{"name": "x-mark", "value": mark}]}
    return {
        "backendRefs": [{"name": "web", "port": 80}],
        "filters": [{"type": "RequestHeaderModifier", "requestHeaderModifier": modifier}],
    }


def takeover(kubernetes: Kubernetes, step: str) -> str:
    env = {"KUBECONFIG": str(kubernetes.kubeconfig)}
    return run(PROGRAMS / "ikadactl", "takeover", step, env=env, with_stderr=True)


def redirect_webhooks(kubernetes: Kubernetes, ca: Path) -> None:
    """Keeps only the webhooks that give Kuma's resources their labels and owners."""
    kubernetes.kubectl("delete", "validatingwebhookconfiguration", "--all")
    [found] = kubernetes.get("mutatingwebhookconfiguration")["items"]
    found["webhooks"] = [hook for hook in found["webhooks"] if "injector" not in hook["name"]]
    for hook in found["webhooks"]:
        url = f"https://127.0.0.1:5443{hook['clientConfig']['service']['path']}"
        hook["clientConfig"] = {"url": url, "caBundle": base64.b64encode(ca.read_bytes()).decode()}
        hook["failurePolicy"] = "Ignore"
    kubernetes.kubectl("replace", "-f-", stdin=json.dumps(found))


def route_versions(api: ApiClient) -> dict[str, int]:
    found = [item["metadata"] for item in api.get(MESH_ROUTES)["items"]]
    return {one["uid"]: one["generation"] for one in found}


def route_writers(api: ApiClient) -> list[str]:
    return [
        "ikada" if "gatewayApi" in str(one) else "kuma" for one in api.get(MESH_ROUTES)["items"]
    ]


def node_ports(api: ApiClient) -> dict[int, int]:
    return {port["port"]: port["nodePort"] for port in api.get(SERVICE)["spec"]["ports"]}


def key_copies(api: ApiClient) -> set[str]:
    return {name for name in api.names(SECRETS) if name.startswith("gapi")}


def config_of(api: ApiClient, node: Node, app: str) -> str:
    name = pods_of(api, app)[0]["metadata"]["name"]
    return json.dumps(node.get(f"/meshes/default/dataplanes/{name}.shop/_config"))


def has_ikadas_selector(api: ApiClient) -> bool:
    return "kuma.io/sidecar-injection" in api.get(SERVICE)["spec"]["selector"]


@pytest.fixture(scope="module")
def api(kubernetes: Kubernetes) -> ApiClient:
    return kubernetes.api


@pytest.fixture(scope="module")
def certificates(folder: Path) -> Path:
    directory = folder / "kuma-tls-cert"
    directory.mkdir()
    ca = new_certificate(directory, "ca", IS_CA)
    host = f"kuma-control-plane.{SYSTEM}"
    new_certificate(
        directory,
        "tls",
        IS_NOT_CA,
        f"subjectAltName=DNS:{host},DNS:{host}.svc,IP:127.0.0.1",
        issuer=ca,
    )
    return directory


@pytest.fixture(scope="module")
def kuma(kubernetes: Kubernetes, api: ApiClient, certificates: Path) -> KumaNode:
    kubernetes.kubectl("create", "-f", OLDEST_CRDS)
    flags = ("--create-namespace", "--no-hooks", "--set=egress.enabled=true")
    kubernetes.helm("install", "kuma", KUMA_CHART, "-n", SYSTEM, *flags)
    kubernetes.kubectl("scale", "-n", SYSTEM, "deployment", "--all", "--replicas=0")
    redirect_webhooks(kubernetes, certificates / "ca.crt")

    node = KumaNode(
        kubernetes.folder,
        ENVIRONMENT="kubernetes",
        RUNTIME_KUBERNETES_ALLOWED_USERS="admin",
        STORE_TYPE="kubernetes",
        RUNTIME_KUBERNETES_ADMISSION_SERVER_CERT_DIR=certificates,
        RUNTIME_KUBERNETES_SUPPORT_GATEWAY_SECRETS_IN_ALL_NAMESPACES="true",
    )
    node.env["KUBECONFIG"] = str(kubernetes.kubeconfig)
    node.env.update(KUBERNETES_SERVICE_HOST=HOST, KUBERNETES_SERVICE_PORT=str(API_PORT))
    node.start()
    retry = f"{KUMA}/namespaces/{SYSTEM}/meshretries/mesh-retry-all-default"
    wait_until(lambda: api.get(retry), "the default policies exist")
    return node


@pytest.fixture(scope="module")
def first_node_ports(
    kubernetes: Kubernetes, api: ApiClient, kuma: KumaNode, certificates: Path
) -> dict[int, int]:
    """Kuma serves a Gateway with a route, and a Service with a route."""
    api.patch(f"{KUMA}/meshes/default", {"spec": mtls_spec()})
    add_namespace(api, "shop", {"kuma.io/sidecar-injection": "enabled"})
    add_service(api, "shop", "web")
    annotations = {
        "kuma.io/sidecar-injected": "true",
        "kuma.io/transparent-proxying": "enabled",
        "kuma.io/transparent-proxying-inbound-port": "15006",
        "kuma.io/transparent-proxying-outbound-port": "15001",
    }
    web = pod("web", "web", annotations)
    web["spec"]["initContainers"] = [
        {"name": "kuma-sidecar", "image": "kuma-dp", "restartPolicy": "Always"}
    ]
    api.post(f"{CORE}/namespaces/shop/pods", web)
    set_status(api, "shop", "web", "10.90.1.1")

    files = (f"--cert={certificates}/tls.crt", f"--key={certificates}/tls.key")
    kubernetes.kubectl("create", "secret", "tls", "site", "-n", "shop", *files)
    spec = {"gatewayClassName": "kuma", "listeners": [HTTP, HTTPS]}
    kubernetes.apply(
        manifest(GATEWAY_API, "Gateway", "gw", "shop", spec=spec),
        *(
            http_route("shop", name, [parent], marked_rule(f"{name}-1"))
            for name, parent in PARENTS.items()
        ),
    )
    name = wait_until(lambda: pods_of(api, "gw"), "the gateway is deployed")[0]["metadata"]["name"]
    set_status(api, "shop", name, "10.90.1.2")

    # The API shows a proxy's configuration only if the proxy has an insight.
    fields: Json = {
        "mesh": "default",
        "status": {"mTLS": {"issuedBackend": "ca", "supportedBackends": ["ca"]}},
    }
    for proxy in ("web", name):
        kubernetes.apply(manifest("kuma.io/v1alpha1", "DataplaneInsight", proxy, "shop", **fields))
    wait_until(lambda: "outer-1" in config_of(api, kuma, "gw"), "Kuma serves the gateway")
    wait_until(lambda: "inner-1" in config_of(api, kuma, "web"), "Kuma serves the sidecar")
    return node_ports(api)


@pytest.fixture(scope="module")
def ikada(kubernetes: Kubernetes, first_node_ports: Json, certificates: Path) -> KubernetesNode:
    """It has not started, and the CRDs are Kuma's."""
    files = [f"--show-only=templates/{name}.yaml" for name in ("rbac", "gateways")]
    kubernetes.kubectl("create", "-f-", stdin=chart.render("--set=gateways.enabled=true", *files))
    add_service(kubernetes.api, SYSTEM, "ikada-control-plane")
    return KubernetesNode(
        kubernetes,
        RUNTIME_KUBERNETES_DEPLOY_GATEWAYS="true",
        RUNTIME_KUBERNETES_ADMISSION_SERVER_URL="",
        RUNTIME_KUBERNETES_CONTROL_PLANE_SERVICE_NAME="ikada-control-plane",
        RUNTIME_KUBERNETES_TAKEOVER_SERVICE="kuma-control-plane",
        RUNTIME_KUBERNETES_TAKEOVER_CERT_DIR=certificates,
    )


def test_the_preflight_reports_none_of_kumas_defaults(kubernetes, kuma):
    report = takeover(kubernetes, "preflight")

    differences = [line for line in report.splitlines() if line.startswith("Differs: ")]
    assert len(differences) == 3, report
    assert "API needs a token" in differences[0]
    assert "MADS" in differences[1]
    assert "prometheus.io/scrape" in differences[2]


def test_kuma_also_ends_a_silent_request_after_five_seconds(api, kuma, first_node_ports):
    assert '"idleTimeout": "5s"' in config_of(api, kuma, "gw")


def test_ikada_serves_kumas_routes_as_they_are(api, kuma, ikada):
    before = route_versions(api)

    kuma.kill()
    ikada.start()
    wait_until(lambda: has_ikadas_selector(api), "Ikada has applied the Service")
    wait_until(lambda: "outer-1" in config_of(api, ikada, "gw"), "Ikada serves the gateway")

    assert "inner-1" in config_of(api, ikada, "web")
    assert route_versions(api) == before
    assert key_copies(api) == {"gapi-shop-site"}


def test_an_edited_route_is_replaced_only_when_the_crds_accept_its_successor(
    kubernetes, api, ikada
):
    for name in PARENTS:
        api.patch(f"{routes_in('shop')}/{name}", {"spec": {"rules": [marked_rule(f"{name}-2")]}})
    wait_until(lambda: "Pending" in str(api.get(f"{routes_in('shop')}/inner")["status"]))
    assert route_writers(api) == ["kuma"] * 2

    crds = run(PROGRAMS / "ikadactl", "install", "crds")
    kubernetes.kubectl("apply", "--server-side", "--force-conflicts", "-f-", stdin=crds)
    wait_until_equal(lambda: route_writers(api), ["ikada"] * 3)


def test_kuma_serves_ikadas_routes_before_it_leads(api, kuma, ikada):
    ikada.stop()
    api.patch(LEASE, {"spec": {"leaseDurationSeconds": 3600}})
    kuma.start()
    gateway = wait_until(lambda: config_of(api, kuma, "gw"), "Kuma serves the gateway")

    assert route_writers(api) == ["ikada"] * 3
    assert "outer-2" in gateway
    assert "inner-2" not in gateway
    assert "unresolved-backend" not in gateway
    assert "inner-2" in config_of(api, kuma, "web")


def test_kuma_manages_everything_again_and_keeps_pods_and_node_ports(api, first_node_ports):
    api.delete(LEASE)

    wait_until_equal(lambda: route_writers(api), ["kuma"] * 2)
    wait_until(lambda: not has_ikadas_selector(api), "Kuma has written the Service")
    assert node_ports(api) == first_node_ports

    api.patch(GATEWAY, {"spec": {"listeners": [HTTP, HTTPS, HTTP | {"name": "new", "port": 82}]}})
    wait_until(lambda: 82 in node_ports(api), "Kuma follows the Gateway")
    assert api.get(DEPLOYMENT)["metadata"]["generation"] == 1
    assert key_copies(api) == {"gapi-shop-site"}


def test_a_port_that_kuma_wrote_goes_with_its_listener(api, kuma, ikada, first_node_ports):
    kuma.kill()
    ikada.start()
    api.patch(GATEWAY, {"spec": {"listeners": [HTTP, HTTPS]}})

    wait_until_equal(lambda: node_ports(api), first_node_ports)
    assert route_writers(api) == ["kuma"] * 2
    assert api.get(DEPLOYMENT)["metadata"]["generation"] == 1


def test_nothing_of_kumas_stays_after_the_takeover(kubernetes, api, ikada):
    api.patch(DEPLOYMENT, {"metadata": {"annotations": {"ikada.io/replace-proxies": "true"}}})
    wait_until(lambda: "ikada-dp" in str(api.get(DEPLOYMENT)["spec"]), "the proxies are replaced")
    api.patch(f"{DEPLOYMENT}/scale", {"spec": {"replicas": 0}})
    wait_until(lambda: not pods_of(api, "gw"), "Kuma's Pod is gone")

    takeover(kubernetes, "finish")
    kubernetes.helm("uninstall", "kuma", "-n", SYSTEM, "--no-hooks")
    ikada.restart(RUNTIME_KUBERNETES_TAKEOVER_SERVICE="", RUNTIME_KUBERNETES_TAKEOVER_CERT_DIR="")

    wait_until_equal(lambda: route_writers(api), ["ikada"] * 3)
    wait_until(lambda: "finalizers" not in api.get(CLASS)["metadata"], "the finalizer is gone")
    assert api.names(f"{CORE}/namespaces/{SYSTEM}/configmaps") == {"kube-root-ca.crt"}
    assert not api.names(f"{KUMA}/dataplaneinsights")
    assert key_copies(api) == {"gapi-shop-site"}

    api.delete(GATEWAY)
    wait_until(lambda: not key_copies(api), "the copy of the key goes with its Gateway")
