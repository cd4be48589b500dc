"""A sidecar reports who calls it in plain text, and keeps the connections that stay admitted.

The callers are addresses of the hub, which has no sidecar.
"""

import contextlib
import socket
import threading
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.system.harness import (
    GuardedMachine,
    Json,
    Machine,
    Node,
    allow_all,
    inbound,
    installed_mesh,
    ip,
    resource,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.http import REQUEST_TIMEOUT

from .test_stages import order, wait_for_step

pytestmark = pytest.mark.sandbox

TCP = 3306
HTTP = 8080
LEGACY = "10.77.0.201"
OTHER = "10.77.0.202"
CHECKER = "10.77.0.203"
GREETING = b"hello"
DRAIN_SECONDS = 2
MAX_CALLERS = 256


def serve(port: int) -> None:
    """The server on `TCP` speaks first, and then echoes."""
    listener = socket.create_server(("", port))

    def answer(stream: socket.socket) -> None:
        with stream, contextlib.suppress(OSError):
            if port == TCP:
                stream.sendall(GREETING)
            while data := stream.recv(10_000):
                stream.sendall(data if port == TCP else b"HTTP/1.1 204 No Content\r\n\r\n")

    def accept() -> None:
        while True:
            threading.Thread(target=answer, args=listener.accept()[:1], daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()


def connect(source: str, server: Machine, port: int) -> socket.socket:
    return socket.create_connection((server.address, port), REQUEST_TIMEOUT, (source, 0))


def open_session(source: str, server: Machine) -> socket.socket:
    stream = connect(source, server, TCP)
    assert stream.recv(100) == GREETING
    return stream


def works(stream: socket.socket) -> bool:
    with contextlib.suppress(OSError):
        stream.sendall(b"a query")
        return stream.recv(100) == b"a query"
    return False


def is_served(source: str, server: Machine, port: int) -> bool:
    with contextlib.suppress(OSError), connect(source, server, port) as stream:
        stream.sendall(b"GET / HTTP/1.1\r\nhost: server\r\n\r\n")
        return stream.recv(100).startswith((GREETING, b"HTTP/1.1 204"))
    return False


def is_rejected(source: str, server: Machine, port: int) -> bool:
    return not is_served(source, server, port)


def report(server: Machine) -> Json:
    insight = server.node.get(f"/meshes/default/dataplane-insights/{server.name}")
    found: Json = insight.get("plainText", {})
    return found


def callers(server: Machine) -> dict[tuple[str, int], Json]:
    return {(it["address"], it["port"]): it for it in report(server).get("callers", [])}


def wait_for_caller(server: Machine, address: str, port: int, **fields: object) -> None:
    def found() -> Json:
        caller = callers(server).get((address, port), {})
        return {name: caller.get(name) for name in fields}

    wait_until_equal(found, fields, f"{server.name} reports {address} at {port}")


def policy(server: Machine, kind: str, conf: Json) -> Json:
    target = {"kind": "Dataplane", "labels": {"app": server.name}}
    return resource(kind, server.name, {"targetRef": target, "rules": [{"default": conf}]})


def mode(server: Machine, name: str) -> Json:
    return policy(server, "MeshTLS", {"mode": name})


def permission(server: Machine, **lists: list[str]) -> Json:
    items = {name: [{"plainTextFrom": it} for it in all_] for name, all_ in lists.items()}
    return policy(server, "MeshTrafficPermission", items)


def new_server(node: Node, name: str, kind: type[Machine] = GuardedMachine) -> Machine:
    server = kind(node, name, "--hot-restart", f"--drain-time={DRAIN_SECONDS}s")
    server.dataplane["labels"] = {"app": name}
    inbounds = [inbound(name, TCP, "tcp"), inbound(f"{name}-web", HTTP, "http")]
    server.dataplane["networking"]["inbound"] = inbounds
    with server.network():
        serve(TCP)
        serve(HTTP)
    return server


@contextlib.contextmanager
def observing(server: Machine) -> Iterator[None]:
    def ports() -> list[int]:
        return [it["port"] for it in report(server).get("ports", [])]

    server.start()
    try:
        wait_until_equal(ports, [TCP, HTTP], "the observed ports")
        yield
    finally:
        server.stop()


@pytest.fixture(scope="module")
def node(hub: None, folder: Path) -> Node:
    ip(*(f"address add {it}/24 dev hub" for it in (LEGACY, OTHER, CHECKER)))
    started = Node(folder, DEFAULTS_SKIP_MESH_CREATION="true")
    started.start()
    started.apply_batch(installed_mesh())
    started.apply_batch(allow_all())
    return started


def test_a_denial_ends_a_connection_of_a_join_and_the_tools_name_an_older_one(node: Node) -> None:
    """It comes first, because `check` lists 20 findings, and each stopped proxy leaves some."""
    server = new_server(node, "joiner")
    assert isinstance(server, GuardedMachine)

    with open_session(CHECKER, server) as older, observing(server):
        order(server, {"unlist": [TCP]})
        wait_for_step(server, "changing")
        with open_session(LEGACY, server) as denied, open_session(OTHER, server) as kept:
            order(server, "join")
            wait_for_step(server, "joined")
            assert is_rejected(LEGACY, server, TCP)
            assert works(denied)

            node.apply_and_wait(permission(server, deny=[LEGACY, CHECKER]))

            wait_until(lambda: not works(denied), "the denied connection is closed")
            time.sleep(DRAIN_SECONDS + 1)
            assert works(kept)
            assert works(older)

        wait_for_caller(server, CHECKER, TCP, bypasses=True)
        status = node.ctl("adopt", "status", server.name, check=False)
        assert f"Close the connection from {CHECKER}" in status
        why = " ".join(node.ctl("why", CHECKER, server.name, check=False).split())
        assert "has a connection open that bypasses the sidecar" in why
        finding = f"from {CHECKER} to {server.name}:{TCP} is older than the join"
        wait_until(lambda: finding in str(node.findings()), "check names the connection")


@pytest.mark.short
def test_callers_are_reported_when_they_are_accepted_and_when_they_are_rejected(node: Node) -> None:
    db = new_server(node, "db")
    node.apply_batch(mode(db, "Permissive"))

    with observing(db):
        for port in (TCP, HTTP):
            assert is_served(LEGACY, db, port)
        for port in (TCP, HTTP):
            wait_for_caller(db, LEGACY, port, accepted=1, isRejected=None)

        node.apply_batch(mode(db, "Strict"))

        def is_reported_as_rejected(port: int) -> bool:
            caller = callers(db)[LEGACY, port]
            return is_rejected(LEGACY, db, port) and bool(caller.get("isRejected"))

        for port in (TCP, HTTP):
            wait_until(partial(is_reported_as_rejected, port), f"port {port} rejects the caller")
            assert callers(db)[LEGACY, port]["rejected"] > 0


@pytest.mark.parametrize("kind", [GuardedMachine, Machine])
def test_a_client_that_waits_for_a_greeting_is_a_caller_but_a_check_or_a_proxy_is_not(
    node: Node, kind: type[Machine]
) -> None:
    server = new_server(node, f"greeter-{kind.__name__.lower()}", kind)
    client = new_server(node, f"client-{kind.__name__.lower()}")

    def calls_with_mtls() -> bool:
        with client.connect(server.address, TCP) as stream:
            return stream.recv(100) == GREETING

    with observing(server), observing(client):
        wait_until(calls_with_mtls, "the client calls by address")
        for port in (TCP, HTTP):
            connect(CHECKER, server, port).close()

        with connect(OTHER, server, TCP):
            time.sleep(2)
        with connect(LEGACY, server, TCP):
            wait_for_caller(server, LEGACY, TCP, accepted=0, rejected=1)
        assert is_rejected(OTHER, server, HTTP)

        wait_for_caller(server, OTHER, HTTP, rejected=1)
        rejections = {key: it["rejected"] for key, it in callers(server).items()}
        assert rejections == {(LEGACY, TCP): 1, (OTHER, TCP): 1, (OTHER, HTTP): 1}


@pytest.mark.parametrize("kind", [GuardedMachine, Machine])
def test_a_strict_port_closes_a_client_that_waits_for_a_greeting_but_no_idle_proxy(
    node: Node, kind: type[Machine]
) -> None:
    server = new_server(node, f"strict-{kind.__name__.lower()}", kind)
    client = new_server(node, f"idle-{kind.__name__.lower()}")

    def calls_with_mtls() -> bool:
        with client.connect(server.address, TCP) as stream:
            return stream.recv(100) == GREETING

    with observing(server), observing(client):
        wait_until(calls_with_mtls, "the client calls by address")
        with client.connect(server.address, TCP) as idle:
            assert idle.recv(100) == GREETING

            with connect(LEGACY, server, TCP) as waiting, contextlib.suppress(ConnectionResetError):
                assert waiting.recv(100) == b""

            assert works(idle)
        wait_for_caller(server, LEGACY, TCP, accepted=0, rejected=1)


def test_a_call_to_an_address_without_an_inbound_is_reported_and_can_be_denied(node: Node) -> None:
    second = "10.77.0.200"
    server = new_server(node, "two-addresses")
    for one in server.dataplane["networking"]["inbound"]:
        one["address"] = server.address
    with server.network():
        ip(f"address add {second}/24 dev eth0")
    node.apply_batch(mode(server, "Permissive"))

    def is_greeted(source: str = LEGACY) -> bool:
        with (
            contextlib.suppress(OSError),
            socket.create_connection((second, TCP), 10, (source, 0)) as stream,
        ):
            return stream.recv(100) == GREETING
        return False

    with observing(server):
        assert is_greeted()
        wait_for_caller(server, LEGACY, TCP, accepted=1, bypasses=None)

        node.apply_and_wait(permission(server, deny=[OTHER]))
        assert not is_greeted(OTHER)
        assert is_greeted(CHECKER)

        node.apply_and_wait(mode(server, "Strict"))
        assert not is_greeted()
        wait_for_caller(server, LEGACY, TCP, rejected=1, isRejected=True)


def test_a_connection_from_before_the_join_is_reported_until_it_ends(node: Node) -> None:
    primary = new_server(node, "primary")
    node.apply_batch(mode(primary, "Permissive"))
    old = open_session(LEGACY, primary)

    with observing(primary), open_session(OTHER, primary) as proxied:
        wait_for_caller(primary, LEGACY, TCP, accepted=1, bypasses=True)
        wait_for_caller(primary, OTHER, TCP, accepted=1, isActive=True, bypasses=None)
        assert works(old)

        old.close()
        wait_for_caller(primary, LEGACY, TCP, bypasses=None)
        assert works(proxied)
        assert "bypasses" not in callers(primary)[OTHER, TCP]


def test_a_reload_and_a_restart_lose_no_caller_and_no_time(node: Node) -> None:
    store = new_server(node, "store")
    node.apply_batch(mode(store, "Permissive"))

    with observing(store):
        ports = report(store)["ports"]
        assert is_served(LEGACY, store, HTTP)
        wait_for_caller(store, LEGACY, HTTP, accepted=1)

        for interrupt, port in ((store.reload, TCP), (store.restart, HTTP)):
            interrupt()

            # The node keeps the earlier report until the next one, which this call causes.
            assert is_served(OTHER, store, port)
            wait_for_caller(store, OTHER, port, accepted=1)
            assert callers(store)[LEGACY, HTTP]["accepted"] == 1
            assert report(store)["ports"] == ports


def test_a_scan_pushes_out_no_caller_that_was_accepted(node: Node) -> None:
    target = new_server(node, "target")
    node.apply_batch(permission(target, allow=[LEGACY]))
    ip("route add local 10.78.0.0/16 dev lo")

    with observing(target):
        assert is_served(LEGACY, target, HTTP)
        for number in range(MAX_CALLERS + 50):
            assert is_rejected(f"10.78.{number // 200}.{number % 200 + 1}", target, HTTP)

        wait_until(lambda: "lostRejected" in report(target), "the list is full")
        assert len(callers(target)) == MAX_CALLERS
        assert callers(target)[LEGACY, HTTP]["accepted"] == 1
        assert "lostAccepted" not in report(target)


def test_an_open_connection_lasts_as_long_as_its_address_is_admitted(node: Node) -> None:
    ledger = new_server(node, "ledger")
    node.apply_batch(mode(ledger, "Permissive"), permission(ledger, allow=[LEGACY]))

    with (
        observing(ledger),
        open_session(LEGACY, ledger) as admitted,
        open_session(OTHER, ledger) as excluded,
    ):
        node.apply_and_wait(mode(ledger, "Strict"))
        wait_until(lambda: not works(excluded), "the other connection is closed")
        assert is_rejected(OTHER, ledger, TCP)
        assert is_served(LEGACY, ledger, TCP)

        node.apply_and_wait(permission(ledger, allow=[LEGACY, OTHER]))
        with open_session(OTHER, ledger) as denied:
            node.apply_and_wait(permission(ledger, allow=["10.77.0.0/24"], deny=[OTHER]))
            wait_until(lambda: not works(denied), "the denied connection is closed")
        for port in (TCP, HTTP):
            assert is_rejected(OTHER, ledger, port)
            assert is_served(CHECKER, ledger, port)
        time.sleep(DRAIN_SECONDS + 1)
        assert works(admitted)

        node.delete(permission(ledger))
        wait_until(lambda: not works(admitted), "the last connection is closed")
        assert "no denial" not in ledger.log.read_text()
