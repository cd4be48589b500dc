"""Takes the keys out of real backups of a test's own clusters, and tries each against them.

Every attempt must succeed before the rotation, so that its failure afterwards proves something.
"""

import base64
import contextlib
import http.client
import json
import re
import socket
import ssl
import time
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import grpc  # type: ignore[import-untyped]

from tests.system.harness import TIMEOUT, Failure, Json
from tests.system.harness.certificates import IS_NOT_CA, KeyPair, new_certificate
from tests.system.harness.programs import run

from .host import Host
from .site import APPLICATION_PORT, Site

API_PORT = 5682
PROXY_PORT = 5678
ZONE_PORT = 5685
PEER_PORT = 5690
ENVOY_ADMIN_PORT = 9901
HANDSHAKES = 3
PROBE = "/kuma.mesh.v1alpha1.KDSSyncService/IkadaProbe"
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
# No interface shows the CAs of the nodes, or the keys of enrolled ingresses.
RECORD_WITH_KEY = re.compile(rb'\{[^{}\x00-\x1f]*"key":"-----BEGIN[^{}\x00-\x1f]*\}')
SIGNED_TOKEN = re.compile(rb'"token":"(eyJ[\w.-]+)"')

# Returns whether each key is accepted, by the name of the key.
Loot = dict[str, Callable[[], bool]]


def encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


@dataclass(frozen=True)
class SigningKey:
    kid: str
    file: Path

    def sign(self, **claims: object) -> str:
        now = int(time.time())
        claims |= {"jti": str(uuid.uuid4()), "iat": now, "nbf": now - 60, "exp": now + 3600}
        parts = [{"alg": "RS256", "typ": "JWT", "kid": self.kid}, claims]
        text = ".".join(encode(json.dumps(part).encode()) for part in parts)
        digest = run("openssl", "dgst", "-sha256", "-hex", "-sign", self.file, stdin=text)
        return f"{text}.{encode(bytes.fromhex(digest.split()[-1]))}"


class Backup:
    """The keys that one cluster has now."""

    def __init__(self, node: Host) -> None:
        self.node = node
        self.folder = node.home / f"stolen-{uuid.uuid4().hex[:8]}"
        self.folder.mkdir()
        node.run(f"ikadactl cluster snapshot save {self.folder}/backup.ikada")
        self.archive = (self.folder / "backup.ikada").read_bytes()
        self.records: list[Json] = [json.loads(it) for it in RECORD_WITH_KEY.findall(self.archive)]

        self.secrets: dict[str, str] = {}
        for kind in ["secrets", "global-secrets"]:
            for item in json.loads(node.run(f"ikadactl get {kind} -o json"))["items"]:
                assert item["data"].encode() in self.archive, item["name"]
                self.secrets[item["name"]] = base64.b64decode(item["data"]).decode()

    def write(self, name: str, text: str) -> Path:
        (self.folder / name).write_text(text)
        return self.folder / name

    def signing_key(self, prefix: str) -> SigningKey:
        name = max(name for name in self.secrets if name.startswith(prefix))
        return SigningKey(name.rpartition("-")[2], self.write(name, self.secrets[name]))

    def key_of_ingresses(self) -> SigningKey:
        [key] = [it["key"] for it in self.records if "BEGIN RSA" in it["key"]]
        [suffix] = set(re.findall(rb"ikada-cluster-enrollment-key(-\d+)?", self.archive))
        return SigningKey(f"enrollment{suffix.decode()}", self.write("enrollment", key))

    def token_for_global(self) -> str:
        """Returns the latest of the zone's tokens."""

        def issued(token: str) -> int:
            return int(json.loads(base64.urlsafe_b64decode(token.split(".")[1] + "=="))["iat"])

        tokens: list[str] = [token.decode() for token in SIGNED_TOKEN.findall(self.archive)]
        return max(tokens, key=issued)

    def ca(self, name: str, cert: str, key: str) -> KeyPair:
        return KeyPair(self.write(f"{name}-ca.crt", cert), self.write(f"{name}-ca.key", key))

    def node_ca(self, role: str) -> KeyPair:
        """The role is `cluster` or `servers`, as in the subject of the certificate."""
        for record in [it for it in self.records if "cert" in it]:
            subject = run("openssl", "x509", "-noout", "-subject", stdin=record["cert"])
            if f"Ikada {role}" in subject:
                return self.ca(role, record["cert"], record["key"])
        raise Failure(f"the backup of {self.node.name} has no CA for {role}")

    def mesh_ca(self) -> KeyPair:
        mesh = json.loads(self.node.run("ikadactl get mesh default -o json"))
        backend = mesh["mtls"]["enabledBackend"]
        cert, key = [self.secrets[f"default.ca-builtin-{it}-{backend}"] for it in ["cert", "key"]]
        return self.ca("mesh", cert, key)

    def envoy_admin_ca(self) -> KeyPair:
        both = self.secrets["envoy-admin-ca"]
        return self.ca("admin", both, both)

    def issue(self, ca: KeyPair, *names: str) -> KeyPair:
        usage = "extendedKeyUsage=serverAuth,clientAuth"
        alternatives = f"subjectAltName={','.join(names)}"
        name = ca.cert.stem.removesuffix("-ca")
        return new_certificate(self.folder, name, IS_NOT_CA, usage, alternatives, issuer=ca)


