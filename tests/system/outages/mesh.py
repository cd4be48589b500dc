"""A machine that loads services on first use, and the proxy of the servers that it calls."""

import contextlib
import shutil
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

from tests.system.harness import (
    HUB,
    HubSidecar,
    Json,
    Machine,
    apps,
    dataplane,
    resource,
    run,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.hub import LOAD_ON_FIRST_USE, start_mtls_node

PORTS = {"web": 8000, "cart": 8001, "stock": 8002, "books": 8003}
CLOSED = "closed"


def serve_names(folder: Path) -> None:
    """Becomes the sandbox's name server. Every name is the hub, but `silent` gets no answer."""
    config = folder / "resolv.conf"
    config.write_text(f"nameserver {HUB}\n")
    run("mount", "--bind", config, "/etc/resolv.conf")
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind((HUB, 53))
    record = bytes.fromhex("c00c 0001 0001 0000003c 0004") + socket.inet_aton(HUB)

    def answer() -> None:
        while True:
            query, client = server.recvfrom(512)
            question = query[12 : query.index(0, 12) + 5]
            records = int(question.endswith(bytes.fromhex("0001 0001")))
            header = query[:2] + bytes.fromhex(f"8180 0001 000{records} 0000 0000")
            if b"silent" not in question:
                server.sendto(header + question + record * records, client)

    threading.Thread(target=answer, daemon=True).start()


def status(proxy: HubSidecar) -> Json:
    return dict(proxy.status_page("/services").json())


def saved_file(proxy: HubSidecar) -> Path:
    return proxy.home / "state/configuration"


def cut_power(proxy: HubSidecar) -> None:
    """Kills a proxy, and empties its log and its work directory."""
    proxy.kill()
    shutil.rmtree(proxy.work_dir, ignore_errors=True)
    proxy.log.write_text("")


def wait_for_log(proxy: HubSidecar, text: str) -> None:
    wait_until(lambda: text in proxy.log.read_text(), f"{proxy.name} logs {text!r}")


def wait_until_saved(proxy: HubSidecar, text: str) -> None:
    file = saved_file(proxy)
    wait_until(
        lambda: file.exists() and text.encode() in file.read_bytes(),
        f"{proxy.name} has saved {text!r}",
    )


class Mesh:
    def __init__(self, folder: Path) -> None:
        serve_names(folder)
        # A retry would hide that a first attempt has failed.
        self.cp = start_mtls_node(folder, "Everywhere", skipCreatingInitialPolicies=["MeshRetry"])
        inbounds = [apps.served_inbound(name, port) for name, port in PORTS.items()]
        self.servers = HubSidecar(self.cp, dataplane("servers", HUB, inbounds))
        self.client = Machine(self.cp, "client", "--hot-restart")
        self.client.load_services(LOAD_ON_FIRST_USE)
        self.outside_port = apps.serve("outside")
        self.servers.start()
        self.client.start()
        wait_until_equal(lambda: self.call("web"), "200", "the mesh carries a call")

    def request(self, address: str, port: int, path: str = "/") -> str:
        """Returns the status of one request from the client's machine."""
        try:
            with self.client.connect(address, port) as stream:
                return apps.call(stream, path).split()[0]
        except ConnectionError:
            return CLOSED

    def call(self, service: str, path: str = "/") -> str:
        return self.request(self.client.resolve(f"{service}.svc.mesh.local"), PORTS[service], path)

    def call_outside(self) -> str:
        return self.request(self.client.resolve("outside.test"), self.outside_port)

    def external(self, name: str) -> Json:
        spec = {
            "direct": True,
            "match": {"port": 80, "protocol": "http"},
            "endpoints": [{"address": f"{name}.test", "port": self.outside_port}],
        }
        return resource("MeshExternalService", name, spec)

    def wait_until_connected(self) -> None:
        for proxy in (self.client, self.servers):
            if not proxy.is_running():
                proxy.start()
        wait_until(
            lambda: all(
                one["connected"] and not one["stale"]
                for one in map(status, (self.client, self.servers))
            ),
            "a node has confirmed the configuration of both proxies",
        )

    @contextlib.contextmanager
    def outage(self) -> Iterator[None]:
        for proxy in (self.client, self.servers):
            wait_until_saved(proxy, "identity_cert")
        self.cp.kill()
        try:
            yield
        finally:
            self.cp.start()
        self.wait_until_connected()
