"""The CA backend `certmanager`. The test signs CertificateRequests as cert-manager's CA does."""

import base64
import math
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.system.harness import (
    IS_CA,
    IS_NOT_CA,
    Failure,
    Json,
    Kubernetes,
    Node,
    new_certificate,
    run,
    wait_until,
    wait_until_equal,
)

from .objects import CRDS, KUMA, SYSTEM, custom, mtls_spec
from .simulated_pod import SimulatedPod

pytestmark = pytest.mark.sandbox

REQUESTS = f"/apis/cert-manager.io/v1/namespaces/{SYSTEM}/certificaterequests"
USAGES = {
    "digital signature": ("keyUsage", "digitalSignature"),
    "cert sign": ("keyUsage", "keyCertSign"),
    "crl sign": ("keyUsage", "cRLSign"),
    "server auth": ("extendedKeyUsage", "serverAuth"),
    "client auth": ("extendedKeyUsage", "clientAuth"),
}
CRD_VERSION = {
    "name": "v1",
    "served": True,
    "storage": True,
    "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}},
    "subresources": {"status": {}},
}
CRD = {
    "metadata": {"name": "certificaterequests.cert-manager.io"},
    "spec": {
        "group": "cert-manager.io",
        "scope": "Namespaced",
        "names": {"kind": "CertificateRequest", "plural": "certificaterequests"},
        "versions": [CRD_VERSION],
    },
}
DENIED = {"type": "Denied", "status": "True", "reason": "policy", "message": "no policy allows it"}


class Issuer:
    """Signs for the issuer `mesh`, denies the requests for `denied`, and leaves others pending."""

    def __init__(self, kubernetes: Kubernetes) -> None:
        self.api = kubernetes.client()
        self.folder = kubernetes.folder
        self.root = new_certificate(self.folder, "issuer", IS_CA, "keyUsage=critical,keyCertSign")
        self.signed: list[Json] = []
        self.stopping = threading.Event()

    def serve(self) -> None:
        while not self.stopping.wait(0.1):
            for request in self.api.get(REQUESTS)["items"]:
                if "status" not in request and (status := self.status_for(request["spec"])):
                    path = f"{REQUESTS}/{request['metadata']['name']}/status"
                    try:
                        self.api.patch(path, {"status": status})
                    except Failure as failure:
                        # The control plane deletes a request that has timed out.
                        assert "404" in str(failure)

    def status_for(self, spec: Json) -> Json | None:
        if spec["issuerRef"]["name"] == "denied":
            return {"conditions": [DENIED]}
        if spec["issuerRef"] != {"name": "mesh", "kind": "Issuer", "group": "cert-manager.io"}:
            return None
        return {
            "certificate": base64.b64encode(self.sign(spec).encode()).decode(),
            "ca": base64.b64encode(self.root.cert.read_bytes()).decode(),
            "conditions": [{"type": "Ready", "status": "True"}],
        }

    def sign(self, spec: Json) -> str:
        lines = [IS_CA if spec["isCA"] else IS_NOT_CA]
        usages = [USAGES[name] for name in spec["usages"]]
        for extension in ("keyUsage", "extendedKeyUsage"):
            if values := [value for kind, value in usages if kind == extension]:
                lines.append(f"{extension}={','.join(values)}")
        extensions = self.folder / "extensions"
        extensions.write_text("\n".join(lines))
        flags = [
            f"-days={math.ceil(int(spec['duration'].removesuffix('s')) / 86400)}",
            f"-CA={self.root.cert}",
            f"-CAkey={self.root.key}",
            "-copy_extensions=copy",
            f"-extfile={extensions}",
            f"-set_serial={time.time_ns()}",
        ]
        self.signed.append(spec)
        csr = base64.b64decode(spec["request"]).decode()
        return run("openssl", "x509", "-req", *flags, stdin=csr)