def client_context(identity: KeyPair | None = None) -> ssl.SSLContext:
    """It does not verify the server, so only the server can make an attempt fail."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if identity:
        context.load_cert_chain(identity.cert, identity.key)
    return context


def is_authenticated(node: Host, port: int, method: str, path: str, authorization: str) -> bool:
    connection = http.client.HTTPSConnection(
        node.address, port, timeout=TIMEOUT, context=client_context()
    )
    with contextlib.closing(connection):
        body = "{}" if method == "POST" else None
        connection.request(method, path, body, {"authorization": authorization})
        status = connection.getresponse().status
    assert status in (200, 401), f"{node.name}{path}: {status}"
    return status == 200


def accepts_user(node: Host, token: str) -> bool:
    return is_authenticated(node, API_PORT, "GET", "/who-am-i", f"Bearer {token}")


def accepts_proxy(node: Host, token: str) -> bool:
    return is_authenticated(node, PROXY_PORT, "POST", "/ikada/check-in", token)


def accepts_zone(node: Host, zone: str, token: str) -> bool:
    """The call changes nothing. Only an authenticated caller learns that a name is taken."""
    present_ca = node.path("/var/lib/ikada-cp/tls/kuma-cp.crt").read_bytes()
    credentials = grpc.ssl_channel_credentials(present_ca)
    options = [("grpc.enable_http_proxy", 0)]
    metadata = [("client-id", zone), ("authorization", f"Bearer {token}")]
    with grpc.secure_channel(f"{node.address}:{ZONE_PORT}", credentials, options) as channel:
        try:
            channel.unary_unary(PROBE)(b"", metadata=metadata, timeout=TIMEOUT)
        except grpc.RpcError as error:
            if error.code() == grpc.StatusCode.UNAUTHENTICATED:
                return False
            if error.code() != grpc.StatusCode.ALREADY_EXISTS:
                raise
    return True


def answers(host: Host, port: int, identity: KeyPair, request: bytes, start: bytes = b"") -> bool:
    """Whether a client with this certificate gets an answer that begins with `start`."""
    with socket.create_connection((host.address, port), TIMEOUT) as plain:
        try:
            with client_context(identity).wrap_socket(plain) as secure:
                secure.sendall(request)
                answer = secure.recv(100)
        except ssl.SSLError, ConnectionError:
            return False
    assert not answer or answer.startswith(start), f"{host.name}:{port}: {answer!r}"
    return bool(answer)


def answers_get(host: Host, port: int, identity: KeyPair, path: str) -> bool:
    request = f"GET {path} HTTP/1.1\r\nHost: {host.name}\r\n\r\n".encode()
    return answers(host, port, identity, request, b"HTTP/1.1 200")


@contextlib.contextmanager
def diverted(host: Host, port: int) -> Iterator[socket.socket]:
    """Leads the connections of a machine to this port of any address to the returned listener."""
    with host.network():
        listener = socket.create_server(("127.0.0.1", 0))
    listener.settimeout(TIMEOUT)
    chain = "chain out { type nat hook output priority -100;"
    rule = f"tcp dport {port} redirect to :{listener.getsockname()[1]}"

    with listener:
        host.run(f"nft 'table ip diverted {{ {chain} {rule}; }}; }}'; ss -K dport = {port}")
        try:
            yield listener
        finally:
            host.run("nft delete table ip diverted")


def trusts_server(client: Host, port: int, identity: KeyPair) -> bool:
    """Whether a proxy or a zone completes a handshake with a server that has this certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(identity.cert, identity.key)
    context.set_alpn_protocols(["h2"])

    # A client that rejects the certificate may close the connection before its alert is sent.
    with diverted(client, port) as listener:
        for _ in range(HANDSHAKES):
            with listener.accept()[0] as plain, contextlib.suppress(ssl.SSLError, ConnectionError):
                plain.settimeout(TIMEOUT)
                context.wrap_socket(plain, server_side=True).close()
                return True
    return False


