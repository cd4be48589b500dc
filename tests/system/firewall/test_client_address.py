"""The sidecar reaches its application from the client's address."""

import os
import shutil
import socket
import time

import pytest

from tests.system.harness import PROGRAMS, wait_until

from .host import PORT, V4, Addresses, Host
from .network import REFUSED, accept_all

pytestmark = pytest.mark.sandbox

# It fails as `nft` does on a kernel without CONFIG_NF_CONNTRACK_TIMEOUT.
NFT_WITHOUT_TIMEOUTS = """#!/bin/sh
case "$*" in *"-f -") ;; *) exec {nft} "$@" ;; esac
script=$(cat)
case "$script" in *"ct timeout"*) echo "Error: No such file or directory" >&2; exit 1 ;; esac
printf '%s\\n' "$script" | {nft} "$@"
"""


@pytest.mark.short
def test_an_application_on_any_address_sees_the_client(host: Host, at: Addresses) -> None:
    host.serve(PORT, at.second)
    host.serve(8080, at.loopback)
    host.upstreams[at.host, PORT] = (at.loopback, 8080)
    host.join()
    host.intercept(loopback_ports=[8080])

    assert host.neighbour.outcome((at.second, PORT), source=at.stranger) == at.stranger
    on_loopback = host.neighbour.call((at.host, PORT))
    assert on_loopback.seen_address == at.peer
    assert host.intercepted == [(at.second, PORT), (at.host, PORT)]

    host.release()
    assert on_loopback.works()


def test_a_closed_application_resets_the_sidecar(host: Host, at: Addresses) -> None:
    host.join()

    with pytest.raises(ConnectionResetError):
        host.neighbour.call((at.host, PORT))


def test_a_call_by_name_to_this_machine_passes_both_listeners(host: Host, at: Addresses) -> None:
    host.serve(PORT)
    host.upstreams[at.virtual_ip, 80] = (at.host, PORT)
    host.join()

    assert host.outcome((at.virtual_ip, 80)) == at.host
    assert host.intercepted == [(at.virtual_ip, 80), (at.host, PORT)]


@pytest.mark.short
def test_the_sidecar_may_take_the_port_of_any_connection(host: Host, at: Addresses) -> None:
    server = (at.host, PORT)
    host.serve(PORT)
    untracked = host.neighbour.call(server, source=(at.peer, 40000))
    host.start_guard()
    tracked = host.neighbour.call(server, source=(at.peer, 40001))
    host.start_sidecar()
    host.intercept()

    calls = []
    for own_port, sidecars_port in [(40002, 40002), (40003, 40004), (40004, 40000), (40005, 40001)]:
        host.source_port = sidecars_port
        calls.append(host.neighbour.call(server, source=(at.peer, own_port)))

    assert [call.seen_address for call in calls] == [at.peer] * 4
    assert all(call.works() for call in [*calls, untracked, tracked])


def test_a_half_closed_call_outlasts_a_repeated_fin(host: Host) -> None:
    """Connection tracking takes a repeated FIN for that of the other side."""
    host.nft("""table inet lossy { chain input { type filter hook input priority 0;
        iif lo tcp flags & fin == fin numgen inc mod 1000 == 0 drop; }; }""")

    def answer_late(stream: socket.socket) -> None:
        with stream:
            assert stream.recv(1) == b""
            time.sleep(3)
            stream.sendall(b"late")

    accept_all(host.listen((V4.host, PORT)), answer_late)
    host.join()

    with host.neighbour.new_socket(V4.host) as client:
        client.settimeout(30)
        client.connect((V4.host, PORT))
        client.shutdown(socket.SHUT_WR)

        assert client.recv(10) == b"late"


def test_direct_calls_do_not_meet_the_sidecars_closed_connections(host: Host) -> None:
    """The client's later calls come from the ports that the sidecar has used."""
    host.nft("""table inet host { chain input {
        type filter hook input priority 0; ct state established accept; }; }""")

    def greet(stream: socket.socket) -> None:
        with stream:
            stream.sendall("{} {}".format(*stream.getpeername()).encode())

    def call(source_port: int = 0) -> int:
        # A dropped SYN is repeated after a second.
        made = host.neighbour.call((V4.host, PORT), (V4.peer, source_port), wait=0.9)
        with made.stream:
            assert made.stream.recv(1) == b""
        return made.seen_port

    accept_all(host.listen((V4.host, PORT)), greet)
    host.join()
    for port in range(20000, 21000):
        host.source_port = port
        call()
    # The rules are installed again at the release, so this one ends with the usual timeouts.
    host.source_port = 21000
    draining = host.neighbour.call((V4.host, PORT))
    host.release()
    draining.stream.close()

    # The kernel changes their source ports while it tracks the closed connections.
    for port in range(20000, 20500):
        call(port)

    host.guard.stop()
    host.run(f"{PROGRAMS}/ikada-dp uninstall transparent-proxy")

    assert [call(port) for port in range(20500, 21001)] == list(range(20500, 21001))


