"""The CA backend `certmanager` against a real API server. The test plays cert-manager: it signs
each CertificateRequest as the CA issuer does.
"""

import base64
import re
import threading
import time
import urllib.error

from cluster import Cluster, Failure, Json, run, until
from outside import SYSTEM, Kube, Node
from sidecar import Pod, add_mesh

REQUESTS = f"/apis/cert-manager.io/v1/namespaces/{SYSTEM}/certificaterequests"
USAGES = {
    "digital signature": ("keyUsage", "digitalSignature"),
    "cert sign": ("keyUsage", "keyCertSign"),
    "crl sign": ("keyUsage", "cRLSign"),
    "server auth": ("extendedKeyUsage", "serverAuth"),
    "client auth": ("extendedKeyUsage", "clientAuth"),
}


class Issuer:
    """Signs for the issuer `mesh`, denies the requests for `denied`, and leaves all others pending."""

    def __init__(self, cluster: Cluster) -> None:
        self.kube = Kube(cluster)
        self.folder = cluster.folder
        self.root = self.folder / "issuer.crt"
        self.key = self.folder / "issuer.key"
        self.signed: list[Json] = []
        self.stops = threading.Event()
        request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30 -subj /CN=issuer -addext keyUsage=critical,keyCertSign"
        run("openssl", *request.split(), "-out", self.root, "-keyout", self.key)
        schema = {
            "openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
        }
        version = {
            "name": "v1",
            "served": True,
            "storage": True,
            "schema": schema,
            "subresources": {"status": {}},
        }
        names = {"kind": "CertificateRequest", "plural": "certificaterequests"}
        metadata = {"name": "certificaterequests.cert-manager.io"}
        spec = {"group": "cert-manager.io", "scope": "Namespaced", "names": names}
        self.kube(
            "POST",
            "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
            {"metadata": metadata, "spec": spec | {"versions": [version]}},
        )
        until("CertificateRequests are served", lambda: self.kube("GET", REQUESTS), pause=0.1)
        threading.Thread(target=self.work, daemon=True).start()

    def work(self) -> None:
        while not self.stops.wait(0.1):
            for request in self.kube("GET", REQUESTS)["items"]:
                if "status" not in request and (status := self.answer(request["spec"])):
                    try:
                        self.kube(
                            "PATCH",
                            f"{REQUESTS}/{request['metadata']['name']}/status",
                            {"status": status},
                        )
                    except Failure as failure:
                        assert "404" in str(failure)

    def answer(self, spec: Json) -> Json | None:
        if spec["issuerRef"]["name"] == "denied":
            return {
                "conditions": [
                    {
                        "type": "Denied",
                        "status": "True",
                        "reason": "policy",
                        "message": "no policy allows it",
                    }
                ]
            }
        if spec["issuerRef"] != {"name": "mesh", "kind": "Issuer", "group": "cert-manager.io"}:
            return None
        lines = [
            f"basicConstraints=critical,CA:{spec['isCA']}".replace("True", "TRUE").replace(
                "False", "FALSE"
            )
        ]
        for extension in ("keyUsage", "extendedKeyUsage"):
            if values := [
                value
                for kind, value in map(USAGES.__getitem__, spec["usages"])
                if kind == extension
            ]:
                lines.append(f"{extension}={','.join(values)}")
        (extensions := self.folder / "extensions").write_text("\n".join(lines))
        flags = (
            "-CA",
            self.root,
            "-CAkey",
            self.key,
            "-copy_extensions",
            "copy",
            "-extfile",
            extensions,
            "-set_serial",
            time.time_ns(),
        )
        days = -(-int(spec["duration"].removesuffix("s")) // 86400)
        certificate = run(
            "openssl",
            "x509",
            "-req",
            "-days",
            days,
            *flags,
            stdin=base64.b64decode(spec["request"]).decode(),
        )
        self.signed.append(spec)
        pems = {"certificate": certificate.encode(), "ca": self.root.read_bytes()}
        return {name: base64.b64encode(pem).decode() for name, pem in pems.items()} | {
            "conditions": [{"type": "Ready", "status": "True"}]
        }


def backend(issuer: str, **conf: object) -> Json:
    return {"type": "certmanager", "conf": {"issuerRef": {"name": issuer}, **conf}}


def rejection(node: Node, issuer: str) -> str:
    ca = backend(issuer) | {
        "name": "ca",
        "dpCert": {
            "rotation": {"expiration": "1h"},
            "requestTimeout": "1s" if issuer == "absent" else "60s",
        },
    }
    try:
        node(
            "PUT",
            "/meshes/rejected",
            {
                "type": "Mesh",
                "name": "rejected",
                "mtls": {"enabledBackend": "ca", "backends": [ca]},
            },
        )
    except urllib.error.HTTPError as error:
        return error.read().decode()
    raise Failure("a backend that cannot issue was accepted")


def issues_directly_and_through_an_intermediate(cluster: Cluster, kube: Kube, node: Node) -> None:
    assert "install cert-manager" in (why := rejection(node, "mesh")), why
    issuer = Issuer(cluster)
    assert "no policy allows it" in (why := rejection(node, "denied")), why
    assert "has not answered" in (why := rejection(node, "absent")), why
    modes = {
        "direct": backend("mesh", commonName='{{ tag "app" }}.mesh', dnsNames=["web.example.org"]),
        "below": backend(
            "mesh",
            caCert={"inlineString": issuer.root.read_text()},
            intermediate={"expiration": "7d"},
        ),
    }
    for number, (mesh, conf) in enumerate(modes.items(), start=2):
        issuer.signed.clear()
        add_mesh(kube, mesh, conf)
        web = Pod(cluster, kube, mesh, number)
        web.start()
        shown = run(
            "sh",
            "-c",
            f"openssl s_client -CAfile {issuer.root} -connect {web.address}:8080 </dev/null 2>&1 || true",
        )
        assert "Verification: OK" in shown, shown
        leaf = run(
            "openssl",
            "x509",
            "-noout",
            "-subject",
            "-issuer",
            "-ext",
            "subjectAltName",
            stdin=shown,
        ).replace(" = ", "=")
        assert f"URI:spiffe://{mesh}/web_{mesh}_svc_80" in leaf, leaf
        if mesh == "direct":
            assert re.match(
                "subject=CN=web.mesh\nissuer=CN=issuer\n.*DNS:web.example.org", leaf, re.DOTALL
            ), leaf
        else:
            assert "issuer=CN=Ikada" in leaf and [
                spec["duration"] for spec in issuer.signed if spec["isCA"]
            ] == ["604800s"], (leaf, issuer.signed)
        web.stop()
    until("no request is left", lambda: not kube.names(REQUESTS))
    issuer.stops.set()
