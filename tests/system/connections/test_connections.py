"""Each service has one instance on the hub. The client loads services on first use."""

import contextlib
import json
import queue
import signal
import socket
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.system.harness import apps, wait_until
from tests.system.harness.hub import (
    HUB,
    LOAD_ON_FIRST_USE,
    HubSidecar,
    create_hub,
    start_mtls_node,
)
from tests.system.harness.machine import Machine
from tests.system.harness.node import Node
from tests.system.harness.process import paused
from tests.system.harness.programs import ip
from tests.system.harness.resources import dataplane, inbound, resource
from tests.system.harness.waiting import TIMEOUT

pytestmark = pytest.mark.sandbox

PORTS = {"web": 8001, "slow": 8002, "orders": 8003, "broker": 8004, "db": 8005, "cache": 8006}
# This is longer than Kuma's limits of a request and of an attempt.
SLOW_SECONDS = 17
ended_sessions: queue.Queue[str] = queue.Queue()


def answer_slowly(_: str, stream: socket.socket) -> None:
    """Pauses within the body of `/events`, and before the headers of any other response."""
    request = apps.read(stream.makefile("rb"))
    response = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok"
    pause_at = -1 if "/events" in request.first_line else 0
    stream.sendall(response[:pause_at])
    time.sleep(SLOW_SECONDS)
    stream.sendall(response[pause_at:])


def hold_session(service: str, stream: socket.socket) -> None:
    try:
        apps.greet_and_echo(service, stream)
    finally:
        ended_sessions.put(service)


@dataclass
class Mesh:
    node: Node
    client: Machine

    def connect(self, service: str) -> socket.socket:
        address = self.client.resolve(f"{service}.svc.mesh.local")
        return self.client.connect(address, PORTS[service])

    def call(self, service: str) -> str:
        with self.connect(service) as stream:
            return apps.call(stream)

    def greeting(self, service: str) -> bytes:
        with self.connect(service) as stream:
            return stream.recv(99)


@pytest.fixture(scope="module")
def mesh(folder: Path) -> Mesh:
    create_hub(folder)
    node = start_mtls_node(folder, "Exclusive")
    services: list[tuple[str, str, apps.Handler]] = [
        ("web", "http", apps.describe_request),
        ("slow", "http", answer_slowly),
        ("orders", "http", apps.describe_request),
        ("broker", "kafka", apps.greet_and_echo),
        ("db", "tcp", hold_session),
        ("cache", "tcp", apps.greet_and_echo),
    ]
    inbounds = [
        apps.served_inbound(name, PORTS[name], handler) | inbound(name, PORTS[name], protocol)
        for name, protocol, handler in services
    ]
    HubSidecar(node, dataplane("servers", HUB, inbounds)).start()
    client = Machine(node, "client", "--drain-time=1h")
    client.load_services(LOAD_ON_FIRST_USE)
    client.start()
    started = Mesh(node, client)
    wait_until(lambda: started.call("web").startswith("200"), "the client reaches a service")
    return started


@contextlib.contextmanager
def without_retry_policy(node: Node) -> Iterator[None]:
    stored = node.get("/meshes/default/meshretries/mesh-retry-all-default")
    node.delete_batch(stored)
    try:
        yield
    finally:
        node.apply_and_wait(resource("MeshRetry", stored["name"], stored["spec"]))


@pytest.mark.short
@pytest.mark.parametrize("headers", ["", "host: web\r\n"])
def test_http_1_0_is_answered(mesh: Mesh, headers: str) -> None:
    with mesh.connect("web") as stream:
        stream.sendall(f"GET /old HTTP/1.0\r\n{headers}\r\n".encode())
        assert apps.receive(stream).startswith("200 web answers /old")


@pytest.mark.short
def test_kafka_is_plain_tcp_for_an_envoy_without_its_filter(mesh: Mesh) -> None:
    assert mesh.greeting("broker") == apps.GREETING

    def missing() -> object:
        overview = mesh.node.get("/meshes/default/dataplanes/client/_overview")
        return overview.get("dataplaneInsight", {}).get("metadata", {}).get("missingExtensions")

    wait_until(missing, "the insight names the missing extensions")
    assert missing() == ["envoy.filters.network.kafka_broker"]