def test_a_kernel_without_timeout_policies_gets_the_other_rules(host: Host) -> None:
    nft = host.guard.home / "nft"
    nft.write_text(NFT_WITHOUT_TIMEOUTS.format(nft=shutil.which("nft")))
    nft.chmod(0o755)
    host.guard.env["PATH"] = f"{nft.parent}:{os.environ['PATH']}"
    host.serve(PORT)

    host.join()

    assert host.neighbour.outcome((V4.host, PORT)) == V4.peer
    assert host.intercepted == [(V4.host, PORT)]
    assert "ct timeout" not in host.run("nft list ruleset")


def test_marks_routing_rules_and_masquerading_of_others_change_nothing(
    host: Host, at: Addresses
) -> None:
    """As with a VPN, all packets get a mark, and only that mark has a route."""
    host.serve(PORT)
    host.join()
    version = "-4" if at is V4 else "-6"
    host.run(
        f"ip {version} route add default dev eth0 table 52",
        f"ip {version} rule add fwmark 0x80000/0xff0000 lookup 52",
    )
    host.nft(f"""table inet vpn {{
        chain mark_all {{ type route hook output priority mangle
            meta mark set 0x80051 ct mark set 7
        }}
        chain source {{ type nat hook postrouting priority srcnat
            {at.nft} saddr {{ {at.peer}, {at.loopback} }} masquerade
        }}
        chain check {{ type filter hook postrouting priority 200
            meta l4proto tcp meta mark != 0x80051 drop
            meta l4proto tcp ct mark != 7 drop
        }}
    }}""")

    assert host.neighbour.outcome((at.host, PORT)) == at.peer


def test_another_transparent_proxy_is_left_alone(host: Host) -> None:
    host.serve(8080)
    host.join()

    with host.new_socket(V4.host) as stream:
        stream.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
        stream.bind((V4.peer, 0))
        stream.setblocking(False)
        stream.connect_ex((V4.host, 8080))
        tracked = host.run("grep dport=8080 /proc/net/nf_conntrack")

    assert "zone-orig" not in tracked


def test_the_route_of_an_application_on_loopback_is_restored(host: Host) -> None:
    host.serve(PORT, V4.loopback)
    host.upstreams[V4.host, PORT] = (V4.loopback, PORT)
    host.join()
    host.intercept(loopback_ports=[PORT])
    assert "proto kernel" in host.run("ip -details rule list table 15006")

    # wg-quick puts this rule before all others.
    host.ip("route add default dev eth0 table 51820", "rule add not fwmark 51820 table 51820")
    wait_until(lambda: "15006" in host.run("ip rule").splitlines()[1], "our rule comes first")

    assert host.neighbour.outcome((V4.host, PORT)) == V4.peer
    assert host.run("ip rule").count("15006") == 1


@pytest.mark.short
@pytest.mark.parametrize("bridge_netfilter", [0, 1])
def test_a_published_port_sees_the_client(host: Host, at: Addresses, bridge_netfilter: int) -> None:
    _, sibling = host.add_containers(at)
    host.run(f"sysctl -q net.bridge.bridge-nf-call-{at.iptables}={bridge_netfilter}")
    host.join()

    assert host.neighbour.outcome((at.host, 8080)) == at.peer
    assert host.intercepted == []

    assert host.neighbour.outcome((at.host, PORT)) == at.peer
    # Docker's own proxy also shows the gateway to a container on the same bridge.
    assert sibling.outcome((at.host, PORT)) == at.gateway
    assert host.intercepted == [(at.host, PORT)] * 2


def test_a_guest_calls_listed_addresses_as_this_machine(host: Host, at: Addresses) -> None:
    _, guest = host.add_containers(at)
    host.neighbour.serve(PORT)
    host.serve(5432)
    vnet = {"networks": f"docker0:{at.gateway}/{at.prefix}"}
    host.join((at.peer, PORT), (at.host, 5432), vnet=vnet)

    assert guest.outcome((at.stranger, PORT)) == at.host
    assert guest.outcome((at.stranger, 81)) == REFUSED
    assert guest.outcome((at.host, 5432)) == at.containers[1]
    assert host.intercepted == []

    assert guest.outcome((at.peer, PORT)) == at.host
    assert host.intercepted == [(at.peer, PORT)]
