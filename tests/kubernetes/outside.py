"""A control plane that serves the local cluster from outside, with the chart's roles and no other,
and Pods whose status a test writes.
"""

import http.client
import json
import os
import ssl
import time
import urllib.request
from pathlib import Path
from typing import Any

from cluster import NODE, ROOT, Cluster, Failure, Json, run, until

BIN = Path(os.environ.get("IKADA_BIN_DIR") or ROOT / "target/debug").resolve()
CHART = ROOT / "deploy/helm/ikada"
SYSTEM = "kuma-system"
ACCOUNT = "ikada-control-plane"
KUMA = "/apis/kuma.io/v1alpha1"
CORE = "/api/v1"
FLOW_SCHEMAS = "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas"
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Kube:
    """One connection to the API server. A call takes milliseconds, where kubectl takes a tenth of a
    second of CPU.
    """

    def __init__(self, cluster: Cluster, token: str = "") -> None:
        self.used_at = time.monotonic()
        self.headers = {"Authorization": f"Bearer {token or cluster.token()}"}
        self.connection = http.client.HTTPSConnection(
            NODE, 6443, timeout=120, context=ssl.create_default_context(cafile=cluster.ca)
        )

    def open(self, method: str, path: str, body: object = None) -> http.client.HTTPResponse:
        headers = self.headers | {
            "Content-Type": "application/merge-patch+json"
            if method == "PATCH"
            else "application/json"
        }
        # The API server closes an idle connection.
        if time.monotonic() - self.used_at > 30:
            self.connection.close()
        self.used_at = time.monotonic()
        try:
            self.connection.request(
                method, path, None if body is None else json.dumps(body), headers
            )
            response = self.connection.getresponse()
        except OSError:
            self.connection.close()
            raise
        if response.status >= 300:
            raise Failure(f"{method} {path}: {response.status} {response.read().decode()}")
        return response

    def __call__(self, method: str, path: str, body: object = None) -> Any:
        return json.load(self.open(method, path, body))

    def names(self, path: str) -> set[str]:
        return {item["metadata"]["name"] for item in self("GET", path)["items"]}

    def refusal(self, method: str, path: str, body: object = None) -> str:
        try:
            self(method, path, body)
        except Failure as error:
            return str(error)
        raise Failure(f"{method} {path} is accepted: {body}")

    def expect_refusal(self, text: str, method: str, path: str, body: object = None) -> None:
        assert text in (refusal := self.refusal(method, path, body)), refusal

    def calls(self) -> int:
        """Returns how many calls other than watches the API server has had from the control plane."""
        lines = self.open("GET", "/metrics").read().decode().splitlines()
        counter = 'apiserver_flowcontrol_dispatched_requests_total{flow_schema="ikada"'
        return sum(int(float(line.split()[-1])) for line in lines if line.startswith(counter))

    def add_namespace(self, name: str, labels: Json | None = None) -> None:
        self("POST", f"{CORE}/namespaces", {"metadata": {"name": name, "labels": labels}})
        until(
            "the namespace has its account",
            lambda: self("GET", f"{CORE}/namespaces/{name}/serviceaccounts/default"),
            pause=0.1,
        )

    def add_service(self, namespace: str, name: str) -> Any:
        spec = {
            "selector": {"app": name},
            "ports": [{"name": "http", "port": 80, "targetPort": 8080, "appProtocol": "http"}],
        }
        return self(
            "POST",
            f"{CORE}/namespaces/{namespace}/services",
            {"metadata": {"name": name}, "spec": spec},
        )

    def set_status(self, namespace: str, name: str, address: str, is_ready: bool) -> None:
        """Writes what a kubelet would."""

        def container(name: str, is_ready: bool) -> Json:
            return {
                "name": name,
                "ready": is_ready,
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
            "conditions": [{"type": "Ready", "status": str(is_ready)}],
            "initContainerStatuses": [container("kuma-sidecar", True)],
            "containerStatuses": [container("app", is_ready)],
        }
        self("PATCH", f"{CORE}/namespaces/{namespace}/pods/{name}/status", {"status": status})


def pod(name: str, app: str, annotations: Json | None = None) -> Json:
    container = {"name": "app", "image": "local.invalid/app:1", "ports": [{"containerPort": 8080}]}
    return {
        "metadata": {"name": name, "labels": {"app": app}, "annotations": annotations},
        "spec": {"containers": [container]},
    }


def custom(kind: str, name: str, spec: Json, **metadata: object) -> Json:
    return {
        "apiVersion": "kuma.io/v1alpha1",
        "kind": kind,
        "metadata": {"name": name, **metadata},
        "spec": spec,
    }