@pytest.mark.short
def test_a_first_use_gets_past_instances_whose_removal_it_has_missed(mesh: Mesh) -> None:
    # The hub refuses connections to this address.
    ip("address add 10.77.0.200/24 dev hub")
    ports = [inbound("orders", PORTS["orders"]), inbound("cache", PORTS["cache"], "tcp")]
    with without_retry_policy(mesh.node):
        mesh.node.apply_and_wait(dataplane("gone", "10.77.0.200", ports))
        with paused(mesh.node.pid):
            for _ in range(12):
                assert mesh.call("orders").startswith("200 orders answers")
                assert mesh.greeting("cache") == apps.GREETING
            clusters = json.loads(mesh.client.admin("/clusters?format=json"))["cluster_statuses"]
    stale = [cluster["name"] for cluster in clusters if "10.77.0.200" in json.dumps(cluster)]
    assert len(stale) == 2
    for name in stale:
        ejections = mesh.client.admin(f"/stats?filter={name}.*ejections_enforced_total")
        assert int(ejections.split()[-1]) > 0


def test_a_stream_and_a_slow_response_are_not_cut(mesh: Mesh) -> None:
    with mesh.connect("slow") as events, mesh.connect("slow") as poll:
        for stream, path in ((events, "/events"), (poll, "/poll")):
            stream.settimeout(TIMEOUT)
            apps.send(stream, path)
        assert [apps.receive(events), apps.receive(poll)] == ["200 ok", "200 ok"]


def test_a_half_closed_connection_outlasts_the_kernels_memory_of_its_redirection(
    mesh: Mesh,
) -> None:
    def answer_late(_: str, stream: socket.socket) -> None:
        request = stream.makefile("rb").read()
        time.sleep(SLOW_SECONDS)
        stream.sendall(request)

    # The kernel's default is 60 s.
    with mesh.client.network():
        setting = Path("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait")
        setting.write_text(str(SLOW_SECONDS - 3))
    with mesh.client.connect(HUB, apps.serve("late", answer_late)) as stream:
        stream.sendall(b"report")
        stream.shutdown(socket.SHUT_WR)
        assert stream.recv(99) == b"report"


@contextlib.contextmanager
def unplugged(machine: Machine) -> Iterator[None]:
    cable = "m" + machine.address.rsplit(".", 1)[1]
    ip(f"link set {cable} nomaster")
    try:
        yield
    finally:
        ip(f"link set {cable} master hub")


@pytest.mark.short
def test_the_end_of_a_stream_follows_data_that_has_filled_the_send_buffer(mesh: Mesh) -> None:
    upload = bytes(8000)
    setting = Path("/proc/sys/net/ipv4/tcp_wmem")
    with mesh.client.network():
        usual = setting.read_text()
        setting.write_text("4096 4096 4096")

    try:
        with mesh.connect("cache") as stream:
            assert stream.recv(99) == apps.GREETING
            # Unacknowledged data stays in the buffer while the sidecar sends the end.
            with unplugged(mesh.client):
                stream.sendall(upload)
                stream.shutdown(socket.SHUT_WR)
                time.sleep(0.5)

            # The server closes when it has got the end.
            assert stream.makefile("rb").read() == upload
    finally:
        with mesh.client.network():
            setting.write_text(usual)


def test_both_applications_learn_that_the_other_machine_is_dead(mesh: Mesh) -> None:
    outside = apps.serve("outside", apps.greet_and_echo)
    with mesh.connect("db") as service, mesh.client.connect(HUB, outside) as passthrough:
        for stream in (service, passthrough):
            assert stream.recv(99) == apps.GREETING
            stream.settimeout(TIMEOUT)
        # The kernel probes a connection only when all of its data is acknowledged.
        time.sleep(1)
        with unplugged(mesh.client):
            for stream in (service, passthrough):
                with contextlib.suppress(ConnectionResetError):
                    assert stream.recv(99) == b""
            assert ended_sessions.get(timeout=TIMEOUT) == "db"
    wait_until(lambda: mesh.call("web").startswith("200"), "the machine is back")


@pytest.mark.short
def test_a_draining_sidecar_keeps_its_outgoing_connections(mesh: Mesh) -> None:
    """This stops the client, so it is the last test."""
    assert mesh.client.child
    with mesh.connect("web") as stream:
        mesh.client.child.send_signal(signal.SIGTERM)
        wait_until(lambda: '"DRAINING"' in mesh.client.admin("/server_info"), "Envoy drains")
        for _ in range(2):
            apps.send(stream)
            response = apps.read(stream.makefile("rb"))
            assert " 200 " in response.first_line
            assert "connection" not in response.headers
