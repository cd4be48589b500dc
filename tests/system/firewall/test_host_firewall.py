"""The host's own filters decide each call as they do without the mesh."""

import pytest

from tests.system.harness import wait_until_equal

from .host import PORT, V4, Addresses, Host
from .network import DROPPED, REFUSED

pytestmark = pytest.mark.sandbox

# Each admits only `{peer}` to the port, and lets this machine call only `{peer}`. A firewall is a
# command, its input, and what becomes of the other calls.
STATELESS = """table inet host {{
    chain input {{ type filter hook input priority 0; policy drop
        meta l4proto ipv6-icmp accept
        {nft} saddr {loopback} {nft} daddr {loopback} accept
        iif eth0 {nft} saddr {peer} {nft} daddr {host} tcp dport {port} accept
        {nft} saddr {peer} th sport {{ {port}, 53 }} accept
    }}
    chain output {{ type filter hook output priority 0; policy drop
        meta l4proto ipv6-icmp accept
        {nft} saddr {loopback} accept
        oif eth0 {nft} saddr {host} {nft} daddr {peer} tcp sport {port} accept
        oif eth0 {nft} daddr {peer} th dport {{ {port}, 53 }} accept
    }}
}}"""
# This one does not accept the loopback interface first.
REJECTING = """table inet host {{
    chain input {{ type filter hook input priority 0
        tcp dport {port} {nft} saddr != {peer} reject
        tcp dport {port} iif != eth0 reject
    }}
    chain output {{ type filter hook output priority 0
        tcp dport {port} {nft} daddr != {peer} reject
    }}
}}"""
LIKE_UFW = """*filter
:INPUT DROP
:OUTPUT DROP
-A INPUT -i lo -j ACCEPT
-A INPUT -p ipv6-icmp -j ACCEPT
-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A INPUT -m conntrack --ctstate INVALID -j DROP
-A INPUT -m addrtype ! --dst-type LOCAL -j DROP
-A INPUT -i eth0 -s {peer} -p tcp --dport {port} -j ACCEPT
-A INPUT -p tcp -j REJECT --reject-with tcp-reset
-A OUTPUT -o lo -j ACCEPT
-A OUTPUT -p ipv6-icmp -j ACCEPT
-A OUTPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A OUTPUT -d {peer} -p tcp --dport {port} -j ACCEPT
-A OUTPUT -d {peer} -p udp --dport 53 -j ACCEPT
-A OUTPUT -p tcp -j REJECT --reject-with tcp-reset
COMMIT
"""
LIKE_FIREWALLD = """table inet firewalld {{
    set admitted {{ typeof {nft} saddr; elements = {{ {peer} }}; }}
    chain filter_IN_public {{
        meta l4proto {{ icmp, ipv6-icmp }} accept
        {nft} saddr @admitted tcp dport {port} accept
        reject with icmpx admin-prohibited
    }}
    chain filter_PREROUTING {{ type filter hook prerouting priority filter + 10
        icmpv6 type {{ nd-router-advert, nd-neighbor-solicit }} accept
        meta nfproto ipv6 fib saddr . mark . iif oif missing drop
    }}
    chain filter_INPUT {{ type filter hook input priority filter + 10
        ct state {{ established, related }} accept
        ct status dnat accept
        iifname "lo" accept
        ct state invalid drop
        iifname "eth0" goto filter_IN_public
        reject with icmpx admin-prohibited
    }}
    chain filter_OUTPUT {{ type filter hook output priority filter + 10
        ct state {{ established, related }} accept
        oifname "lo" accept
        tcp dport {port} {nft} daddr != {peer} reject with icmpx admin-prohibited
    }}
}}"""
FIREWALLS = {
    "stateless": ("nft -f -", STATELESS, DROPPED),
    "rejecting": ("nft -f -", REJECTING, REFUSED),
    "firewalld": ("nft -f -", LIKE_FIREWALLD, REFUSED),
    "iptables": ("{iptables}-nft-restore", LIKE_UFW, REFUSED),
    "legacy": ("{iptables}-legacy-restore", LIKE_UFW, REFUSED),
}


def fill(template: str, at: Addresses) -> str:
    return template.format(port=PORT, **vars(at))


@pytest.mark.short
@pytest.mark.parametrize("name", FIREWALLS)
def test_a_firewall_decides_as_before(host: Host, at: Addresses, name: str) -> None:
    command, rules, denial = FIREWALLS[name]
    host.serve(PORT)
    host.neighbour.serve(PORT)
    host.run(fill(command, at), stdin=fill(rules, at))

    def outcomes() -> list[str]:
        may_hang = denial == DROPPED
        return [
            host.neighbour.outcome((at.host, PORT), source=at.peer),
            host.neighbour.outcome((at.host, PORT), source=at.stranger, may_hang=may_hang),
            host.outcome((at.peer, PORT)),
            host.outcome((at.stranger, PORT), may_hang=may_hang),
        ]

    expected = [at.peer, denial, at.host, denial]
    assert outcomes() == expected

    host.join((at.peer, PORT), (at.stranger, PORT))

    assert outcomes() == expected
    assert host.intercepted == [(at.host, PORT), (at.peer, PORT)]
    assert host.ask_dns(at.peer) == b"sidecar"


def test_a_limit_counts_each_connection_of_a_client_once(host: Host, at: Addresses) -> None:
    host.serve(PORT)
    limit = f"--syn --dport {PORT} -m connlimit --connlimit-above 3"
    host.run(f"{at.iptables} -A INPUT -p tcp {limit} -j REJECT --reject-with tcp-reset")
    host.join()

    calls = [host.neighbour.call((at.host, PORT)) for _ in range(3)]

    assert host.neighbour.outcome((at.host, PORT)) == REFUSED
    assert host.neighbour.outcome((at.host, PORT), source=at.stranger) == at.stranger
    assert all(call.works() for call in calls)


def test_a_user_who_may_not_call_an_address_cannot_use_the_sidecar_for_it(host: Host) -> None:
    host.neighbour.serve(PORT)
    host.run(f"iptables -A OUTPUT -d {V4.peer} -m owner --uid-owner 1000 -j REJECT")
    host.join((V4.peer, PORT))

    assert host.outcome((V4.peer, PORT), user=1000) == REFUSED
    assert host.outcome((V4.peer, PORT), user=1001) == V4.host


def test_later_changes_of_firewalld_apply(host: Host) -> None:
    host.serve(PORT)
    host.join()

    def expect(outcome: str) -> None:
        server = (V4.host, PORT)
        wait_until_equal(lambda: host.neighbour.outcome(server, V4.stranger), outcome, "the call")

    host.nft(fill(LIKE_FIREWALLD, V4))
    expect(REFUSED)
    host.nft(f"add element inet firewalld admitted {{ {V4.stranger} }}")
    expect(V4.stranger)
    host.nft(f"delete element inet firewalld admitted {{ {V4.stranger} }}")
    expect(REFUSED)
    host.nft("delete table inet firewalld")
    expect(V4.stranger)
