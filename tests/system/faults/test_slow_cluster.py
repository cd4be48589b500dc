"""A cluster whose nodes reach each other through relays."""

import time
from pathlib import Path

import pytest

from tests.system.harness import Cluster, Node

from .clusters import make_leader, new_member, start_cluster
from .disks import write_entries
from .matrix import row
from .monitoring import Monitor
from .relay import Relay

pytestmark = pytest.mark.sandbox(renew_after_failure=True)


@pytest.fixture(scope="module")
def relays(folder: Path) -> dict[Node, Relay]:
    timing = {"heartbeat": "2s", "election_min": "8s", "election_max": "12s"}
    nodes = [new_member(folder, f"cp-{number}", **timing) for number in (1, 2, 3)]
    return {node: Relay(node.peer_port) for node in nodes}


@pytest.fixture(scope="module")
def cluster(relays: dict[Node, Relay], monitor: Monitor) -> Cluster[Node]:
    for node, relay in relays.items():
        node.set(RAFT_ADVERTISE=f"127.0.0.1:{relay.port}")
    return start_cluster(list(relays), monitor, interval="5s")


def test_slow_cluster_is_healthy(cluster, relays, monitor):
    """Every answer between nodes is 0.6 s late, and the Raft timing allows for that."""
    for relay in relays.values():
        relay.delay = 0.6
    end = time.monotonic() + 45
    while time.monotonic() < end:
        for node in cluster.nodes:
            monitor.checked = [node]
            write_entries(node, 1)
            assert monitor.observe().raised == set(), node.name


@row(
    "link-broken member-unknown node-unknown IkadaClusterDegraded",
    fix="Open the peer port between the two nodes",
)
def test_member_accepts_no_new_connection(cluster, relays, monitor, fault):
    """The leader's heartbeats still reach it, so it is not down."""
    for relay in relays.values():
        relay.delay = 0
    monitor.checked = cluster.nodes[:1]
    make_leader(cluster, cluster.nodes[0])
    write_entries(cluster.nodes[0], 1)
    relays[cluster.nodes[2]].ignores_new = True
    fault.wait_until_reported()
    cluster.nodes[2].ctl_exiting(3, "cluster", "status", "--check")
    relays[cluster.nodes[2]].ignores_new = False
    fault.wait_until_cleared()
