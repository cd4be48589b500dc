"""A connection to the address and port of an instance reaches it over mTLS.

The mesh is strict, so a call that reaches an enrolled port has had mTLS.
"""

import contextlib
import itertools
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.system.harness import (
    HUB,
    GuardedMachine,
    HubSidecar,
    Json,
    Machine,
    Node,
    apps,
    dataplane,
    inbound,
    ip,
    resource,
    run,
    wait_until,
)
from tests.system.harness.apps import GREETING, call
from tests.system.harness.hub import LOAD_ON_FIRST_USE, start_mtls_node

pytestmark = pytest.mark.sandbox

WEB = 8000
CHAT = 8001
DENIED = 8002
# Each test that needs an address which no client has called takes one of these ports.
COLD_PORTS = range(8010, 8020)
cold_ports = iter(COLD_PORTS)
alias_numbers = itertools.count(210)


@pytest.fixture(scope="module")
def node(hub: None, folder: Path) -> Node:
    return start_mtls_node(folder, "Exclusive")


@pytest.fixture(scope="module")
def servers(node: Node) -> HubSidecar:
    inbounds = [
        apps.served_inbound("web", WEB),
        apps.served_inbound("chat", CHAT, apps.greet_and_echo),
        apps.served_inbound("denied", DENIED) | {"name": "denied"},
        *(apps.served_inbound("web", port) for port in COLD_PORTS),
    ]
    sidecar = HubSidecar(node, dataplane("servers", HUB, inbounds))
    node.apply_batch(sidecar.dataplane)
    sidecar.start()
    return sidecar


@pytest.fixture(scope="module")
def lazy(node: Node, servers: HubSidecar) -> Machine:
    machine = Machine(node, "lazy", "--concurrency=2")
    machine.load_services(LOAD_ON_FIRST_USE)
    machine.start()
    return machine


@pytest.fixture(scope="module")
def eager(node: Node, servers: HubSidecar) -> Machine:
    """It loads all services, and may reach none of them by name."""
    machine = Machine(node, "eager", "--concurrency=2", "--hot-restart")
    machine.dataplane["networking"]["transparentProxying"] = {"reachableBackends": {"refs": []}}
    machine.start()
    return machine


@pytest.fixture(params=["lazy", "eager"])
def client(request: pytest.FixtureRequest) -> Machine:
    machine: Machine = request.getfixturevalue(request.param)
    return machine


def get(client: Machine, port: int) -> str:
    with client.connect(HUB, port) as stream:
        return call(stream)


def greeting(client: Machine, address: str, port: int) -> bytes:
    """Returns nothing if the connection is closed."""
    with client.connect(address, port) as stream, contextlib.suppress(ConnectionResetError):
        return stream.recv(100)
    return b""


def assert_open(stream: socket.socket) -> None:
    stream.sendall(b"!")
    assert stream.recv(100) == b"!"


def counter(client: Machine, name: str) -> int:
    return int(client.admin(f"/stats?filter=^{name}$").partition(": ")[2] or 0)


def alias_of_servers() -> str:
    """Returns a new address that a translation leads to the servers, which do not list it."""
    address = f"10.77.0.{next(alias_numbers)}"
    ip(f"address add {address}/24 dev hub")
    run("nft", "add table ip aliases")
    run("nft", "add chain ip aliases arrival { type nat hook prerouting priority dstnat; }")
    run("nft", f"add rule ip aliases arrival ip daddr {address} dnat to {HUB}")
    return address


def stored(name: str, service: str, address: str, port: int) -> Json:
    """Returns an instance without a proxy. Its address counts because an operator stores it."""
    return dataplane(name, address, [inbound(service, port, "tcp")])


@pytest.mark.short
def test_the_first_call_to_an_address_has_mtls(client: Machine) -> None:
    assert (HUB, WEB) not in client.listeners()

    answer = get(client, WEB)

    assert "200 web answers" in answer
    assert "URI=spiffe://default/client" in answer
    assert counter(client, f"cluster.by_address_web_{WEB}.upstream_cx_total") == 1


def test_an_http_port_understands_http_2(lazy: Machine) -> None:
    with lazy.network():
        answer = run("curl", "-qsS", "--http2-prior-knowledge", f"http://{HUB}:{WEB}/")

    assert "web answers" in answer


