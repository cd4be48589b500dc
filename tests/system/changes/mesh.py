"""A server with HTTP and TCP inbounds, and its clients."""

import socket
from pathlib import Path

from tests.system.harness import (
    HUB,
    HubSidecar,
    Json,
    Node,
    apps,
    dataplane,
    inbound,
    resource,
    wait_until_equal,
)
from tests.system.harness.hub import start_mtls_node

from .streams import answer_or_echo, handed_over, http_stream, tcp_stream, wait_for_drains

PORTS = {"web": 8000, "canary": 8001, "db": 8002, "replica": 8003}
OUTBOUNDS = {"web": 10000, "db": 10002}
SERVER = {"kind": "Dataplane", "name": "server"}


def identity(client: str) -> Json:
    return {"spiffeID": {"type": "Exact", "value": f"spiffe://default/{client}"}}


def at_server(kind: str, name: str, conf: Json, **rule: object) -> Json:
    return resource(kind, name, {"targetRef": SERVER, "rules": [{"default": conf} | rule]})


def permission(action: str, client: str, **request: object) -> Json:
    conf = {action: [identity(client) | request]}
    return at_server("MeshTrafficPermission", f"{action}-{client}", conf)


class Client(HubSidecar):
    """A proxy of this service. Each client of a mesh needs its own `number`."""

    def __init__(self, node: Node, name: str, service: str, number: int) -> None:
        self.outbounds = {to: port + 100 * number for to, port in OUTBOUNDS.items()}
        outbounds = [
            {"port": port, "tags": {"kuma.io/service": to}} for to, port in self.outbounds.items()
        ]
        own = [inbound(service, 8010 + number)]
        admin = {"port": 9911 + number}
        super().__init__(node, dataplane(name, HUB, own, outbound=outbounds, admin=admin))

    def dial(self, service: str) -> socket.socket:
        return self.connect("127.0.0.1", self.outbounds[service])

    def call(self) -> str:
        with self.dial("web") as stream:
            return apps.call(stream)

    def streams(self) -> list[socket.socket]:
        return [http_stream(self.dial("web")), tcp_stream(self.dial("db"))]


class Mesh:
    """If mTLS is permissive, each inbound has three filter chains."""

    def __init__(self, folder: Path, mode: str) -> None:
        backend = {"name": "ca", "type": "builtin", "mode": mode}
        mtls = {"enabledBackend": "ca", "backends": [backend]}
        self.node = start_mtls_node(folder, "Disabled", mtls=mtls)
        # This is the database's own tally.
        self.accepted = 0
        # The database leaves new connections to the test.
        self.hands_over = False
        inbounds = [
            apps.served_inbound("web", PORTS["web"], answer_or_echo),
            apps.served_inbound("canary", PORTS["canary"], answer_or_echo),
            apps.served_inbound("db", PORTS["db"], self._count_and_echo, "tcp"),
            apps.served_inbound("replica", PORTS["replica"], apps.greet_and_echo),
        ]
        self.server = HubSidecar(self.node, dataplane("server", HUB, inbounds), "--hot-restart")
        self.client = Client(self.node, "client", "shop", 0)
        self.node.apply_batch(
            self.server.dataplane, self.client.dataplane, permission("allow", "shop")
        )
        self.server.launch()
        self.client.start()
        self.server.wait_until_ready()
        wait_until_equal(self.client.call, "200 web")

    def _count_and_echo(self, service: str, stream: socket.socket) -> None:
        self.accepted += 1
        if self.hands_over:
            handed_over.put(stream.dup())
        else:
            apps.greet_and_echo(service, stream)

    def apply(self, *resources: Json) -> str:
        output = self.node.apply_and_wait(*resources)
        wait_for_drains(self.server, self.client)
        return output

    def delete(self, *resources: Json) -> None:
        self.node.ctl("delete", "-f", self.node.write_resources(*resources), "--wait")
        wait_for_drains(self.server, self.client)
