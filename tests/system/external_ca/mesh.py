"""A mesh in which a client calls the service `web` all the time.

Each call is a new mTLS connection, and nothing retries it.
"""

import re
from dataclasses import dataclass

from tests.system.harness import (
    Failure,
    Json,
    Node,
    Server,
    Sidecar,
    Traffic,
    allow_all,
    dataplane,
    run,
    wait_until,
    wait_until_equal,
)

from .control_plane import mesh_with

APP_PORT = 8000
OUTBOUND_PORT = 8001


@dataclass(frozen=True)
class Certificate:
    pem: str
    subject: str
    issuer: str
    # The issuer of the last certificate of its chain.
    root: str


def certificate_of(proxy: Sidecar) -> Certificate:
    """Returns what a proxy presents in a handshake."""
    address = proxy.dataplane["networking"]["address"]
    text = run("openssl", "s_client", "-showcerts", "-connect", f"{address}:80", check=False)
    issuers = re.findall(r"^ +i:(.*)", text, re.MULTILINE)
    if not issuers:
        raise Failure(f"{proxy.name} presents no certificate")
    pem = re.findall(r"-----BEGIN.*?-----END CERTIFICATE-----", text, re.DOTALL)[0]
    subject = re.findall(r"^ 0 s:(.*)", text, re.MULTILINE)[0]
    return Certificate(pem, subject, issuers[0], issuers[-1])


def new_sidecar(node: Node, name: str, address: str) -> Sidecar:
    tags = {"kuma.io/service": name}
    inbound = {"port": 80, "servicePort": APP_PORT, "serviceAddress": "127.0.0.1", "tags": tags}
    return Sidecar(node, dataplane(name, address, [inbound]) | {"labels": {"app": name}})


class Mesh:
    def __init__(self, web_node: Node, client_node: Node, outbound: Json | None = None) -> None:
        self.web = new_sidecar(web_node, "web", "127.0.0.2")
        self.client = new_sidecar(client_node, "client", "127.0.0.3")
        outbound = outbound or {"tags": {"kuma.io/service": "web"}}
        self.client.dataplane["networking"]["outbound"] = [{"port": OUTBOUND_PORT} | outbound]
        Server(lambda _: (200, ""), APP_PORT)
        self.web.launch()
        self.client.launch()
        self.web.wait_until_ready()
        self.traffic = Traffic(f"http://127.0.0.1:{OUTBOUND_PORT}", pause=0.03)
        self.traffic.start()

    def certificates(self) -> set[Certificate]:
        return {certificate_of(self.web), certificate_of(self.client)}

    def assert_no_call_fails(self, issuer: str = "", root: str = "") -> None:
        """Waits until both proxies have certificates of such CAs, and then for five more calls."""

        def other_cas() -> list[str]:
            return [
                f"{one.issuer} below {one.root}"
                for one in self.certificates()
                if issuer not in one.issuer or root not in one.root
            ]

        wait_until_equal(other_cas, [], f"the certificates are from {issuer!r} below {root!r}")
        assert self.traffic.failures_after(5) == []

    def wait_for_renewal(self) -> None:
        before = self.certificates()
        wait_until(lambda: before.isdisjoint(self.certificates()), "the certificates are renewed")


def prepare_mesh(node: Node, mesh: Json, *resources: Json) -> None:
    """Allows all traffic, and turns retries off."""
    node.apply(mesh, allow_all(), *resources)
    node.ctl("delete", "meshretry", "mesh-retry-all-default")


def start_mesh(node: Node, backend: Json | None = None, lifetime: str = "1h") -> Mesh:
    prepare_mesh(node, mesh_with(backend or {"type": "builtin"}, lifetime=lifetime))
    return Mesh(node, node)