def keys_of_cluster(backup: Backup, nodes: list[Host], client: Host, port: int) -> Loot:
    """`client` connects to this `port` of the nodes."""
    user = backup.signing_key("user-token-signing-key").sign(
        Name="thief", Groups=["mesh-system:admin"]
    )
    cluster = json.loads(backup.node.run("ikadactl cluster status -o json"))["cluster"]
    peer = backup.issue(backup.node_ca("cluster"), f"URI:ikada://{cluster}/node/1")
    # Clients dial a restored node by its predecessor's name, or by its address.
    names = ["DNS:*.example.org", *(f"IP:{node.address}" for node in nodes)]
    server = backup.issue(backup.node_ca("servers"), *names)

    loot: Loot = {f"the server CA at {client.name}": partial(trusts_server, client, port, server)}
    for node in nodes:
        admin = backup.secrets["admin-user-token"]
        loot |= {
            f"the admin token at {node.name}": partial(accepts_user, node, admin),
            f"the user key at {node.name}": partial(accepts_user, node, user),
            f"the peer CA at {node.name}": partial(answers, node, PEER_PORT, peer, HTTP2_PREFACE),
        }
    return loot


def keys_of_zone(backup: Backup, zone: str, center: Host, server: Host) -> Loot:
    """`server` is an instance of the service `web`, which `app` may call."""
    node = backup.node
    sidecar = backup.signing_key("dataplane-token-signing-key-default").sign(Mesh="default")
    ingress = backup.key_of_ingresses().sign(Zone=zone, Scope=["ingress"])
    workload = backup.issue(backup.mesh_ca(), "URI:spiffe://default/app")
    admin = backup.issue(backup.envoy_admin_ca(), "DNS:kuma-cp")
    return {
        f"the dataplane key in {zone}": partial(accepts_proxy, node, sidecar),
        f"the key of ingresses in {zone}": partial(accepts_proxy, node, ingress),
        f"the token of {zone}": partial(accepts_zone, center, zone, backup.token_for_global()),
        f"the mesh's CA in {zone}": partial(answers_get, server, APPLICATION_PORT, workload, "/"),
        f"the Envoy admin CA in {zone}": partial(
            answers_get, server, ENVOY_ADMIN_PORT, admin, "/server_info"
        ),
    }


def steal(site: Site) -> Loot:
    """Takes a backup of each cluster, and proves that each of its keys works."""
    of_global, of_east, of_west = [Backup(nodes[0]) for nodes in site.clusters]
    center = of_global.node
    zone_key = of_global.signing_key("zone-token-signing-key")
    zone = zone_key.sign(Zone="thief", Scope=["cp"])
    ingress = zone_key.sign(Scope=["ingress"])

    loot: Loot = {
        "the zone key at the global": partial(accepts_zone, center, "thief", zone),
        "the zone key in east": partial(accepts_proxy, of_east.node, ingress),
        **keys_of_zone(of_east, "east", center, site.east_web),
        **keys_of_zone(of_west, "west", center, site["web-2"]),
        **keys_of_cluster(of_global, site.global_nodes, of_west.node, ZONE_PORT),
        **keys_of_cluster(of_east, site.east, site["intruder-1"], PROXY_PORT),
        **keys_of_cluster(of_west, site.west, site["edge-2"], PROXY_PORT),
    }
    assert [name for name, is_accepted in loot.items() if not is_accepted()] == []
    return loot


def assert_all_are_rejected(site: Site, loot: Loot) -> None:
    for nodes in site.clusters:
        site.wait_until_healthy(nodes)
    assert [name for name, is_accepted in loot.items() if is_accepted()] == []
