"""Members of three that ail or are lost. A command of a fix is taken from the output of `check`."""

import shutil
from pathlib import Path

import pytest

from tests.system.harness import Cluster, Node, run, wait_until_equal

from .clocks import faketime
from .clusters import make_leader, new_member, start_cluster
from .disks import allow_slow_disk, delay_syncs, write_entries
from .matrix import row
from .monitoring import Monitor

pytestmark = pytest.mark.sandbox(renew_after_failure=True)
DEGRADED = "IkadaClusterDegraded"
# What a member raises, sooner or later, that takes no part in Raft.
ABSENT = (
    "member-behind IkadaMemberUnreachable IkadaNoLeader IkadaWritesStopped IkadaNodeUnfit "
    "IkadaNodeDown IkadaFrequentElections"
)


@pytest.fixture(scope="module")
def cluster(folder: Path, monitor: Monitor) -> Cluster[Node]:
    return start_cluster([new_member(folder, f"cp-{number}") for number in (1, 2, 3)], monitor)


def assert_no_node_says_healthy(cluster: Cluster[Node]) -> None:
    for node in cluster.nodes:
        node.ctl_exiting(3, "cluster", "status", "--check")
        assert node.findings(), node.name


@row(
    f"member-unfit store-alarm IkadaNodeUnfit IkadaStoreAlarm {DEGRADED}",
    fix="Repair its disk",
    may_raise=ABSENT,
)
def test_disk_of_the_leader_hangs(cluster, fault):
    hung = cluster.nodes[2]
    allow_slow_disk(hung)
    hung.restart()
    make_leader(cluster, hung)
    delay_syncs(hung, 3_600_000)
    write_entries(cluster.nodes[0], 1)

    fault.wait_until_reported()
    assert_no_node_says_healthy(cluster)
    assert cluster.status()["health"]["tolerates"] == 0

    delay_syncs(hung, 0)
    fault.wait_until_cleared()
    del hung.env["LD_PRELOAD"]


@row(f"port-closed {DEGRADED}", fix="Open that port again")
def test_port_for_proxies_is_closed(cluster, fault):
    rule = ["INPUT", "-p", "tcp", "--dport", str(cluster.nodes[1].dp_port), "-j", "DROP"]
    run("iptables", "-A", *rule)

    fault.wait_until_reported()
    assert_no_node_says_healthy(cluster)

    run("iptables", "-D", *rule)
    fault.wait_until_cleared()


@pytest.mark.parametrize("offset", ["-2h", "+2y"])
@row(
    f"member-down clock-offset {DEGRADED}",
    fix="Compare the clocks of all nodes",
    may_raise=f"{ABSENT} link-broken",
)
def test_clock_is_outside_the_validity_of_certificates(cluster, folder, monitor, fault, offset):
    node = cluster.nodes[2]
    usual = dict(node.env)
    clock = folder / "clock"
    clock.write_text("+0")
    node.env |= faketime() | {"FAKETIME_TIMESTAMP_FILE": str(clock), "FAKETIME_CACHE_DURATION": "1"}
    node.restart()
    make_leader(cluster, cluster.nodes[0])
    clock.write_text(offset)

    fault.wait_until_reported()
    assert_no_node_says_healthy(cluster)
    for finding in monitor.last_findings + node.findings():
        assert not finding["fix"].startswith("Start"), finding

    clock.write_text("+0")
    fault.wait_until_cleared()
    node.env = usual
    node.restart()


@row(
    "peer-certificate-expired",
    fix="Check its clock",
    may_raise=f"{ABSENT} {DEGRADED} clock-offset server-certificate-expiring member-unfit "
    "member-down member-unknown link-broken no-quorum state-unknown",
)
def test_clock_of_the_checked_node_jumps_by_years(cluster, folder, monitor, fault):
    """A node whose clock is outvoted keeps its certificate."""
    node = cluster.nodes[0]
    usual = dict(node.env)
    clock = folder / "clock"
    clock.write_text("+0")
    node.env |= faketime() | {"FAKETIME_TIMESTAMP_FILE": str(clock), "FAKETIME_CACHE_DURATION": "1"}
    node.restart()
    make_leader(cluster, cluster.nodes[1])
    clock.write_text("+2y")

    fault.wait_until_reported()

    clock.write_text("+0")
    fault.wait_until_cleared()
    node.env = usual
    node.restart()


@row(f"member-down {DEGRADED}", fix="join another node and run", may_raise=ABSENT)
def test_voter_is_gone_for_good(cluster, fault):
    first = cluster.nodes[0]
    lost = cluster.nodes[2]
    make_leader(cluster, first)
    lost.kill()
    shutil.rmtree(lost.data)
    fault.wait_until_reported()

    cluster.join(first, lost)
    wait_until_equal(
        lambda: ["has replaced it" in finding["fix"] for finding in first.findings()],
        [True],
        "only the removal is left to do",
    )
    fault.run_printed_fix(first)

    fault.wait_until_cleared()
    cluster.wait_for_voters(3)


@row(
    "no-quorum",
    fix="If they are lost for good",
    may_raise=f"{ABSENT} {DEGRADED} member-down state-unknown",
)
def test_quorum_is_gone_for_good(cluster, folder, fault):
    survivor, *lost = cluster.nodes
    write_entries(survivor, 1)
    make_leader(cluster, survivor)
    for node in lost:
        node.kill()
        shutil.rmtree(node.data)
    fault.wait_until_reported()

    save, explain = fault.printed_commands()
    backup = folder / "last.backup"
    survivor.ctl(*(backup if word == "FILE" else word for word in save))
    survivor.ctl("cluster", "snapshot", "verify", backup)
    assert "--yes" in survivor.ctl(*explain)
    survivor.stop()
    survivor.ctl(*explain[:-1], "--data-dir", survivor.data, "--yes")
    survivor.start()
    cluster.join(survivor, *lost)

    fault.wait_until_cleared()
    cluster.wait_for_voters(3)
    assert lost[0].get("/global-secrets/written-0")
