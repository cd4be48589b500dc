"""Calls by address get mTLS at the proven addresses of a machine, and at no others.

The mesh is strict, so a call that reaches an enrolled port has had mTLS.
"""

import base64
import json
import socket
import threading
import zlib
from pathlib import Path

import pytest

from tests.system.harness import (
    HUB,
    Failure,
    Machine,
    Node,
    apps,
    inbound,
    ip,
    paused,
    run,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.hub import LOAD_ON_FIRST_USE, start_mtls_node

pytestmark = [pytest.mark.sandbox]

PORT = 5432
PREFIX = "address.ikada.io/"


@pytest.fixture(scope="module")
def node(hub: None, folder: Path) -> Node:
    return start_mtls_node(folder, "Exclusive")


@pytest.fixture(scope="module")
def client(node: Node) -> Machine:
    machine = Machine(node, "client")
    machine.load_services(LOAD_ON_FIRST_USE)
    machine.start()
    return machine


def database(node: Node, name: str) -> Machine:
    """Its application answers with its machine's name and the address that was called."""
    machine = Machine(node, name)
    machine.dataplane["networking"]["inbound"] = [inbound("db", PORT, "tcp")]
    with machine.network():
        listener = socket.create_server(("", PORT), family=socket.AF_INET6, dualstack_ipv6=True)

    def serve() -> None:
        while True:
            with listener.accept()[0] as stream:
                called = stream.getsockname()[0].removeprefix("::ffff:")
                stream.sendall(f"{name} at {called}".encode())

    threading.Thread(target=serve, daemon=True).start()
    return machine


def answer(client: Machine, address: str, port: int = PORT) -> str:
    try:
        with client.connect(address, port) as stream:
            return stream.recv(100).decode()
    except OSError as error:
        raise Failure(f"the call to {address} fails: {error!r}") from error


def wait_for_answer(client: Machine, address: str, server: Machine) -> None:
    wait_until_equal(
        lambda: answer(client, address), f"{server.name} at {address}", f"the answer of {address}"
    )


def wait_for_record(server: Machine, expected: dict[str, str]) -> None:
    def record() -> dict[str, str]:
        labels = server.node.get(f"/meshes/default/dataplanes/{server.name}")["labels"]
        return {
            name.removeprefix(PREFIX).replace("-", ":"): value
            for name, value in labels.items()
            if name.startswith(PREFIX)
        }

    wait_until_equal(record, expected, f"the addresses of {server.name}")


def translate_source(machine: Machine, rule: str) -> None:
    with machine.network():
        run("nft", "add table ip host")
        run("nft", "add chain ip host out { type nat hook postrouting priority srcnat; }")
        run("nft", f"add rule ip host out {rule}")


def test_a_second_address_is_proven_and_a_masqueraded_or_shared_one_is_not(
    node: Node, client: Machine
) -> None:
    server = database(node, "second")
    translate_source(server, "ip saddr 172.17.0.0/16 oifname eth0 masquerade")
    with server.network():
        ip(
            "address add 10.77.0.100/24 dev eth0",
            "link add docker0 up type bridge",
            "address add 172.17.0.1/16 dev docker0",
            # The node's replies would reach it, but other machines may have it too.
            "address add 10.77.0.102/32 dev lo",
        )

    server.start()

    # The node has no IPv6 address that the machine knows.
    unproven = dict.fromkeys(["172.17.0.1", "10.77.0.102", server.ipv6_address], "unproven")
    record = {server.address: "proven", "10.77.0.100": "proven"} | unproven
    wait_for_record(server, record)
    wait_for_answer(client, server.address, server)
    wait_for_answer(client, "10.77.0.100", server)
    assert "by_address:10.77.0.100:5432" in client.clusters()

    server.restart()

    wait_for_record(server, record)
    wait_for_answer(client, "10.77.0.100", server)
    server.stop()


def test_calls_follow_a_floating_address(node: Node, client: Machine) -> None:
    floating = "10.77.0.101"
    first = database(node, "first")
    standby = database(node, "standby")
    # The client must accept another identity at the same address.
    standby.dataplane["networking"]["inbound"] = [inbound("standby", PORT, "tcp")]
    first.start()
    standby.start()

    def move(old: Machine, new: Machine) -> None:
        with old.network():
            ip(f"address del {floating}/24 dev eth0")
        with new.network():
            ip(f"address add {floating}/24 dev eth0")
        # This is the effect of keepalived's gratuitous ARP.
        ip(f"neighbour flush to {floating}")
        for machine in (client, old):
            with machine.network():
                ip(f"neighbour flush to {floating}")

    with first.network():
        ip(f"address add {floating}/24 dev eth0")
    wait_for_answer(client, floating, first)

    move(first, standby)
    wait_for_answer(client, floating, standby)
    wait_for_answer(first, floating, standby)

    def calls_by_address() -> str:
        return first.admin("/stats?filter=^listener.by_address.*downstream_cx_total$")

    # The claim of a machine that hangs stays in the record.
    with paused(standby.pid):
        # Until it learns of its new address, `first` must not take a call to it for its own.
        with paused(first.pid):
            before = calls_by_address()
            move(standby, first)

            assert answer(client, floating) == ""
            assert calls_by_address() == before != ""
        wait_for_answer(client, floating, first)
    first.stop()
    standby.stop()


def test_a_token_cannot_break_the_calls_to_a_stranger(node: Node, client: Machine) -> None:
    port = apps.serve("outside", apps.greet_and_echo)
    impostor = Machine(node, "impostor")
    impostor.dataplane["networking"] |= {"address": HUB, "inbound": [inbound("db", port, "tcp")]}
    impostor.dataplane["labels"] = {PREFIX + HUB: "proven", "ikada.io/instances": "by-address"}
    # Envoy binds its admin port to the Dataplane's address.
    with impostor.network():
        Path("/proc/sys/net/ipv4/ip_nonlocal_bind").write_text("1")

    impostor.start()

    own = {impostor.address: "proven", impostor.ipv6_address: "unproven"}
    wait_for_record(impostor, own | {HUB: "unproven"})

    def knows_impostor() -> bool:
        client.connect(impostor.address, port).close()
        return f"by_address:{impostor.address}:{port}" in client.clusters()

    wait_until(knows_impostor, "the client has the impostor's listed addresses")
    assert answer(client, HUB, port) == apps.GREETING.decode()
    impostor.stop()


def test_an_operator_names_the_addresses_of_a_machine_behind_nat(
    node: Node, client: Machine
) -> None:
    server = database(node, "hidden")
    server.dataplane["labels"] = {"app": "db", "kuma.io/workload": "db"}
    translate_source(server, f"tcp dport {node.dp_port} snat to 198.51.100.1")
    ip(f"route add 198.51.100.1 via {server.address}")

    server.start()

    unproven = server.work_dir / "unproven-addresses.json"
    wait_until_equal(
        lambda: unproven.exists() and json.loads(unproven.read_text()),
        [server.address],
        "what the sidecar tells `join`",
    )
    wait_for_record(server, {server.address: "unproven", server.ipv6_address: "unproven"})

    networks = "--machine-address=10.77.0.0/24,fd77::/64"
    invitation = node.ctl("enroll", "db", f"--port={PORT}", networks).split()[-1]
    packed = base64.urlsafe_b64decode(invitation.removeprefix("ikada1-") + "===")
    server.token.write_text(json.loads(zlib.decompress(packed))["proxy"]["token"])
    server.restart()

    wait_for_record(server, {server.address: "proven", server.ipv6_address: "proven"})
    wait_for_answer(client, server.address, server)
    wait_for_answer(client, server.ipv6_address, server)
    server.stop()
