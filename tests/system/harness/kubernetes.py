"""A Kubernetes control plane: etcd, the API server and the controller manager."""

import json
import os
import secrets
import ssl
import time
from http.client import HTTPResponse, HTTPSConnection
from pathlib import Path
from typing import Any

from tests.runner.tools import KUBERNETES_DIR

from .certificates import IS_NOT_CA, new_certificate
from .process import Process
from .programs import ip, run
from .resources import Json
from .sandbox import require_sandbox
from .waiting import Failure, wait_until

# The address of the sandbox in the network of the Pods.
HOST = "10.90.0.1"
POD_CIDR = "10.90.0.0/24"
SERVICE_CIDR = "10.96.0.0/16"
API_PORT = 6443
API_SERVER = f"https://{HOST}:{API_PORT}"
ETCD = "http://127.0.0.1:2379"


def manifest(api_version: str, kind: str, name: str, namespace: str = "", **fields: object) -> Json:
    metadata = {"name": name} | ({"namespace": namespace} if namespace else {})
    return {"apiVersion": api_version, "kind": kind, "metadata": metadata, **fields}


class ApiClient:
    """One connection to the API server. A call takes milliseconds, and kubectl 100 ms of CPU."""

    def __init__(self, ca: Path, token: str) -> None:
        self.token = token
        self.used_at = time.monotonic()
        context = ssl.create_default_context(cafile=ca)
        self.connection = HTTPSConnection(HOST, API_PORT, timeout=120, context=context)

    def open(self, method: str, path: str, body: object = None) -> HTTPResponse:
        """Returns the unread response. A status other than 2xx raises a `Failure`."""
        subtype = "merge-patch+json" if method == "PATCH" else "json"
        headers = {
            "Authorization": f"Bearer {self.token}",
            "Content-Type": f"application/{subtype}",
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

    def get(self, path: str) -> Any:
        return json.load(self.open("GET", path))

    def post(self, path: str, body: Json) -> Any:
        return json.load(self.open("POST", path, body))

    def patch(self, path: str, body: Json) -> Any:
        return json.load(self.open("PATCH", path, body))

    def delete(self, path: str) -> Any:
        return json.load(self.open("DELETE", path))

    def names(self, path: str) -> set[str]:
        return {item["metadata"]["name"] for item in self.get(path)["items"]}


class Kubernetes:
    """A cluster in a sandbox. Without a `Kubelet`, a test writes the status of Pods itself."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.kubeconfig = folder / "admin.conf"
        # The API server's certificate is its own CA.
        self.ca = folder / "tls.crt"
        self.admin_token = secrets.token_hex(16)
        self.etcd = self.component(
            "etcd", f"--listen-client-urls={ETCD}", f"--advertise-client-urls={ETCD}"
        )
        self.api_server = self.component(
            "kube-apiserver",
            f"--etcd-servers={ETCD}",
            f"--advertise-address={HOST}",
            f"--service-cluster-ip-range={SERVICE_CIDR}",
            f"--tls-cert-file={self.ca}",
            f"--tls-private-key-file={folder}/tls.key",
            f"--token-auth-file={folder}/tokens.csv",
            "--authorization-mode=Node,RBAC",
            f"--service-account-key-file={folder}/accounts.key",
            f"--service-account-signing-key-file={folder}/accounts.key",
            "--service-account-issuer=https://kubernetes.default.svc",
            "--allow-privileged",
            "--kubelet-preferred-address-types=InternalIP",
        )
        self.controllers = self.component(
            "kube-controller-manager",
            f"--kubeconfig={self.kubeconfig}",
            "--leader-elect=false",
            "--secure-port=0",
            # As in a real cluster, each controller has a user of its own.
            "--use-service-account-credentials",
            f"--service-account-private-key-file={folder}/accounts.key",
            f"--root-ca-file={self.ca}",
        )
        self._write_credentials()
        self.api = self.client()

    def component(self, program: str, *flags: object) -> Process:
        return Process(self.folder, program, program, *flags)

    def start(self) -> None:
        """Starts the cluster. From then on, kubectl and helm use it in all child processes."""
        require_sandbox()
        self._set_environment()
        ip(
            "link add pods type bridge",
            f"addr add {HOST}/24 dev pods",
            "link set pods up",
            f"route add {SERVICE_CIDR} dev pods",
        )
        self._start_components()

    def recreate(self) -> None:
        """Replaces the cluster with an empty one that has the same address and credentials."""
        for component in (self.controllers, self.api_server, self.etcd):
            component.kill()
        self.etcd.clear_home()
        self._start_components()

    def start_api_server(self) -> None:
        self.api_server.launch()
        self.api_server.wait_while_running(
            lambda: self.api.open("GET", "/readyz").read(), "the API server is ready"
        )

    def client(self, token: str = "") -> ApiClient:
        """Returns a new connection, by default of an administrator."""
        return ApiClient(self.ca, token or self.admin_token)

    def kubectl(self, *arguments: object, stdin: str = "") -> str:
        return run("kubectl", f"--kubeconfig={self.kubeconfig}", *arguments, stdin=stdin)

    def helm(self, *arguments: object) -> str:
        return run("helm", f"--kubeconfig={self.kubeconfig}", *arguments)

    def apply(self, *objects: Json) -> None:
        items = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
        self.kubectl("apply", "--server-side", "--force-conflicts", "-f-", stdin=items)

    def get(self, *arguments: object) -> Any:
        """Returns the result of `kubectl get`."""
        return json.loads(self.kubectl("get", "-ojson", *arguments))

    def token_of(self, namespace: str, account: str = "default", **spec: object) -> str:
        """Returns a token of a service account. `spec` has further fields of the TokenRequest."""
        path = f"/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token"
        issued = self.api.post(path, {"spec": {"expirationSeconds": 86400, **spec}})
        return str(issued["status"]["token"])

    def token_of_pod(self, namespace: str, pod: str, **spec: object) -> str:
        bound = {"apiVersion": "v1", "kind": "Pod", "name": pod}
        return self.token_of(namespace, "default", boundObjectRef=bound, **spec)

    def kubeconfig_of(self, namespace: str, account: str) -> Path:
        """Writes a kubeconfig with a new token of a service account, always to the same file."""
        file = self.folder / f"{namespace}.{account}.conf"
        self._write_kubeconfig(file, self.token_of(namespace, account))
        return file

    def _start_components(self) -> None:
        self.etcd.launch()
        self.start_api_server()
        self.controllers.launch()
        account = "/api/v1/namespaces/default/serviceaccounts/default"
        wait_until(lambda: self.api.get(account), "the controllers run")

    def _set_environment(self) -> None:
        for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
            del os.environ[name]
        os.environ["PATH"] = f"{KUBERNETES_DIR}/bin:{os.environ['PATH']}"
        os.environ["KUBECONFIG"] = str(self.kubeconfig)
        for name in ("KUBECACHEDIR", "HELM_CACHE_HOME", "HELM_CONFIG_HOME", "HELM_DATA_HOME"):
            os.environ[name] = str(self.folder / "cache")

    def _write_credentials(self) -> None:
        # rustls rejects a server's certificate that claims to be a CA.
        names = f"subjectAltName=IP:{HOST},IP:10.96.0.1,DNS:kubernetes.default.svc"
        new_certificate(self.folder, "tls", IS_NOT_CA, names)
        run("openssl", "genrsa", "-out", self.folder / "accounts.key", 2048)
        tokens = self.folder / "tokens.csv"
        tokens.touch(0o600)
        tokens.write_text(f"{self.admin_token},admin,1,system:masters\n")
        self._write_kubeconfig(self.kubeconfig, self.admin_token)

    def _write_kubeconfig(self, file: Path, token: str) -> None:
        cluster = {"server": API_SERVER, "certificate-authority": str(self.ca)}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "local",
            "contexts": [{"name": "local", "context": {"cluster": "local", "user": "local"}}],
            "clusters": [{"name": "local", "cluster": cluster}],
            "users": [{"name": "local", "user": {"token": token}}],
        }
        file.touch(0o600)
        file.write_text(json.dumps(config))