@pytest.fixture(scope="module")
def issuer(kubernetes: Kubernetes, node: Node) -> Iterator[Issuer]:
    kubernetes.api.post(CRDS, CRD)
    wait_until(lambda: kubernetes.api.get(REQUESTS), "CertificateRequests are served")
    started = Issuer(kubernetes)
    with ThreadPoolExecutor() as pool:
        serving = pool.submit(started.serve)
        yield started
        started.stopping.set()
        serving.result()


def backend(issuer: str, **conf: object) -> Json:
    return {"type": "certmanager", "conf": {"issuerRef": {"name": issuer}, **conf}}


def put_mesh(node: Node, issuer: str, timeout: str = "60s") -> None:
    dp_cert = {"rotation": {"expiration": "1h"}, "requestTimeout": timeout}
    mtls = mtls_spec(**backend(issuer), dpCert=dp_cert)["mtls"]
    node.fetch("/meshes/rejected", "PUT", {"type": "Mesh", "name": "rejected", "mtls": mtls})


def verified_leaf(kubernetes: Kubernetes, issuer: Issuer, mesh: str, **conf: object) -> str:
    """Starts a Pod in a new mesh, and returns the subject, issuer and SANs of its certificate."""
    web = SimulatedPod(kubernetes, mesh, **backend("mesh", **conf))
    web.start()
    flags = (f"-CAfile={issuer.root.cert}", f"-connect={web.address}:8080")
    handshake = run("openssl", "s_client", *flags, check=False, with_stderr=True)
    web.sidecar.kill()
    assert "Verification: OK" in handshake
    fields = ("-subject", "-issuer", "-ext=subjectAltName")
    return run("openssl", "x509", "-noout", *fields, stdin=handshake).replace(" = ", "=")


def test_a_mesh_is_rejected_without_cert_manager(node):
    """This test comes first, because the others install the CRD."""
    with pytest.raises(Failure, match="install cert-manager"):
        put_mesh(node, "mesh")


def test_a_mesh_is_rejected_if_its_requests_are_denied(node, issuer):
    with pytest.raises(Failure, match="no policy allows it"):
        put_mesh(node, "denied")


def test_a_mesh_is_rejected_if_its_issuer_does_not_answer(node, issuer):
    with pytest.raises(Failure, match="has not answered"):
        put_mesh(node, "absent", timeout="1s")


def test_a_mesh_from_kubectl_is_stored_only_after_its_trial(api, node, issuer):
    api.post(f"{KUMA}/meshes", custom("Mesh", "tried", mtls_spec(**backend("denied"))))
    wait_until(lambda: "no policy allows it" in node.fetch("/_check"), "check has the reason")
    assert "tried" not in node.fetch("/meshes")
    api.patch(f"{KUMA}/meshes/tried", {"spec": mtls_spec(**backend("mesh"))})
    wait_until(lambda: "tried" in node.fetch("/meshes"), "the Mesh is stored")


def test_the_issuer_signs_a_sidecars_certificate(kubernetes, api, issuer):
    conf = {"commonName": '{{ tag "app" }}.mesh', "dnsNames": ["web.example.org"]}
    leaf = verified_leaf(kubernetes, issuer, "direct", **conf)
    assert leaf.startswith("subject=CN=web.mesh\nissuer=CN=issuer\n")
    assert "URI:spiffe://direct/web_direct_svc_80" in leaf
    assert "DNS:web.example.org" in leaf
    wait_until_equal(lambda: api.names(REQUESTS), set())


def test_the_issuer_signs_one_intermediate(kubernetes, api, issuer):
    root = {"inlineString": issuer.root.cert.read_text()}
    leaf = verified_leaf(
        kubernetes, issuer, "below", caCert=root, intermediate={"expiration": "7d"}
    )
    assert "URI:spiffe://below/web_below_svc_80" in leaf
    assert "issuer=CN=Ikada" in leaf
    # The first is the trial.
    assert [spec["duration"] for spec in issuer.signed if spec["isCA"]] == ["604800s"] * 2
    wait_until_equal(lambda: api.names(REQUESTS), set())
