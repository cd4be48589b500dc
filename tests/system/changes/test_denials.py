"""A confirmed denial holds for new and open connections, and harms no other client."""

import contextlib
import itertools
import json
import re
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.harness import HUB, apps, wait_until, wait_until_equal

from .mesh import PORTS, Client, Mesh, at_server, permission
from .streams import begin_post, fill, handed_over, http_stream, is_open, is_reset, tcp_stream

pytestmark = [pytest.mark.sandbox, pytest.mark.short]

DENIAL = permission("deny", "reports")


@pytest.fixture(scope="module")
def mesh(hub: None, folder: Path) -> Mesh:
    return Mesh(folder, "STRICT")


@pytest.fixture(scope="module")
def started(mesh: Mesh) -> Client:
    client = Client(mesh.node, "reports", "reports", 1)
    mesh.node.apply_batch(client.dataplane, permission("allow", "reports"))
    client.start()
    return client


@pytest.fixture
def reports(mesh: Mesh, started: Client) -> Iterator[Client]:
    """This client is allowed until the test denies it."""
    wait_until_equal(started.call, "200 web")
    yield started
    mesh.delete(DENIAL)


def read_first_bytes(stream: socket.socket) -> bytes:
    """Sends nothing, as the client of a server that speaks first."""
    with stream, contextlib.suppress(ConnectionError):
        return stream.recv(100)
    return b""


def decides_before_connecting(mesh: Mesh) -> bool:
    """The tests also run with an older Envoy in `IKADA_ENVOY`."""
    version = json.loads(mesh.server.admin("/server_info"))["version"].split("/")[1]
    return int(version.split(".")[1]) >= 40


def assert_cannot_connect(mesh: Mesh, denied: Client) -> None:
    before = mesh.accepted
    assert denied.call().startswith("403")
    if not decides_before_connecting(mesh):
        with denied.dial("db") as stream:
            assert stream.recv(len(apps.GREETING)) == apps.GREETING
            assert not is_open(stream)
        return

    assert read_first_bytes(denied.dial("db")) == b""
    # The database accepts in order, so an allowed connection marks the end of its queue.
    tcp_stream(mesh.client.dial("db")).close()
    assert mesh.accepted == before + 1


def wait_until_closed(streams: list[socket.socket]) -> None:
    wait_until(lambda: not any(map(is_open, streams)), "the denied client's connections end")


def test_neither_a_denied_client_nor_a_port_check_reaches_the_application(
    mesh: Mesh, reports: Client
) -> None:
    mesh.apply(DENIAL)
    before = mesh.accepted
    with contextlib.ExitStack() as checks:
        for _ in range(5):
            checks.enter_context(socket.create_connection((HUB, PORTS["db"])))
        assert_cannot_connect(mesh, reports)
    assert mesh.accepted == before + 1


def test_only_the_denied_client_loses_its_connections_of_every_age(
    mesh: Mesh, reports: Client
) -> None:
    kept = mesh.client.streams()
    lost = reports.streams()
    slower = {"idleTimeout": "2h", "http": {"requestHeadersTimeout": "1m", "requestTimeout": "1m"}}
    mesh.apply(at_server("MeshTimeout", "slower", slower))
    kept += mesh.client.streams()
    lost += reports.streams() + reports.streams()
    mesh.server.reload()
    kept += mesh.client.streams()
    lost += reports.streams()

    preview = mesh.node.ctl("diff", "-f", mesh.node.write_resources(DENIAL), check=False)
    assert "drain" not in preview
    assert ("these proxies" not in mesh.apply(DENIAL)) == decides_before_connecting(mesh)

    assert_cannot_connect(mesh, reports)
    wait_until_closed(lost)
    assert all(map(is_open, kept))


def test_the_application_loses_half_closed_connections_and_those_that_it_does_not_read(
    mesh: Mesh, reports: Client
) -> None:
    kept = mesh.client.streams()
    mesh.hands_over = True
    try:
        half_closed, unread, upload = map(reports.dial, ["db", "db", "web"])
        begin_post(upload, "/hand-over")
        at_application = [handed_over.get(timeout=60) for _ in range(3)]
    finally:
        mesh.hands_over = False
    half_closed.shutdown(socket.SHUT_WR)
    fill(unread)
    fill(upload)
    assert not any(map(is_reset, at_application))

    mesh.apply(DENIAL)

    # After a reset, nothing more reaches the application's socket.
    wait_until(lambda: all(map(is_reset, at_application)), "the application's side is reset")
    assert all(map(is_open, kept))
    for stream in [half_closed, unread, upload, *at_application]:
        stream.close()


def test_a_denied_path_ends_a_long_url_even_after_the_loss_of_the_fifo(
    mesh: Mesh, reports: Client
) -> None:
    path = "/echo?token=" + "x" * 4200
    kept = http_stream(mesh.client.dial("web"), path)
    lost = http_stream(reports.dial("web"), path)
    fifos = list(mesh.server.work_dir.glob("streams-*.reports"))
    assert fifos
    for fifo in fifos:
        fifo.unlink()
    mesh.server.signal_envoy(signal.SIGUSR1)

    mesh.apply(permission("deny", "reports", path={"type": "PathPrefix", "value": "/echo"}))

    wait_until_closed([lost])
    assert is_open(kept)


def test_a_denial_reaches_a_listener_that_envoy_rejects(mesh: Mesh, reports: Client) -> None:
    kept = mesh.client.streams()
    lost = reports.streams()
    log = {"backends": [{"type": "File", "file": {"path": "/absent/access.log"}}]}
    rejected = at_server("MeshAccessLog", "absent", log)
    mesh.node.apply_batch(rejected)

    file = mesh.node.write_resources(DENIAL)
    output = mesh.node.ctl("apply", "-f", file, "--wait", check=False, with_stderr=True)
    assert "/absent/access.log" in output

    wait_until_closed(lost)
    assert_cannot_connect(mesh, reports)
    assert all(map(is_open, kept))
    mesh.delete(rejected)


def test_the_command_names_a_proxy_that_is_off(mesh: Mesh) -> None:
    mesh.server.stop()
    denials = (permission("deny", f"stranger-{number}") for number in itertools.count())

    def warns() -> bool:
        file = mesh.node.write_resources(next(denials))
        # Its Dataplane is deleted 10 s after the stop.
        flags = ("--wait", "--timeout=1s")
        output = mesh.node.ctl("apply", "-f", file, *flags, check=False, with_stderr=True)
        expected = "these proxies are not connected.*: server\nError: the change is not confirmed"
        return re.search(expected, output) is not None

    wait_until(warns, "the command says that the server lacks the denial")

    # Another writer's later change must not hide that.
    revision = mesh.node.fetch("/_batch", "POST", {"resources": [next(denials)]})
    mesh.node.apply_batch(at_server("MeshTimeout", "later", {"idleTimeout": "3h"}))
    path = f"/_rollout?revision={json.loads(revision)['revision']}"
    wait_until(lambda: mesh.node.get(path).get("warnings"), "the rollout has the warning")
