"""A retired filter chain does not change which destinations a MeshPassthrough allows."""

import contextlib
import ssl

import pytest

from tests.system.harness import HUB, Json, Machine, Node, apps, resource
from tests.system.harness.programs import ip

from .streams import is_open, statistic, tcp_stream, wait_for_drains

pytestmark = pytest.mark.sandbox

IN_RANGE = "10.77.0.100"
OUTSIDE = "10.77.0.200"


def passthrough(*matches: Json) -> Json:
    conf = {"passthroughMode": "Matched", "appendMatch": matches}
    return resource("MeshPassthrough", "allowed", {"default": conf})


def idle_timeout(timeout: str) -> Json:
    patch = {
        "operation": "Patch",
        "match": {"name": "envoy.filters.network.tcp_proxy"},
        "jsonPatches": [{"op": "add", "path": "/idleTimeout", "value": timeout}],
    }
    conf = {"appendModifications": [{"networkFilter": patch}]}
    return resource("MeshProxyPatch", "idle", {"default": conf})


def chosen_chain(machine: Machine, address: str, port: int, name: str) -> set[str]:
    """Begins a TLS handshake, and returns the statistics of the chain that has taken it."""
    counters = "/stats?filter=^tcp.*downstream_cx_total$"
    before = set(machine.admin(counters).splitlines())
    with machine.connect(address, port) as stream, contextlib.suppress(OSError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_socket(stream, server_hostname=name)
    return {line.split(": ")[0] for line in set(machine.admin(counters).splitlines()) - before}


def test_the_same_chains_are_chosen_and_only_a_removed_match_closes(
    machine: Machine, node: Node
) -> None:
    ip(*(f"address add {address}/24 dev hub" for address in (IN_RANGE, OUTSIDE)))
    tcp, tls, closed = (apps.serve("outside", apps.greet_and_echo) for _ in range(3))
    matches: list[Json] = [
        {"type": "CIDR", "value": "10.77.0.0/25", "port": tcp, "protocol": "tcp"},
        {"type": "IP", "value": HUB, "port": tcp, "protocol": "tcp"},
        {"type": "IP", "value": HUB, "port": tls, "protocol": "tls"},
        {"type": "Domain", "value": "*.a.test", "port": tls, "protocol": "tls"},
        {"type": "Domain", "value": "www.a.test", "port": tls, "protocol": "tls"},
    ]
    calls = [(address, tcp, "b.test") for address in (HUB, IN_RANGE, OUTSIDE)]
    calls += [(OUTSIDE, tls, name) for name in ("www.a.test", "x.y.a.test", "a.test")]
    calls += [(HUB, tls, "www.a.test"), (HUB, closed, "www.a.test")]
    node.apply_and_wait(passthrough(*matches))
    wait_for_drains(machine)
    expected = [chosen_chain(machine, *call) for call in calls]
    assert len(set().union(*expected)) == len(matches)
    to_hub = tcp_stream(machine.connect(HUB, tcp))
    to_range = tcp_stream(machine.connect(IN_RANGE, tcp))

    node.apply_and_wait(idle_timeout("7000s"))
    wait_for_drains(machine)
    assert "IPMatcher" in machine.admin("/config_dump?resource=dynamic_listeners")
    assert [chosen_chain(machine, *call) for call in calls] == expected
    assert is_open(to_range)

    node.apply_and_wait(passthrough(*matches[1:]), idle_timeout("7001s"))
    wait_for_drains(machine)
    assert is_open(to_hub)
    assert not is_open(to_range)
    assert statistic(machine, "lds.update_rejected") == 0
