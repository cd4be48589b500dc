"""Which connections enter the sidecar, and that the others do not notice it."""

import pytest

from tests.system.harness import PROGRAMS, wait_until
from tests.system.harness.hub import PROXY_USER

from .host import INBOUND, OUTBOUND, PORT, V4, V6, Addresses, Host
from .network import DROPPED, REFUSED, Call

pytestmark = pytest.mark.sandbox


@pytest.mark.short
def test_the_outside_keeps_its_source_and_its_refusals(host: Host, at: Addresses) -> None:
    host.neighbour.serve(2049, at.peer)
    host.join((at.peer, PORT))

    # An NFS server trusts only a privileged source port.
    call = host.call((at.peer, 2049), source=(at.second, 700))
    assert (call.seen_address, call.seen_port) == (at.second, 700)
    # A client tries a name's next address only if `connect` itself fails.
    assert host.outcome((at.stranger, 2049)) == REFUSED
    assert host.intercepted == []


@pytest.mark.short
def test_only_enrolled_ports_and_listed_addresses_enter(host: Host, at: Addresses) -> None:
    for machine in (host, host.neighbour):
        machine.serve(PORT)
        machine.serve(22)
    host.upstreams[at.virtual_ip, 80] = (at.peer, PORT)
    host.join((at.peer, PORT), (at.host, PORT))

    assert host.neighbour.outcome((at.host, 22)) == at.peer
    assert host.outcome((at.peer, 22)) == at.host
    assert host.outcome((at.stranger, PORT)) == at.host
    assert host.outcome((at.host, PORT)) == at.host
    assert host.outcome((at.loopback, PORT)) == at.loopback
    assert host.intercepted == []

    assert host.neighbour.outcome((at.host, PORT)) == at.peer
    assert host.outcome((at.peer, PORT), source=at.second) == at.second
    assert host.outcome((at.virtual_ip, 80)) == at.host
    assert host.intercepted == [(at.host, PORT), (at.peer, PORT), (at.virtual_ip, 80)]


def test_a_policy_for_the_outside_takes_all_but_the_exclusions(host: Host, at: Addresses) -> None:
    host.serve(PORT)
    for port in (25, 80):
        host.neighbour.serve(port)
    outbound = {"excludePorts": 25, "excludePortsForIPs": at.stranger, "excludePortsForUIDs": 1000}
    host.join(outbound=outbound, inbound={"excludePortsForIPs": at.stranger})
    host.intercept([(at.peer, 25)], takes_outside=True)

    assert host.outcome((at.peer, 25)) == at.host
    assert host.outcome((at.stranger, 80)) == at.host
    assert host.outcome((at.peer, 80), user=1000) == at.host
    assert host.neighbour.outcome((at.host, PORT), source=at.stranger) == at.stranger
    assert host.outcome((at.peer, 80)) == at.host
    assert host.intercepted == [(at.peer, 80)]


@pytest.mark.short
def test_open_connections_outlast_every_change(host: Host, at: Addresses) -> None:
    """Nothing tracks connections before the guard starts."""
    host.serve(PORT)
    host.neighbour.serve(PORT)
    host.neighbour.answer_dns((at.peer, 53), b"company")
    calls: list[Call] = []

    def call_and_expect(intercepted: int, name_server: bytes) -> None:
        host.intercepted.clear()
        assert all(call.works() for call in calls)
        calls.extend([host.neighbour.call((at.host, PORT)), host.call((at.peer, PORT))])
        assert len(host.intercepted) == intercepted
        assert host.ask_dns(at.peer) == name_server

    call_and_expect(0, b"company")
    host.start_sidecar()
    host.start_guard()
    call_and_expect(0, b"company")
    host.intercept([(at.peer, PORT)])
    call_and_expect(2, b"sidecar")
    host.guard.kill()
    # systemd would end its `nft` process too, whose table the next guard cannot replace.
    wait_until(lambda: "ikada_held" not in host.run("nft list tables"), "the held table is gone")
    call_and_expect(2, b"sidecar")
    host.start_guard()
    host.nft("flush ruleset")
    call_and_expect(2, b"sidecar")
    host.intercept([])
    call_and_expect(1, b"sidecar")
    host.release()
    call_and_expect(0, b"company")


def test_fifty_thousand_destinations_are_listed(host: Host) -> None:
    many = [(f"10.0.{number >> 8}.{number & 255}", 80) for number in range(50_000)]
    host.neighbour.ip(f"address add {many[-1][0]} dev lo")
    host.neighbour.serve(80)
    host.join(*many)

    assert host.outcome(many[-1]) == V4.host
    assert host.intercepted == [many[-1]]


def test_the_sidecars_own_ports_cannot_be_called(host: Host, at: Addresses) -> None:
    host.join()

    for port in (INBOUND, OUTBOUND):
        assert host.neighbour.outcome((at.host, port)) == REFUSED
        assert host.outcome((at.loopback, port)) == REFUSED
    assert host.outcome((at.virtual_ip, 81), user=PROXY_USER) == REFUSED
    assert host.intercepted == []


def test_an_enrolled_port_without_tracking_is_closed(host: Host) -> None:
    host.serve(PORT)
    host.serve(22)
    host.join()
    host.run("iptables -t raw -A PREROUTING -p tcp -j CT --notrack")

    for port in (PORT, INBOUND):
        assert host.neighbour.outcome((V4.host, port), may_hang=True) == DROPPED
    assert host.neighbour.outcome((V4.host, 22)) == V4.peer


def test_uninstall_leaves_nothing(host: Host) -> None:
    host.nft("""table inet host { chain input {
        type filter hook input priority 0; ct status dnat accept; }; }""")
    listing = ("nft list ruleset", "ip rule", "ip -4 route list table all", "ip address list lo")
    before = host.run(*listing)
    host.join()
    host.intercept([(V6.peer, PORT)], loopback_ports=[PORT, 8080])

    host.guard.stop()
    host.run(f"{PROGRAMS}/ikada-dp uninstall transparent-proxy")

    assert host.run(*listing) == before
