"""A zone that serves Gateway API on a real kubelet, and builders of its objects."""

from pathlib import Path

from tests.system.harness import Json, Kubelet, wait_until
from tests.system.harness.kubelet import BUSYBOX
from tests.system.harness.kubernetes import ApiClient, manifest

from . import chart, images
from .control_plane import KubernetesNode, install_crds_and_roles, install_webhooks
from .gateway_api_suite import CRDS, ECHO
from .objects import CORE, KUMA, SYSTEM, add_service, is_ready, pod

GATEWAY_API = "gateway.networking.k8s.io/v1"
CLASS = "kuma"
MESH = f"{KUMA}/meshes/default"
# It answers on this port with JSON that has the request's headers and the variable POD_NAME.
ECHO_IMAGE = "local.invalid/echo-basic:1"
ECHO_PORT = 3000


def start_zone(kubelet: Kubelet, crds: Path = CRDS, /, **settings: object) -> KubernetesNode:
    """Starts a control plane with the chart's roles, webhooks and GatewayClass."""
    kubernetes = kubelet.kubernetes
    images.load_images(kubelet, "ikada-dp")
    kubelet.add_image(ECHO_IMAGE, {"echo-basic": ECHO, "bin/sleep": BUSYBOX}, ["/echo-basic"])
    values = f"--set=gateways.enabled=true,gateways.className={CLASS}"
    install_crds_and_roles(kubernetes, values)
    kubernetes.kubectl("create", "-f", crds)
    kubernetes.kubectl("wait", "--for=condition=Established", "crd", "--all", "--timeout=5m")
    install_webhooks(kubernetes, values)
    gateways = chart.render("--show-only=templates/gateways.yaml", values)
    kubernetes.kubectl("create", "-f-", stdin=gateways)
    node = KubernetesNode(
        kubernetes,
        RUNTIME_KUBERNETES_DEPLOY_GATEWAYS="true",
        RUNTIME_KUBERNETES_INJECTOR_SIDECAR_CONTAINER_IMAGE=f"ikada-dp:{images.version()}",
        # The Pods of deleted Gateways would otherwise fill the only node.
        RUNTIME_KUBERNETES_INJECTOR_SIDECAR_CONTAINER_DRAIN_TIME="1s",
    )
    node.set(**settings)
    node.start()
    kubernetes.kubectl("wait", "--for=condition=Accepted", f"gatewayclass/{CLASS}", "--timeout=5m")
    wait_until(lambda: node.get("/meshes/default"), "the default mesh exists")
    return node


def remove_default_retries(api: ApiClient) -> None:
    """The default MeshRetry would hide a failed request from the client."""
    retry = f"{KUMA}/namespaces/{SYSTEM}/meshretries/mesh-retry-all-default"
    wait_until(lambda: api.get(retry), "the default policies exist")
    api.delete(retry)


def add_ready_pod(api: ApiClient, namespace: str, app: str, **container: object) -> None:
    pods = f"{CORE}/namespaces/{namespace}/pods"
    api.post(pods, pod(app, app, None, ports=[], **container))
    wait_until(lambda: is_ready(api.get(f"{pods}/{app}")), f"the Pod {app} is ready")


def add_backend(api: ApiClient, namespace: str, app: str, protocol: str | None = "http") -> None:
    """Adds a Service with the port 80 and one Pod."""
    port = {"port": 80, "targetPort": ECHO_PORT, "appProtocol": protocol}
    add_service(api, namespace, app, ports=[port])
    add_ready_pod(api, namespace, app, image=ECHO_IMAGE, env=[{"name": "POD_NAME", "value": app}])


def add_client(api: ApiClient, namespace: str) -> None:
    """Adds the idle Pod `client`."""
    command = ["sh", "-c", "trap exit TERM; sleep 86400 & wait"]
    add_ready_pod(api, namespace, "client", image=images.EXAMPLE_IMAGE, command=command)


def add_gateway(api: ApiClient, namespace: str, name: str) -> str:
    """Adds a Gateway for HTTP on port 80, and returns its address. It needs a `LoadBalancer`."""
    gateways = f"/apis/{GATEWAY_API}/namespaces/{namespace}/gateways"
    listener = {"name": "http", "port": 80, "protocol": "HTTP"}
    spec = {"gatewayClassName": CLASS, "listeners": [listener]}
    api.post(gateways, manifest(GATEWAY_API, "Gateway", name, namespace, spec=spec))

    def address() -> str | None:
        status = api.get(f"{gateways}/{name}")["status"]
        is_programmed = conditions_of(status).get("Programmed") == "True"
        return str(status["addresses"][0]["value"]) if is_programmed else None

    return wait_until(address, f"the Gateway {name} is programmed")


def conditions_of(status: Json) -> dict[str, str]:
    return {one["type"]: one["status"] for one in status["conditions"]}


def routes_in(namespace: str) -> str:
    return f"/apis/{GATEWAY_API}/namespaces/{namespace}/httproutes"


def http_route(namespace: str, name: str, parents: list[Json], *rules: Json) -> Json:
    spec = {"parentRefs": parents, "rules": rules}
    return manifest(GATEWAY_API, "HTTPRoute", name, namespace, spec=spec)


def service_parent(namespace: str, name: str) -> Json:
    return {"group": "", "kind": "Service", "name": name, "namespace": namespace}