def test_a_server_may_speak_first_and_a_client_may_half_close(client: Machine) -> None:
    with client.connect(HUB, CHAT) as stream:
        assert stream.recv(100) == GREETING
        stream.sendall(b"last words")
        stream.shutdown(socket.SHUT_WR)

        assert stream.makefile("rb").read() == b"last words"


def test_the_permissions_of_the_instance_decide(node: Node, eager: Machine) -> None:
    deny = {"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}}
    target = {"kind": "Dataplane", "name": "servers", "sectionName": "denied"}
    assert "200 denied answers" in get(eager, DENIED)

    spec = {"targetRef": target, "from": [deny]}
    node.apply_and_wait(resource("MeshTrafficPermission", "denied", spec))

    assert get(eager, DENIED).startswith("403 ")


@pytest.mark.short
def test_only_an_owner_of_the_address_is_accepted(node: Node, lazy: Machine) -> None:
    address = alias_of_servers()
    former = stored("former", "former", address, CHAT)
    node.apply_and_wait(former)

    assert greeting(lazy, address, CHAT) == b""
    assert counter(lazy, f"cluster.by_address_former_{CHAT}.ssl.fail_verify_san") > 0

    successor = stored("successor", "chat", address, CHAT)
    node.apply_and_wait(successor)

    with lazy.connect(address, CHAT) as stream:
        assert stream.recv(100) == GREETING
        node.ctl("delete", "dataplane", "former", "--wait")
        assert_open(stream)
        assert counter(lazy, "listener_manager.total_listeners_draining") == 0
    assert counter(lazy, "listener_manager.lds.update_rejected") == 0
    node.delete_batch(successor)


def test_a_withdrawn_address_keeps_its_open_calls(node: Node, client: Machine) -> None:
    address = alias_of_servers()
    node.apply_and_wait(stored("leaving", "chat", address, CHAT))

    with client.connect(address, CHAT) as stream:
        assert stream.recv(100) == GREETING

        node.ctl("delete", "dataplane", "leaving", "--wait")

        # The server is still strict, so it does not greet a client that has no mTLS.
        with client.connect(address, CHAT) as plain, contextlib.suppress(ConnectionResetError):
            plain.sendall(b"plain text")
            assert plain.recv(100) != GREETING
        assert (address, CHAT) in client.listeners()
        assert_open(stream)

    name = f"by_address:{address}:{CHAT}"
    wait_until(lambda: (address, CHAT) not in client.listeners(), "the idle listener is removed")
    wait_until(lambda: name not in client.clusters(), "its cluster is removed")


def test_no_call_fails_in_a_reload(eager: Machine) -> None:
    cold = [next(cold_ports) for _ in range(6)]
    with ThreadPoolExecutor(1) as pool:
        reload = pool.submit(eager.reload)
        for turn in itertools.count():
            assert "200 web answers" in get(eager, cold[min(turn // 20, len(cold) - 1)])
            if reload.done():
                break
        reload.result()

    assert "200 web answers" in get(eager, next(cold_ports))


def test_the_server_sees_the_address_from_which_the_call_came(node: Node) -> None:
    server = GuardedMachine(node, "server")
    server.dataplane["networking"]["inbound"] = [inbound("db", 5432, "tcp")]
    with server.network():
        listener = socket.create_server(("", 5432))

    def serve() -> None:
        while True:
            stream, (address, _) = listener.accept()
            with stream:
                stream.sendall(address.encode())

    threading.Thread(target=serve, daemon=True).start()
    server.start()
    caller = GuardedMachine(node, "caller")
    with caller.network():
        ip("address add 10.77.0.201/24 dev eth0")
    caller.start()

    def seen_as(source: str) -> str:
        with caller.network():
            stream = socket.create_connection((server.address, 5432), 5, (source, 0))
        with stream:
            return stream.recv(100).decode()

    assert wait_until(lambda: seen_as(caller.address), "the call works") == caller.address
    assert seen_as("10.77.0.201") == "10.77.0.201"
    assert counter(caller, "cluster.by_address_db_5432.ssl.handshake") >= 2
    caller.stop()
    server.stop()


def test_first_calls_work_after_a_restart_in_an_outage(node: Node, client: Machine) -> None:
    node.stop()
    try:
        client.restart()

        assert "200 web answers" in get(client, next(cold_ports))
    finally:
        node.start()
