"""A mesh in which a client calls the service `web` all the time. Each call is a new mTLS
connection, and nothing retries it.
"""

import base64
import json
import re
import threading
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from bed import Failure, Json, Node, http, resource, run, until
from of_proxies import APP_PORT, OUTBOUND_PORT, App, Sidecar

ALLOW = resource(
    "MeshTrafficPermission",
    "all",
    {
        "rules": [
            {"default": {"allow": [{"spiffeID": {"type": "Prefix", "value": "spiffe://default"}}]}}
        ]
    },
)


def expect(holds: object, what: str) -> None:
    if not holds:
        raise Failure(f"expected that {what}")


def new_node(folder: Path, name: str = "cp", /, **settings: object) -> Node:
    return Node(folder, name, XDS_SERVER_DATAPLANE_STATUS_FLUSH_INTERVAL="1s", **settings)


def mesh_with(backend: Json, name: str = "default", lifetime: str = "1h") -> Json:
    backend = {"name": "ca", "dpCert": {"rotation": {"expiration": lifetime}}} | backend
    return {
        "type": "Mesh",
        "name": name,
        "skipCreatingInitialPolicies": ["*"],
        "mtls": {"enabledBackend": "ca", "backends": [backend]},
    }


def rejection(node: Node, backend: Json) -> str:
    """Returns why a Mesh with this backend is rejected."""
    try:
        http(f"{node.api}/meshes/rejected", "PUT", mesh_with(backend, "rejected"))
    except Failure as error:
        return str(error)
    raise Failure("a backend that cannot issue was accepted")


def rotate(node: Node, backend: Json | None = None) -> None:
    (file := node.home / "backend.json").write_text(json.dumps(backend))
    node.ctl("ca", "rotate", "--mesh=default", *(["--backend", file] if backend else []))


def failing(node: Node) -> list[str]:
    """Returns what `ikadactl check` says about external CAs."""
    checks = json.loads(node.ctl("check", "-o", "json", check=False))["checks"]
    return [
        finding["message"]
        for check in checks
        for finding in check["findings"]
        if finding["id"] == "external-ca-failing"
    ]


def expect_no_leak(nodes: list[Node], credentials: Iterable[str]) -> None:
    """Searches the logs, the history, and what a user is shown who may not read Secrets."""
    texts = {
        log.name: log.read_text()
        for log in nodes[0].home.parent.glob("*.log")
        if log.stem not in ("vault", "moto")
    }
    for node in nodes:
        viewer = node.ctl(
            "generate", "user-token", "--name=viewer", "--group=viewers", "--valid-for=1h"
        ).strip()
        texts[f"the Mesh of {node.name}"] = node.ctl(
            "get", "mesh", "default", "-o", "json", "--token", viewer
        )
        texts[f"the check of {node.name}"] = node.ctl(
            "check", "-o", "json", check=False
        ) + node.ctl("ca", "status", "-o", "json")
        texts[f"the metrics of {node.name}"] = http(
            f"http://127.0.0.1:{node.diagnostics_port}/metrics"
        )
        texts[f"the history of {node.name}"] = http(f"{node.api}/_history?size=1000")
    for credential in credentials:
        found = [
            where
            for where, text in texts.items()
            if credential in text or base64.b64encode(credential.encode()).decode() in text
        ]
        expect(not found, f"no credential is in {found}")


@dataclass
class Site:
    folder: Path
    node: Node


@dataclass(frozen=True)
class Certificate:
    """What a proxy shows in a handshake."""

    pem: str
    subject: str
    issuer: str
    # The issuer of the last certificate of its chain.
    root: str


def shown_by(proxy: Sidecar) -> Certificate:
    text = run(
        "openssl",
        "s_client",
        "-showcerts",
        "-connect",
        f"{proxy.dataplane['networking']['address']}:80",
        check=False,
    )
    issuers = re.findall(r"^ +i:(.*)", text, re.MULTILINE)
    expect(issuers, f"{proxy.name} shows a certificate")
    pem = re.findall(r"-----BEGIN.*?-----END CERTIFICATE-----", text, re.DOTALL)[0]
    return Certificate(
        pem, re.findall(r"^ 0 s:(.*)", text, re.MULTILINE)[0], issuers[0], issuers[-1]
    )


def sidecar(node: Node, name: str, number: int) -> Sidecar:
    proxy = Sidecar(Site(node.home.parent, node), name, f"127.0.0.{number}", name)
    inbound = proxy.dataplane["networking"]["inbound"][0]
    del inbound["serviceProbe"], inbound["tags"]["kuma.io/protocol"]
    proxy.dataplane["labels"] = {"app": name}
    return proxy


class Traffic:
    def __init__(self, of_web: Node, of_client: Node, outbound: Json | None = None) -> None:
        self.web = sidecar(of_web, "web", 2)
        self.client = sidecar(of_client, "client", 3)
        self.app = App(APP_PORT)
        self.client.dataplane["networking"]["outbound"] = [
            {"port": OUTBOUND_PORT} | (outbound or {"tags": {"kuma.io/service": "web"}})
        ]
        self.succeeded = 0
        self.failures: list[str] = []
        self.web.launch()
        self.client.launch()
        self.web.wait()
        until("the client reaches the service", lambda: http(f"http://127.0.0.1:{OUTBOUND_PORT}"))
        threading.Thread(target=self.call, daemon=True).start()

    def call(self) -> None:
        while True:
            try:
                http(f"http://127.0.0.1:{OUTBOUND_PORT}")
                self.succeeded += 1
            except (OSError, Failure) as error:
                self.failures.append(f"{time.strftime('%T')} {error}")
            time.sleep(0.03)

    def step(self, what: str, issuer: str = "", root: str = "") -> str:
        """Waits until both proxies have certificates of such CAs, and then for more calls. No call
        may have failed so far.
        """

        def others() -> list[tuple[str, str]]:
            return [
                (one.issuer, one.root)
                for one in map(shown_by, (self.web, self.client))
                if issuer not in one.issuer or root not in one.root
            ]

        until(f"the certificates are from {issuer!r} below {root!r}", others)
        goal = self.succeeded + 5
        until("more calls succeed", lambda: self.succeeded < goal and not self.failures)
        expect(
            not self.failures,
            f"no call fails in: {what}. {len(self.failures)} did: {self.failures[:3]}",
        )
        return f"{what} ({self.succeeded} calls, none failed)"

    def wait_for_renewal(self) -> None:
        before = {proxy: shown_by(proxy) for proxy in (self.web, self.client)}
        until(
            "the certificates are renewed",
            lambda: [proxy.name for proxy, old in before.items() if shown_by(proxy) == old],
        )


def start(node: Node, backend: Json | None = None, lifetime: str = "1h") -> Traffic:
    node.apply(mesh_with(backend or {"type": "builtin"}, lifetime=lifetime), ALLOW)
    node.ctl("delete", "meshretry", "mesh-retry-all-default")
    return Traffic(node, node)
