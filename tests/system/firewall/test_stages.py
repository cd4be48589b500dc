"""A sidecar moves its machine's traffic into a strict mesh and out of it, and no call fails.

`app` has joined, and calls other machines by address. The test gives the orders of `join` and
`leave`, which the suite `systemd` runs themselves.
"""

import contextlib
import json
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.system.harness import (
    HUB,
    Failure,
    GuardedMachine,
    Json,
    Node,
    inbound,
    installed_mesh,
    paused,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.hub import LOAD_ON_FIRST_USE, PROXY_USER, start_mtls_node

from .name_server import serve_dns

pytestmark = pytest.mark.sandbox

PORT = 5432
DRAIN_SECONDS = 2


def echo(listener: socket.socket) -> None:
    def answer(stream: socket.socket) -> None:
        with stream, contextlib.suppress(OSError):
            while data := stream.recv(100):
                stream.sendall(data)

    def accept() -> None:
        while True:
            threading.Thread(target=answer, args=listener.accept()[:1], daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()


def works(stream: socket.socket) -> bool:
    try:
        stream.sendall(b"ping")
        return stream.recv(100) == b"ping"
    except OSError:
        return False


def call(caller: GuardedMachine, server: GuardedMachine, port: int = PORT) -> bool:
    with contextlib.suppress(OSError), caller.connect(server.address, port) as stream:
        return works(stream)
    return False


def connect_in_plain_text(server: GuardedMachine, port: int = PORT) -> socket.socket:
    return socket.create_connection((server.address, port), 10)


def accepts_plain_text(server: GuardedMachine, port: int = PORT) -> bool:
    with contextlib.suppress(OSError), connect_in_plain_text(server, port) as stream:
        return works(stream)
    return False


@contextlib.contextmanager
def never_fails(attempt: Callable[[], bool]) -> Iterator[None]:
    outcomes: list[bool] = []
    done = threading.Event()

    def keep_calling() -> None:
        while not done.wait(0.01):
            outcomes.append(attempt())

    thread = threading.Thread(target=keep_calling)
    thread.start()
    try:
        wait_until(lambda: outcomes, "the calls have begun")
        yield
    finally:
        done.set()
        thread.join()
    assert all(outcomes), f"{outcomes.count(False)} of {len(outcomes)} calls have failed"


def no_call_fails(
    caller: GuardedMachine, server: GuardedMachine
) -> contextlib.AbstractContextManager[None]:
    return never_fails(partial(call, caller, server))


def order(machine: GuardedMachine, name: str | Json) -> Json:
    with socket.socket(socket.AF_UNIX) as stream:
        stream.connect(str(machine.work_dir / "ikada-stages.sock"))
        stream.sendall(json.dumps(name).encode())
        stream.shutdown(socket.SHUT_WR)
        progress: Json = json.load(stream.makefile())["Ok"]
    return progress


def wait_for_step(machine: GuardedMachine, step: str) -> Json:
    wait_until_equal(lambda: order(machine, "status")["step"], step, f"{machine.name}'s step")
    return order(machine, "status")


def handshakes(machine: GuardedMachine) -> int:
    lines = machine.admin(f"/stats?filter=^listener.*{PORT}.ssl.handshake$").splitlines()
    return sum(int(line.split()[-1]) for line in lines)


def new_machine(node: Node, name: str) -> GuardedMachine:
    machine = GuardedMachine(node, name, "--hot-restart", f"--drain-time={DRAIN_SECONDS}s")
    machine.dataplane["networking"]["inbound"] = [inbound(name, PORT, "tcp")]
    with machine.network():
        echo(socket.create_server(("", PORT)))
    return machine


def prepare_first_join(machine: GuardedMachine) -> None:
    state = machine.home / "state"
    state.mkdir()
    os.chown(state, PROXY_USER, PROXY_USER)
    (state / "join-stage").write_text("waiting")


def outlast_a_drain() -> None:
    time.sleep(DRAIN_SECONDS + 1)


@pytest.fixture(scope="module")
def node(hub: None, folder: Path) -> Node:
    return start_mtls_node(folder, "Exclusive")


@pytest.fixture(scope="module")
def app(node: Node) -> GuardedMachine:
    machine = new_machine(node, "app")
    machine.start()
    return machine


def test_a_machine_joins_and_leaves_a_strict_mesh_under_traffic(
    node: Node, app: GuardedMachine
) -> None:
    db = new_machine(node, "db")
    prepare_first_join(db)

    with no_call_fails(app, db):
        db.start()
        assert accepts_plain_text(db)
        assert handshakes(db) == 0

        # The node waits for a client that does not answer, so the stage lasts.
        with paused(app.pid):
            order(db, "join")
            wait_for_step(db, "listing")
            early = connect_in_plain_text(db)
            assert works(early)
        assert wait_for_step(db, "joined")["warnings"] == []
        assert handshakes(db) > 0
        assert not accepts_plain_text(db)

        secured = app.connect(db.address, PORT)
        outlast_a_drain()
        with early:
            assert works(early)

        order(db, "leave")
        left = wait_for_step(db, "left")
        with secured:
            assert works(secured)
        assert left["openConnections"] == 1
        db.stop()
        assert accepts_plain_text(db)


def test_a_port_is_added_and_removed_under_traffic_and_the_other_stays_strict(
    node: Node, app: GuardedMachine
) -> None:
    second = PORT + 1
    store = new_machine(node, "store")
    with store.network():
        echo(socket.create_server(("", second)))
    store.start()
    wait_until(lambda: call(app, store), "app calls store")

    def change_ports(*ports: int) -> None:
        order(store, {"unlist": [second]})
        wait_for_step(store, "changing")
        store.dataplane["networking"]["inbound"] = [inbound("store", it, "tcp") for it in ports]
        store.write_dataplane()
        store.reload()
        order(store, "join")
        assert wait_for_step(store, "joined")["warnings"] == []

    with (
        no_call_fails(app, store),
        never_fails(partial(call, app, store, second)),
        never_fails(lambda: not accepts_plain_text(store)),
    ):
        change_ports(PORT, second)
        assert not accepts_plain_text(store, second)

        change_ports(PORT)
        assert accepts_plain_text(store, second)
    store.stop()


def test_a_companys_name_keeps_its_address_through_a_join_and_a_leave(
    node: Node, app: GuardedMachine
) -> None:
    name = "ledger.corp.example"
    ledger = new_machine(node, "ledger")
    prepare_first_join(ledger)
    records = {name: ledger.address}
    serve_dns(records)
    names = {"selector": {"meshService": {}}, "template": "{{ .DisplayName }}.corp.example"}
    node.apply_and_wait({"type": "HostnameGenerator", "name": "corp", "spec": names})
    lazy = new_machine(node, "lazy")
    lazy.load_services(LOAD_ON_FIRST_USE)
    lazy.start()

    def resolves_to(prefix: str) -> bool:
        with contextlib.suppress(Failure, OSError):
            return all(client.resolve(name).startswith(prefix) for client in (app, lazy))
        return False

    with never_fails(partial(resolves_to, ledger.address)), no_call_fails(app, ledger):
        ledger.start()
        wait_until(lambda: lazy.resolve("ledger.svc.mesh.local"), "the service exists")
        order(ledger, "join")
        wait_for_step(ledger, "joined")
        order(ledger, "leave")
        wait_for_step(ledger, "left")
        ledger.stop()

    records[name] = HUB
    assert resolves_to(HUB)
    del records[name]
    assert resolves_to("241."), "the mesh no longer has the name"
    lazy.stop()


@pytest.mark.parametrize("setting", ["excludePorts", "includePorts", "excludePortsForIPs"])
def test_a_call_that_the_server_excludes_from_its_sidecar_stays_plain_text(
    node: Node, app: GuardedMachine, setting: str
) -> None:
    server = new_machine(node, setting.lower())
    values = {"excludePorts": PORT, "includePorts": PORT + 1, "excludePortsForIPs": app.address}
    config = json.loads(server.redirect_file.read_text())
    config["redirect"]["inbound"] = {setting: values[setting]}
    server.redirect_file.write_text(json.dumps(config))
    server.reload_guard()
    prepare_first_join(server)

    with no_call_fails(app, server):
        server.start()
        order(server, "join")
        wait_for_step(server, "joined")

    assert handshakes(server) == 0
    assert accepts_plain_text(server) == (setting != "excludePortsForIPs")
    server.stop()


def test_a_change_to_strict_closes_only_plain_connections(node: Node, app: GuardedMachine) -> None:
    permissive = installed_mesh()
    permissive["mtls"]["backends"][0]["mode"] = "PERMISSIVE"
    node.apply_batch(permissive)
    cache = new_machine(node, "cache")
    cache.start()
    wait_until(lambda: call(app, cache) and handshakes(cache), "app calls with mTLS")

    with (
        no_call_fails(app, cache),
        app.connect(cache.address, PORT) as secured,
        connect_in_plain_text(cache) as plain,
    ):
        assert works(secured)
        assert works(plain)

        node.apply_batch(installed_mesh())

        wait_until(lambda: not works(plain), "the plain connection is closed")
        assert works(secured)


def test_no_plain_text_travels_to_a_sidecar_that_returns_after_a_stop(
    node: Node, app: GuardedMachine
) -> None:
    queue = new_machine(node, "queue")
    queue.start()
    wait_until(lambda: call(app, queue), "app calls queue")

    def state() -> object:
        stored = node.get("/meshes/default/dataplanes/queue")
        return stored["networking"]["inbound"][0].get("state")

    queue.stop()
    wait_until(
        lambda: "stays listed proxy=default.queue" in node.log.read_text(),
        "the delay of a deregistration is over",
    )
    assert state() == "NotReady"
    with pytest.raises(ConnectionRefusedError):
        connect_in_plain_text(queue)

    queue.start()
    assert order(queue, "status")["step"] == "joined"
    assert call(app, queue)
    assert not accepts_plain_text(queue)
    wait_until_equal(state, None, "queue is an endpoint again")


def test_a_machine_leaves_without_a_control_plane(node: Node) -> None:
    lone = new_machine(node, "lone")
    lone.start()
    node.stop()

    order(lone, "leave")

    warnings = wait_for_step(lone, "left")["warnings"]
    assert "the control plane has not learned that this machine leaves" in warnings[-1]
    assert accepts_plain_text(lone)


def test_a_late_answer_reaches_a_client_that_has_half_closed(
    node: Node, app: GuardedMachine
) -> None:
    """The kernel forgets such a connection after 60 s without a packet."""

    def answer_late(listener: socket.socket) -> None:
        while True:
            with listener.accept()[0] as stream:
                request = stream.makefile("rb").read()
                time.sleep(70 if request == b"report" else 0)
                stream.sendall(request)

    def ask(request: bytes) -> bytes:
        with app.connect(server.address, PORT) as stream:
            stream.sendall(request)
            stream.shutdown(socket.SHUT_WR)
            stream.settimeout(120)
            return stream.recv(100)

    server = GuardedMachine(node, "reports")
    server.dataplane["networking"]["inbound"] = [inbound("reports", PORT, "tcp")]
    with server.network():
        listener = socket.create_server(("", PORT))
    threading.Thread(target=answer_late, args=[listener], daemon=True).start()
    server.start()
    wait_until(lambda: ask(b"ping") == b"ping" and handshakes(server), "app calls with mTLS")

    assert ask(b"report") == b"report"
