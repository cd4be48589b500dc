"""Faults of a cluster of three nodes."""

import shutil
import time
from pathlib import Path

import pytest

from tests.system.harness import Cluster, Node, free_port, secret, wait_for_success

from .clocks import certificate, shifted
from .clusters import make_leader, member_id, new_member, start_cluster, start_together
from .disks import allow_slow_disk, delay_syncs, write_entries
from .matrix import row
from .monitoring import Monitor

pytestmark = pytest.mark.sandbox(renew_after_failure=True)
# What a node that is gone raises, sooner or later.
GONE = "member-down IkadaNodeDown IkadaMemberUnreachable IkadaClusterDegraded"
# Restarts and lost quorums cause elections.
ELECTIONS = "IkadaFrequentElections"
UNFIT = "member-unfit IkadaNodeUnfit IkadaClusterDegraded"
NO_QUORUM = "no-quorum state-unknown IkadaNoLeader IkadaNodeDown"


@pytest.fixture(scope="module")
def cluster(folder: Path, monitor: Monitor) -> Cluster[Node]:
    return start_cluster([new_member(folder, f"cp-{number}") for number in (1, 2, 3)], monitor)


@pytest.mark.short
@row(NO_QUORUM, fix="Start the missing nodes", may_raise=f"{GONE} {UNFIT} {ELECTIONS}")
def test_leader_loses_its_quorum(cluster, fault):
    make_leader(cluster, cluster.nodes[0])
    for node in cluster.nodes[1:]:
        node.kill()
    fault.wait_until_reported()
    start_together(*cluster.nodes[1:])
    fault.wait_until_cleared()


@row(NO_QUORUM, fix="Start the missing nodes", may_raise=f"{GONE} {UNFIT} {ELECTIONS}")
def test_follower_is_left_alone(cluster, fault):
    make_leader(cluster, cluster.nodes[1])
    for node in cluster.nodes[1:]:
        node.kill()
    fault.wait_until_reported()
    start_together(*cluster.nodes[1:])
    fault.wait_until_cleared()


@row(GONE, fix="Start ikada-cp on it", may_raise=ELECTIONS)
def test_leader_is_killed(cluster, fault):
    """The next leader has never had an answer from this member."""
    make_leader(cluster, cluster.nodes[2])
    cluster.nodes[2].kill()
    fault.wait_until_reported()
    cluster.nodes[2].start()
    fault.wait_until_cleared()


@row("ca-expiring IkadaCredentialExpiring", fix="Delete the secret", may_raise=ELECTIONS)
def test_envoy_admin_ca_expires(cluster, folder, fault):
    """The leader is not the node that has created the first CA."""
    make_leader(cluster, cluster.nodes[1])
    node = cluster.nodes[0]
    expiring = certificate(folder, "admin-ca", days_left=20, is_ca=True)
    stored = secret("envoy-admin-ca", expiring.text(), mesh=None)
    node.apply(stored)
    fault.wait_until_reported()
    node.delete(stored)
    wait_for_success(lambda: node.get("/global-secrets/envoy-admin-ca"), "there is a new CA")
    fault.wait_until_cleared()


@row(ELECTIONS, fix="tune replication", may_raise="IkadaClusterDegraded")
def test_leadership_keeps_moving(cluster, fault):
    """It ends when the transfers do, as after a rolling restart."""
    for node in cluster.nodes * 2:
        make_leader(cluster, node)
        time.sleep(3)
    fault.wait_until_reported()
    fault.wait_until_cleared()


@row(
    "member-behind IkadaMemberLagging",
    fix="check its disk",
    may_raise=f"{UNFIT} store-alarm IkadaStoreAlarm IkadaMemberUnreachable IkadaNoLeader "
    "IkadaWritesStopped",
)
def test_follower_falls_behind(cluster, fault):
    slow = cluster.nodes[2]
    allow_slow_disk(slow)
    slow.restart()
    make_leader(cluster, cluster.nodes[0])
    delay_syncs(slow, 3_600_000)
    write_entries(cluster.nodes[0], 1100, writers=16)
    fault.wait_until_reported()
    delay_syncs(slow, 0)
    fault.wait_until_cleared()
    del slow.env["LD_PRELOAD"]


@row("settings-differ IkadaSettingsDiffer", fix="Give the setting the same value on all nodes")
def test_settings_differ(cluster, fault):
    cluster.nodes[2].restart(DNS_SERVER_DOMAIN="other")
    fault.wait_until_reported()
    cluster.nodes[2].restart(DNS_SERVER_DOMAIN="")
    fault.wait_until_cleared()


@row("clock-offset", fix="Synchronise both clocks", may_raise=UNFIT)
def test_clock_of_a_node_is_wrong(cluster, fault):
    node = cluster.nodes[2]
    usual = dict(cluster.nodes[2].env)
    node.env |= shifted("+20")
    node.restart()
    fault.wait_until_reported()
    node.env = usual
    node.restart()
    fault.wait_until_cleared()


@row(
    "certificate-issuers-differ",
    fix="Give general.tlsCertFile and general.tlsKeyFile on each node",
    may_raise="settings-differ IkadaSettingsDiffer",
)
def test_one_node_has_its_own_certificate(cluster, folder, fault):
    pair = certificate(folder, "server")
    cluster.nodes[2].restart(GENERAL_TLS_CERT_FILE=pair.cert, GENERAL_TLS_KEY_FILE=pair.key)
    fault.wait_until_reported()
    for node in cluster.nodes[:2]:
        node.restart(GENERAL_TLS_CERT_FILE=pair.cert, GENERAL_TLS_KEY_FILE=pair.key)
    fault.wait_until_cleared()
    for node in cluster.nodes:
        node.restart(GENERAL_TLS_CERT_FILE="", GENERAL_TLS_KEY_FILE="")


@row("even-voters", fix="remove one")
def test_fourth_node_votes(cluster, folder, fault):
    fourth = new_member(folder, "cp-4")
    cluster.join(cluster.nodes[0], fourth)
    wait_for_success(
        lambda: cluster.nodes[0].ctl("cluster", "promote", member_id(cluster, fourth), "--force"),
        "it is promoted",
    )
    fault.wait_until_reported()
    fault.run_printed_fix(cluster.nodes[0])
    fourth.kill()
    fault.wait_until_cleared()


@row(
    "other-cluster IkadaOtherCluster",
    fix="Stop that node and move its data directory away",
    may_raise=f"{ELECTIONS} {UNFIT} IkadaMemberUnreachable",
)
def test_abandoned_nodes_come_back(cluster, fault):
    """The recovered node has another address. Old nodes that reach it stop by themselves."""
    survivor = cluster.nodes[0]
    lost = cluster.nodes[1:]
    for node in cluster.nodes:
        node.kill()
    survivor.ctl("cluster", "recover", "--data-dir", survivor.data, "--yes")
    survivor.peer_port = free_port()
    survivor.restart(RAFT_LISTEN=f"127.0.0.1:{survivor.peer_port}")
    for node in lost:
        node.launch()
    fault.wait_until_reported()
    for node in lost:
        node.kill()
        shutil.rmtree(node.data)
    cluster.join(survivor, *lost)
    cluster.wait_for_voters(3)
    fault.wait_until_cleared()
