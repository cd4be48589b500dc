"""The mesh whose traffic is observed, and its clients."""

import contextlib
import socket
import threading
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from tests.system.harness import (
    HUB,
    HubSidecar,
    Json,
    apps,
    dataplane,
    inbound,
    mesh_gateway,
    resource,
    wait_until_equal,
)
from tests.system.harness.http import REQUEST_TIMEOUT
from tests.system.harness.hub import (
    start_mtls_node,
)

# The outbounds on 127.0.0.1. `job` first calls `api` while the proposal is in shadow, and `db` only
# after it is enforced.
WEB_TO_API = 10000
WEB_TO_DB = 10001
JOB_TO_API = 10002
JOB_TO_DB = 10003
EDGE = 8080


def answer_slowly(_: str, stream: socket.socket) -> None:
    while received := stream.recv(4096):
        if received.endswith(b"\r\n\r\n"):
            time.sleep(0.03)
            stream.sendall(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok")


def call(port: int) -> str:
    """Makes one call on a new connection, and returns `ok` or what went wrong."""
    host = HUB if port == EDGE else "127.0.0.1"
    try:
        with socket.create_connection((host, port), REQUEST_TIMEOUT) as stream:
            if port in (WEB_TO_DB, JOB_TO_DB):
                # Envoy checks the permission of a TCP connection when the client first sends.
                stream.sendall(b"ping")
                echo = apps.GREETING + b"ping"
                return "ok" if stream.makefile("rb").read(len(echo)) == echo else "closed"
            return apps.call(stream).removeprefix("200 ")
    except ConnectionResetError:
        return "closed"
    except OSError as error:
        return repr(error)


@contextlib.contextmanager
def load(*ports: int) -> Iterator[list[str]]:
    """Calls each port up to 25 times a second, and collects the answers."""
    answers: list[str] = []
    stop = threading.Event()

    def repeat(port: int) -> None:
        while not stop.wait(0.04):
            answers.append(call(port))

    threads = [threading.Thread(target=repeat, args=(port,)) for port in ports]
    for thread in threads:
        thread.start()
    try:
        yield answers
    finally:
        stop.set()
        for thread in threads:
            thread.join()


class Mesh:
    """`web` and the gateway `edge` call `api` over HTTP, and `web` calls `db` over TCP. A
    permission with `from` allows every client.
    """

    def __init__(self, folder: Path) -> None:
        self.cp = start_mtls_node(folder, "Disabled")
        tags = {"kuma.io/service": "edge"}
        definitions: list[Json] = [
            dataplane(
                "api",
                HUB,
                [
                    apps.served_inbound("api", 8000, answer_slowly),
                    apps.served_inbound("db", 8001, apps.greet_and_echo),
                ],
            ),
            self.client("web", 8002, WEB_TO_API, WEB_TO_DB),
            self.client("job", 8003, JOB_TO_API, JOB_TO_DB),
            {
                "type": "Dataplane",
                "mesh": "default",
                "name": "edge",
                "networking": {"address": HUB, "gateway": {"type": "BUILTIN", "tags": tags}},
            },
        ]
        self.proxies: dict[str, HubSidecar] = {}
        for number, definition in enumerate(definitions):
            definition["networking"]["admin"] = {"port": 9910 + number}
            self.proxies[definition["name"]] = HubSidecar(self.cp, definition)
        gateway = mesh_gateway("edge", {"port": EDGE, "protocol": "HTTP"})
        rule = {
            "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
            "default": {"backendRefs": [{"kind": "MeshService", "name": "api"}]},
        }
        route = {
            "targetRef": {"kind": "MeshGateway", "name": "edge"},
            "to": [{"targetRef": {"kind": "Mesh"}, "rules": [rule]}],
        }
        self.cp.apply_batch(*definitions, gateway, resource("MeshHTTPRoute", "edge", route))
        for proxy in self.proxies.values():
            proxy.start()
        for port in (WEB_TO_API, WEB_TO_DB, EDGE):
            wait_until_equal(partial(call, port), "ok", f"port {port} answers")
        self.wait_until_all_are_observed()

    def wait_until_all_are_observed(self) -> None:
        def unobserved() -> list[Json]:
            return [proxy for proxy in self.get("_permissions")["proxies"] if "error" in proxy]

        wait_until_equal(unobserved, [], "every proxy is observed")

    def get(self, path: str) -> Json:
        return dict(self.cp.get(f"/meshes/default/{path}"))

    def ctl(self, command: str, exit_code: int = 0, stdin: Json | None = None) -> str:
        return self.cp.ctl_exiting(exit_code, *command.split(), stdin=stdin)

    @staticmethod
    def client(name: str, port: int, to_api: int, to_db: int) -> Json:
        definition = dataplane(name, HUB, [inbound(name, port)])
        definition["networking"]["outbound"] = [
            {"port": at, "tags": {"kuma.io/service": to}}
            for at, to in ((to_api, "api"), (to_db, "db"))
        ]
        return definition

    def last_message(self) -> str:
        return str(self.cp.get("/_history?mesh=default")["items"][0]["message"])

    def request_timeout(self) -> str:
        return str(
            self.get("meshtimeouts/to-api")["spec"]["to"][0]["default"]["http"]["requestTimeout"]
        )
