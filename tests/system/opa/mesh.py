"""A client and a server with real sidecars, and the OPA policy that demands a JWT."""

import base64
import contextlib
import hmac
import json
import socket
import time
from pathlib import Path

from tests.system.harness import (
    HUB,
    HubSidecar,
    Json,
    apps,
    dataplane,
    resource,
)
from tests.system.harness.http import REQUEST_TIMEOUT
from tests.system.harness.hub import (
    start_mtls_node,
)

PORT = 8000
OUTBOUND = 10000
KEY = "not-a-real-key"
# It is in Rego v0, and does the work of the usual examples: it verifies a token, and reads the time
# and a claim.
MODULE = """package envoy.authz
import input.attributes.request.http
default allow = false
claims = payload {
  [_, encoded] := split(http.headers.authorization, " ")
  [valid, _, payload] := io.jwt.decode_verify(encoded, {"secret": "KEY"})
  valid
}
allow {
  time.now_ns() / 1000000000 < claims.exp
  http.method == "GET"
  claims.role == "admin"
}
""".replace("KEY", KEY)


def bearer(lifetime: int, role: str = "admin") -> str:
    def encoded(data: bytes) -> str:
        return base64.urlsafe_b64encode(data).decode().rstrip("=")

    parts = ({"alg": "HS256", "typ": "JWT"}, {"role": role, "exp": int(time.time()) + lifetime})
    message = ".".join(encoded(json.dumps(part).encode()) for part in parts)
    return f"Bearer {message}.{encoded(hmac.digest(KEY.encode(), message.encode(), 'sha256'))}"


def policy(*items: Json, name: str = "jwt", **conf: object) -> Json:
    return resource(
        "MeshOPA",
        name,
        {
            "targetRef": {"kind": "Dataplane", "name": "server"},
            "default": {"appendPolicies": list(items)} | conf,
        },
    )


def inline(module: str, **fields: object) -> Json:
    return {"rego": {"inlineString": module}} | fields


def workers_of(parent: int) -> set[int]:
    """The processes that evaluate Rego for a program, including its zombies."""
    workers = set()
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            pid, name, _, parent_pid, *_ = stat.read_text().split()
            if name == "(ikada-rego)" and parent_pid == str(parent):
                workers.add(int(pid))
    return workers


class Mesh:
    def __init__(self, folder: Path, handler: apps.Handler, *server_flags: str) -> None:
        self.cp = start_mtls_node(folder, "Disabled")
        server = dataplane("server", HUB, [apps.served_inbound("server", PORT, handler)])
        self.server = HubSidecar(self.cp, server, *server_flags)
        client = dataplane(
            "client", HUB, [{"port": PORT + 1, "tags": {"kuma.io/service": "client"}}]
        )
        client["networking"] |= {
            "admin": {"port": 9911},
            "outbound": [{"port": OUTBOUND, "tags": {"kuma.io/service": "server"}}],
        }
        self.client = HubSidecar(self.cp, client)
        self.cp.apply_batch(server, client)
        self.server.start()
        self.client.start()

    def call(
        self,
        authorization: str = "",
        path: str = "/",
        body: str = "",
        at: tuple[str, int] = ("127.0.0.1", OUTBOUND),
    ) -> apps.Message:
        """A request with a body is a POST of JSON."""
        headers = []
        if authorization:
            headers.append(f"authorization: {authorization}")
        if body:
            headers.append("content-type: application/json")
        lines = [
            f"{'POST' if body else 'GET'} {path} HTTP/1.1",
            "host: server",
            f"content-length: {len(body)}",
            *headers,
            "",
            body,
        ]
        with socket.create_connection(at, REQUEST_TIMEOUT) as stream:
            stream.sendall("\r\n".join(lines).encode())
            return apps.read(stream.makefile("rb"))

    def status(
        self,
        authorization: str = "",
        path: str = "/",
        body: str = "",
        at: tuple[str, int] = ("127.0.0.1", OUTBOUND),
    ) -> int:
        return int(self.call(authorization, path, body, at).first_line.split()[1])
