"""Paths and builders of Kubernetes objects."""

from tests.system.harness import Json, wait_until
from tests.system.harness.kubernetes import ApiClient

SYSTEM = "kuma-system"
CORE = "/api/v1"
KUMA = "/apis/kuma.io/v1alpha1"
CRDS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
INJECTED = {"kuma.io/sidecar-injection": "enabled"}
ALLOW_ALL = {"from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}}]}


def custom(kind: str, name: str, spec: Json, **metadata: object) -> Json:
    """Returns a custom resource of Kuma."""
    return {
        "apiVersion": "kuma.io/v1alpha1",
        "kind": kind,
        "metadata": {"name": name, **metadata},
        "spec": spec,
    }


def mtls_spec(**backend: object) -> Json:
    """Returns the spec of a Mesh with MeshServices and mTLS, by default from the builtin CA."""
    backends = [{"name": "ca", "type": "builtin", **backend}]
    return {
        "mtls": {"enabledBackend": "ca", "backends": backends},
        "meshServices": {"mode": "Exclusive"},
    }


def pod(name: str, app: str, annotations: Json | None = None, **container: object) -> Json:
    defaults = {"name": "app", "image": "local.invalid/app:1", "ports": [{"containerPort": 8080}]}
    return {
        "metadata": {"name": name, "labels": {"app": app}, "annotations": annotations},
        "spec": {"containers": [{**defaults, **container}]},
    }


def pods_of(api: ApiClient, app: str, namespace: str = "shop") -> list[Json]:
    return list(api.get(f"{CORE}/namespaces/{namespace}/pods?labelSelector=app={app}")["items"])


def is_ready(found: Json) -> bool:
    """Tells whether the application of a Pod is ready."""
    return bool(found["status"].get("containerStatuses", [{}])[0].get("ready"))


def add_namespace(api: ApiClient, name: str, labels: Json | None = None) -> None:
    api.post(f"{CORE}/namespaces", {"metadata": {"name": name, "labels": labels}})
    account = f"{CORE}/namespaces/{name}/serviceaccounts/default"
    wait_until(lambda: api.get(account), "the namespace has its service account")


def wait_until_injected(api: ApiClient, namespace: str) -> None:
    """Waits until the webhook gives the new Pods of a namespace a sidecar."""
    dry_run = f"{CORE}/namespaces/{namespace}/pods?dryRun=All"
    wait_until(
        lambda: "initContainers" in api.post(dry_run, pod("trial", "trial"))["spec"],
        "Pods are injected",
    )


def add_service(api: ApiClient, namespace: str, name: str, **spec: object) -> str:
    """Returns the ClusterIP. By default, the Service selects the app of its own name."""
    port = {"name": "http", "port": 80, "targetPort": 8080, "appProtocol": "http"}
    service = {
        "metadata": {"name": name},
        "spec": {"selector": {"app": name}, "ports": [port], **spec},
    }
    return str(api.post(f"{CORE}/namespaces/{namespace}/services", service)["spec"]["clusterIP"])


def set_status(api: ApiClient, namespace: str, name: str, address: str, ready: bool = True) -> None:
    """Writes the status of a running Pod, as a kubelet would."""
    running = {
        "started": True,
        "restartCount": 0,
        "image": "i",
        "imageID": "",
        "state": {"running": {}},
    }
    status = {
        "phase": "Running",
        "podIP": address,
        "podIPs": [{"ip": address}],
        "conditions": [{"type": "Ready", "status": str(ready)}],
        "initContainerStatuses": [{"name": "kuma-sidecar", "ready": True, **running}],
        "containerStatuses": [{"name": "app", "ready": ready, **running}],
    }
    api.patch(f"{CORE}/namespaces/{namespace}/pods/{name}/status", {"status": status})