def rendered(cluster: Cluster, template: str) -> str:
    return cluster.helm(
        "template", "ikada", CHART, "-n", SYSTEM, "-s", f"templates/{template}.yaml"
    )


def install(cluster: Cluster, kube: Kube) -> None:
    """Creates the CRDs and the roles, and a FlowSchema by which `Kube.calls` counts."""
    kube.add_namespace(SYSTEM)
    cluster.kubectl(
        "create",
        "-f-",
        stdin=run(BIN / "ikadactl", "install", "crds") + "\n---\n" + rendered(cluster, "rbac"),
    )
    verbs = ["get", "list", "create", "update", "patch", "delete"]
    rule = {
        "subjects": [
            {"kind": "ServiceAccount", "serviceAccount": {"namespace": SYSTEM, "name": ACCOUNT}}
        ],
        "resourceRules": [
            {
                "verbs": verbs,
                "apiGroups": ["*"],
                "resources": ["*"],
                "namespaces": ["*"],
                "clusterScope": True,
            }
        ],
        "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}],
    }
    spec = {
        "matchingPrecedence": 500,
        "priorityLevelConfiguration": {"name": "workload-low"},
        "rules": [rule],
    }
    kube("POST", FLOW_SCHEMAS, {"metadata": {"name": "ikada"}, "spec": spec})
    for crd in kube.names("/apis/apiextensions.k8s.io/v1/customresourcedefinitions"):
        path = f"{KUMA}/{crd.removesuffix('.kuma.io')}"
        until(f"{crd} is served", lambda: kube("GET", path), pause=0.1)  # noqa: B023


class Node:
    """A node of the control plane. The API server calls the webhooks of node 0."""

    def __init__(self, cluster: Cluster, number: int = 0, **settings: object) -> None:
        self.cluster = cluster
        self.name = f"node-{number}"
        first = 7000 + 10 * number
        self.api = f"http://127.0.0.1:{first}"
        self.ready = f"http://127.0.0.1:{first + 1}/ready"
        self.dp_port = first + 2
        self.peer = first + 3
        self.data = cluster.folder / self.name
        self.settings = {
            "DATA_DIR": self.data,
            "API_SERVER_HTTP_PORT": first,
            "DIAGNOSTICS_SERVER_PORT": first + 1,
            "DP_SERVER_PORT": self.dp_port,
            "RAFT_LISTEN": f"127.0.0.1:{self.peer}",
            "RAFT_NAME": self.name,
            "RAFT_NEW_CLUSTER": str(number == 0).lower(),
            "API_SERVER_HTTPS_ENABLED": "false",
            "MONITORING_ASSIGNMENT_SERVER_ENABLED": "false",
            "ENVIRONMENT": "kubernetes",
            "RUNTIME_KUBERNETES_KUBECONFIG": cluster.kubeconfig_of(SYSTEM, ACCOUNT),
            "RUNTIME_KUBERNETES_ADMISSION_SERVER_PORT": first + 4,
            "RUNTIME_KUBERNETES_ADMISSION_SERVER_URL": f"https://{NODE}:7004",
            "RUNTIME_KUBERNETES_CONTROL_PLANE_URL": f"https://{NODE}:7002",
            "RUNTIME_KUBERNETES_INJECTOR_SIDECAR_CONTAINER_IMAGE": "local.invalid/ikada-dp:1",
            **settings,
        }

    def launch(self) -> None:
        self.cluster.spawn(
            self.name,
            "env",
            *(f"IKADA_{name}={value}" for name, value in self.settings.items()),
            BIN / "ikada-cp",
            "run",
        )

    def is_ready(self) -> bool:
        try:
            return bool(OPENER.open(self.ready, timeout=10).status == 200)
        except OSError:
            return False

    def start(self) -> None:
        self.launch()
        until(f"{self.name} is ready", self.is_ready, 120, 0.1)

    def kill(self) -> None:
        self.cluster.kill(self.name)

    def __call__(self, method: str, path: str, body: object = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        with OPENER.open(
            urllib.request.Request(
                self.api + path, data, {"Content-Type": "application/json"}, method=method
            ),
            timeout=60,
        ) as response:
            return json.load(response)

    def names(self, path: str) -> set[str]:
        return {item["name"] for item in self("GET", f"{path}?size=1000")["items"]}

    def ctl(self, *arguments: object) -> str:
        return run(BIN / "ikadactl", "--no-config", "--address", self.api, *arguments)

    def ca(self) -> Path:
        return self.data / "tls/kuma-cp.crt"
