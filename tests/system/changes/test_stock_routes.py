"""A stock proxy loses no call when its routes move to a cluster with another name.

The proxies are bare Envoys with the bootstrap of `kuma-dp`, and the mesh has no retries.
"""

import socket
import ssl
from pathlib import Path

import pytest

from tests.system.harness import Json, apps, plain_mesh, resource, wait_until, wait_until_equal
from tests.system.harness.http import fetch, fetch_json
from tests.system.harness.node import Node
from tests.system.harness.ports import free_port
from tests.system.harness.process import Process
from tests.system.harness.programs import ENVOY
from tests.system.harness.resources import dataplane, inbound, mesh_gateway
from tests.system.harness.sidecar import Sidecar
from tests.system.harness.traffic import Traffic

pytestmark = pytest.mark.sandbox

LOOPBACK = "127.0.0.1"
MESH = plain_mesh(skipCreatingInitialPolicies=["*"])
FEATURES = {"sotw": [], "delta": ["feature-delta-grpc"]}


def server() -> Json:
    inbounds = []
    for version in ("v1", "v2", "v3"):
        inbounds.append(inbound("web", free_port(), servicePort=apps.serve(version)))
        inbounds[-1]["tags"]["version"] = version
    return dataplane("web", LOOPBACK, inbounds, admin={"port": free_port()})


class StockProxy(Process):
    """A sidecar or a gateway whose `port` leads to the service `web`."""

    def __init__(self, node: Node, role: str, variant: str) -> None:
        flags = ["--disable-hot-restart", "--concurrency", 1, "--drain-strategy", "immediate"]
        super().__init__(node.folder, f"{role}-{variant}", ENVOY, "-c", "envoy.yaml", *flags)
        self.node = node
        self.is_gateway = role == "gateway"
        self.features = FEATURES[variant]
        self.port = free_port()
        self.admin_port = free_port()
        self.traffic = Traffic(f"http://{LOOPBACK}:{self.port}", pause=0.001)

    def resources(self) -> list[Json]:
        admin = {"port": self.admin_port}
        if self.is_gateway:
            gateway = {"type": "BUILTIN", "tags": {"kuma.io/service": self.name}}
            return [
                dataplane(self.name, LOOPBACK, [], gateway=gateway, admin=admin),
                mesh_gateway(self.name, {"port": self.port, "protocol": "HTTP"}),
            ]

        inbounds = [inbound(self.name, free_port(), servicePort=free_port())]
        outbound = {"port": self.port, "tags": {"kuma.io/service": "web"}}
        return [dataplane(self.name, LOOPBACK, inbounds, outbound=[outbound], admin=admin)]

    def route(self, version: str) -> Json:
        backend = {"kind": "MeshServiceSubset", "name": "web", "tags": {"version": version}}
        rule = {
            "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
            "default": {"backendRefs": [backend]},
        }
        source = {"kind": "MeshGateway" if self.is_gateway else "Dataplane", "name": self.name}
        target = {"kind": "Mesh"} if self.is_gateway else {"kind": "MeshService", "name": "web"}
        spec = {"targetRef": source, "to": [{"targetRef": target, "rules": [rule]}]}
        return resource("MeshHTTPRoute", self.name, spec)

    def start(self) -> None:
        identity = {"mesh": "default", "name": self.name}
        token = self.node.fetch("/tokens/dataplane", "POST", identity | {"validFor": "1h"})
        body = identity | {
            "proxyType": "dataplane",
            "dataplaneToken": token,
            "version": {"kumaDp": {"version": "2.14.3"}, "envoy": {"version": "1.38.0"}},
            "workdir": str(self.home),
            "features": self.features,
        }
        url = f"https://{LOOPBACK}:{self.node.dp_port}/bootstrap"
        tls = ssl.create_default_context(cafile=self.node.ca)
        (self.home / "envoy.yaml").write_text(fetch(url, "POST", body, tls=tls))
        self.launch()
        self.traffic.start()

    def open_idle_connection(self) -> socket.socket:
        stream = socket.create_connection((LOOPBACK, self.port), 60)
        assert apps.call(stream).startswith("200")
        return stream

    def version(self) -> str:
        return fetch(self.traffic.url).split()[0]

    def subset_clusters(self) -> list[str]:
        dump = fetch_json(f"http://{LOOPBACK}:{self.admin_port}/clusters?format=json")
        return [one["name"] for one in dump["cluster_statuses"] if "web-" in one["name"]]


@pytest.fixture(scope="module")
def node(folder: Path) -> Node:
    node = Node(
        folder,
        DEFAULTS_SKIP_MESH_CREATION="true",
        BOOTSTRAP_SERVER_PARAMS_ENVOY_ADMIN_UNIX_SOCKET="false",
    )
    node.start()
    node.apply(MESH)
    Sidecar(node, server()).start()
    return node


@pytest.fixture(scope="module")
def proxies(node: Node) -> list[StockProxy]:
    roles = ("sidecar", "gateway")
    proxies = [StockProxy(node, role, variant) for role in roles for variant in FEATURES]
    for proxy in proxies:
        node.apply(*proxy.resources(), proxy.route("v1"))
        proxy.start()
    return proxies


def failures_until(version: str, idle: dict[StockProxy, socket.socket]) -> list[str]:
    """Waits for the new routes, and then also calls on the connections that are older."""
    failures = []
    for proxy, stream in idle.items():
        wait_until_equal(proxy.version, version)
        failures += [f"{proxy.name}: {failure}" for failure in proxy.traffic.failures_after(200)]
        proxy.traffic.failures.clear()
        with stream:
            if not (answer := apps.call(stream)).startswith("200"):
                failures.append(f"{proxy.name}, on the idle connection: {answer}")
    return failures


def test_the_first_configuration_of_a_stream_fails_no_call(node, proxies):
    """As in a takeover, the process that serves the proxies has never seen their clusters."""
    idle = {proxy: proxy.open_idle_connection() for proxy in proxies}

    node.restart(DP_SERVER_PORT=free_port())
    node.apply(*(proxy.route("v2") for proxy in proxies))
    node.restart(DP_SERVER_PORT=node.dp_port)

    assert failures_until("v2", idle) == []


def test_a_later_change_fails_no_call(node, proxies):
    idle = {proxy: proxy.open_idle_connection() for proxy in proxies}

    node.apply_and_wait(*(proxy.route("v3") for proxy in proxies), timeout=25)

    assert failures_until("v3", idle) == []


def test_the_old_clusters_are_removed_after_the_drain(proxies):
    for proxy in proxies:
        proxy.traffic.pause = 0.05

    wait_until(lambda: all(len(proxy.subset_clusters()) == 1 for proxy in proxies))

    for proxy in proxies:
        assert proxy.traffic.failures_after(10) == []
        assert "rejected" not in proxy.log.read_text()
