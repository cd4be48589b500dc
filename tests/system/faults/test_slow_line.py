"""A cluster whose lines become too slow for its Raft timing."""

import pytest

from tests.system.harness import Node, wait_for_success

from .clusters import make_leader, start_cluster
from .matrix import row
from .relay import Relay

pytestmark = pytest.mark.sandbox(renew_after_failure=True)


@row(
    "link-broken IkadaClusterDegraded",
    fix="If the line is slow",
    may_raise="member-behind member-unfit IkadaNodeUnfit IkadaMemberUnreachable "
    "IkadaFrequentElections",
)
def test_line_to_a_follower_is_slower_than_the_heartbeat(folder, monitor, fault):
    """The nodes have the profile `lan`, because `tune` does not override a custom one."""
    nodes = [Node(folder, f"cp-{number}") for number in (1, 2, 3)]
    for node in nodes:
        node.use_memory_disk()
    relay = Relay(nodes[2].peer_port)
    nodes[2].set(RAFT_ADVERTISE=f"127.0.0.1:{relay.port}")
    cluster = start_cluster(nodes, monitor)
    make_leader(cluster, nodes[0])

    relay.delay = 0.12
    fault.wait_until_reported()

    wait_for_success(lambda: fault.run_printed_fix(nodes[0]), "the settings are applied")
    for node in reversed(nodes):
        node.restart()
    fault.wait_until_cleared()
