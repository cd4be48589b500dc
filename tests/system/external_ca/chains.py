"""Builds chains of certificates with OpenSSL, and asks Envoy whether they carry traffic."""

import functools
import json
from dataclasses import dataclass, field
from pathlib import Path

from tests.system.harness import ENVOY, Failure, Json, Process, free_port, request, run, wait_until

MESH = "chains"
# The names that a trial asks for.
URIS = f"URI:spiffe://{MESH}/ikada-trial,URI:kuma://kuma.io/service/ikada-trial"
KEYS = {
    "P-256": ("-algorithm=EC", "-pkeyopt=ec_paramgen_curve:P-256"),
    "P-384": ("-algorithm=EC", "-pkeyopt=ec_paramgen_curve:P-384"),
    "P-521": ("-algorithm=EC", "-pkeyopt=ec_paramgen_curve:P-521"),
    "RSA-2048": ("-algorithm=RSA", "-pkeyopt=rsa_keygen_bits:2048"),
    "RSA-3072": ("-algorithm=RSA", "-pkeyopt=rsa_keygen_bits:3072"),
    "RSA-4096": ("-algorithm=RSA", "-pkeyopt=rsa_keygen_bits:4096"),
    "Ed25519": ("-algorithm=ED25519",),
}
OF_A_CA = {"basicConstraints": "critical,CA:TRUE", "keyUsage": "critical,keyCertSign,cRLSign"}
OF_A_LEAF = {
    "basicConstraints": "critical,CA:FALSE",
    "keyUsage": "critical,digitalSignature,keyEncipherment",
    "extendedKeyUsage": "serverAuth,clientAuth",
    "subjectAltName": URIS,
}
TYPES = "type.googleapis.com/envoy.extensions"


@dataclass(frozen=True)
class Shape:
    """How a certificate differs from the usual one. An empty extension is left out."""

    key: str = "P-256"
    extensions: dict[str, str] = field(default_factory=dict)
    subject: str = ""
    # Flags for `openssl x509` when its issuer signs it.
    flags: tuple[str, ...] = ()


@dataclass(frozen=True)
class Chain:
    """The PEM texts of a chain, and the key of its leaf."""

    leaf: str
    # The CAs between the leaf and the root.
    issuing: str
    root: str
    key: str


@functools.cache
def key_of(kind: str, owner: str) -> str:
    """Large RSA keys are slow to make, so all chains share theirs."""
    return run("openssl", "genpkey", "-quiet", *KEYS[kind])


def new_chain(folder: Path, shapes: dict[str, Shape]) -> Chain:
    """`shapes` may have the entries `root`, `issuing` and `leaf`, and `middle` for one more CA."""
    signer = ["-key=root.key"]
    links = ["middle", "issuing"] if "middle" in shapes else ["issuing"]
    for name in ("root", *links, "leaf"):
        usual = OF_A_LEAF if name == "leaf" else OF_A_CA
        shape = shapes.get(name, Shape())
        extensions = (usual | shape.extensions).items()
        lines = [f"{kind}={value}\n" for kind, value in extensions if value]
        (folder / "extensions").write_text("".join(lines) + "[names]\nO=Example\n")
        (folder / f"{name}.key").write_text(key_of(shape.key, name))
        subject = shape.subject or f"/CN={name}"
        csr = run("openssl", "req", "-new", f"-key={name}.key", f"-subj={subject}", cwd=folder)
        flags = ["-days=60", "-extfile=extensions", f"-out={name}.pem", *shape.flags]
        run("openssl", "x509", "-req", *signer, *flags, stdin=csr, cwd=folder)
        signer = [f"-CA={name}.pem", f"-CAkey={name}.key"]
    return Chain(
        leaf=(folder / "leaf.pem").read_text(),
        issuing="".join((folder / f"{name}.pem").read_text() for name in reversed(links)),
        root=(folder / "root.pem").read_text(),
        key=(folder / "leaf.key").read_text(),
    )


def address(port: int) -> Json:
    return {"socket_address": {"address": "127.0.0.1", "port_value": port}}


def tls(side: str, chain: Chain, **fields: object) -> Json:
    """As in a mesh, the versions, curves and algorithms are Envoy's defaults."""
    own = {
        "certificate_chain": {"inline_string": chain.leaf + chain.issuing},
        "private_key": {"inline_string": chain.key},
    }
    validation = {
        "trusted_ca": {"inline_string": chain.root},
        "match_typed_subject_alt_names": [
            {"san_type": "URI", "matcher": {"prefix": f"spiffe://{MESH}/"}}
        ],
    }
    context = {
        "@type": f"{TYPES}.transport_sockets.tls.v3.{side}TlsContext",
        "common_tls_context": {"tls_certificates": [own], "validation_context": validation},
    }
    return {"name": "tls", "typed_config": context | fields}


def listener(port: int, to: str, **fields: object) -> Json:
    proxy = {
        "@type": f"{TYPES}.filters.network.tcp_proxy.v3.TcpProxy",
        "stat_prefix": to,
        "cluster": to,
    }
    filters = [{"name": "proxy", "typed_config": proxy}]
    return {"address": address(port), "filter_chains": [{"filters": filters} | fields]}


def cluster(name: str, port: int, **fields: object) -> Json:
    endpoints = [{"lb_endpoints": [{"endpoint": {"address": address(port)}}]}]
    assignment = {"cluster_name": name, "endpoints": endpoints}
    return {"name": name, "connect_timeout": "60s", "load_assignment": assignment} | fields


def carries_traffic(folder: Path, chain: Chain) -> bool:
    """Has an Envoy call its own admin API over mTLS, with this chain on both sides."""
    admin = free_port()
    outbound = free_port()
    inbound = free_port()
    server = tls("Downstream", chain, require_client_certificate=True)
    resources = {
        "listeners": [
            listener(outbound, "peer"),
            listener(inbound, "app", transport_socket=server),
        ],
        "clusters": [
            cluster("peer", inbound, transport_socket=tls("Upstream", chain)),
            cluster("app", admin),
        ],
    }
    file = folder / "envoy.json"
    file.write_text(
        json.dumps({"admin": {"address": address(admin)}, "static_resources": resources})
    )
    envoy = Process(folder, "envoy", ENVOY, "-c", file, "--disable-hot-restart", "--concurrency", 1)
    envoy.launch()
    try:
        # Envoy exits if it cannot load the certificate.
        wait_until(
            lambda: not envoy.is_running() or is_ready(admin), "Envoy is ready or has exited"
        )
        return envoy.is_running() and is_ready(outbound)
    finally:
        envoy.kill()


def is_ready(port: int) -> bool:
    try:
        return request(f"http://127.0.0.1:{port}/ready").ok
    except Failure, OSError:
        return False
