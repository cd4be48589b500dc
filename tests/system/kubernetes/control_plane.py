"""A control plane that serves the cluster from outside, with the chart's roles and no other."""

import json
from functools import partial

from tests.system.harness import PROGRAMS, Kubernetes, Node, free_port, run, wait_until
from tests.system.harness.kubernetes import HOST, ApiClient, manifest
from tests.system.harness.resources import plain_mesh

from . import chart
from .objects import CRDS, KUMA, SYSTEM

ACCOUNT = "ikada-control-plane"


def install_crds_and_roles(kubernetes: Kubernetes, *chart_flags: str) -> None:
    kubernetes.apply(manifest("v1", "Namespace", SYSTEM))
    crds = run(PROGRAMS / "ikadactl", "install", "crds")
    roles = chart.render("--show-only=templates/rbac.yaml", *chart_flags)
    kubernetes.kubectl("create", "-f-", stdin=f"{crds}\n---\n{roles}")
    add_flow_schema(kubernetes.api)
    for crd in kubernetes.api.names(CRDS):
        path = f"{KUMA}/{crd.removesuffix('.kuma.io')}"
        wait_until(partial(kubernetes.api.get, path), f"{crd} is served")


def install_webhooks(kubernetes: Kubernetes, *chart_flags: str) -> None:
    webhooks = chart.render("--show-only=templates/webhooks.yaml", *chart_flags)
    kubernetes.kubectl("create", "-f-", stdin=webhooks)


def add_flow_schema(api: ApiClient) -> None:
    """Makes the API server count the control plane's calls apart from all others."""
    account = {"namespace": SYSTEM, "name": ACCOUNT}
    all_but_watches = {
        "verbs": ["get", "list", "create", "update", "patch", "delete"],
        "apiGroups": ["*"],
        "resources": ["*"],
        "namespaces": ["*"],
        "clusterScope": True,
    }
    rule = {
        "subjects": [{"kind": "ServiceAccount", "serviceAccount": account}],
        "resourceRules": [all_but_watches],
        "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}],
    }
    spec = {
        "matchingPrecedence": 500,
        "priorityLevelConfiguration": {"name": "workload-low"},
        "rules": [rule],
    }
    schema = {"metadata": {"name": "ikada"}, "spec": spec}
    api.post("/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas", schema)


def count_calls(api: ApiClient) -> int:
    """Returns how many calls other than watches the API server has had from the control plane."""
    lines = api.open("GET", "/metrics").read().decode().splitlines()
    counter = 'apiserver_flowcontrol_dispatched_requests_total{flow_schema="ikada"'
    return sum(int(float(line.split()[-1])) for line in lines if line.startswith(counter))


def unvalidated_client(kubernetes: Kubernetes) -> ApiClient:
    """Returns a client with the control plane's account, for which no webhook is called."""
    return kubernetes.client(kubernetes.token_of(SYSTEM, ACCOUNT))


class KubernetesNode(Node):
    """The API server and the sidecars call `front`, which is by default this node."""

    def __init__(
        self,
        kubernetes: Kubernetes,
        name: str = "cp",
        front: KubernetesNode | None = None,
        /,
        **settings: object,
    ) -> None:
        # On Kubernetes, the node itself creates the mesh. As with other nodes, it has no mTLS.
        super().__init__(kubernetes.folder, name, DEFAULTS_SKIP_MESH_CREATION="")
        self.set(DEFAULTS_RESOURCES=json.dumps([plain_mesh()]))
        self.webhook_port: int = free_port()
        self.webhooks: str = f"https://{HOST}:{self.webhook_port}"
        self.dp_server: str = f"https://{HOST}:{self.dp_port}"
        self.set(
            ENVIRONMENT="kubernetes",
            MONITORING_ASSIGNMENT_SERVER_ENABLED="false",
            RUNTIME_KUBERNETES_KUBECONFIG=kubernetes.kubeconfig_of(SYSTEM, ACCOUNT),
            RUNTIME_KUBERNETES_ADMISSION_SERVER_PORT=self.webhook_port,
            RUNTIME_KUBERNETES_ADMISSION_SERVER_URL=(front or self).webhooks,
            RUNTIME_KUBERNETES_CONTROL_PLANE_URL=(front or self).dp_server,
            RUNTIME_KUBERNETES_INJECTOR_SIDECAR_CONTAINER_IMAGE="local.invalid/ikada-dp:1",
        )
        self.set(**settings)

    def names(self, path: str) -> set[str]:
        return {item["name"] for item in self.get(f"{path}?size=1000")["items"]}

    def kill_and_restart(self, **settings: object) -> None:
        self.kill()
        self.restart(**settings)
