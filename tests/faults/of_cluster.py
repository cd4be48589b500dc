"""Faults of a cluster of three nodes."""

import json
import shutil
import time
from pathlib import Path

from bed import PORTS, Bed, Failure, Json, Node, shifted, until
from line import Line
from matrix import Steps, row

# What a node that is gone raises, sooner or later.
GONE = "member-down IkadaNodeDown IkadaMemberUnreachable"
# Restarts and lost quorums cause elections.
ELECTIONS = "IkadaFrequentElections"


class Cluster(Bed):
    timing = ("500ms", "2s", "2500ms")

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.nodes = [self.create(f"cp-{number}") for number in (1, 2, 3)]
        self.checked = self.nodes[:1]
        self.monitor(self.nodes)
        self.nodes[0].start()
        self.join(self.nodes[0], *self.nodes[1:])
        self.wait_for_voters(3)

    def create(self, name: str) -> Node:
        heartbeat, shortest, longest = self.timing
        node = Node(
            self.folder,
            name,
            RAFT_PROFILE="custom",
            RAFT_HEARTBEAT=heartbeat,
            RAFT_ELECTION_MIN=shortest,
            RAFT_ELECTION_MAX=longest,
        )
        node.set(RAFT_PROPOSAL_DEADLINE="30s")
        return node

    def join(self, member: Node, *nodes: Node) -> None:
        token = member.ctl("cluster", "join-token", "create", "--uses", len(nodes)).strip()
        for node in nodes:
            node.set(
                RAFT_NEW_CLUSTER="",
                RAFT_JOIN_ADDRESSES=f"127.0.0.1:{member.peer_port}",
                RAFT_JOIN_TOKEN=token,
            )
            node.launch()
        for node in nodes:
            node.wait()

    def status(self) -> Json:
        return dict(json.loads(self.checked[0].ctl("cluster", "status", "-o", "json")))

    def wait_for_voters(self, count: int) -> None:
        until(f"{count} nodes vote", lambda: self.status()["health"]["voters"] - count)

    def id_of(self, node: Node) -> int:
        return int(
            next(member["id"] for member in self.status()["members"] if member["name"] == node.name)
        )

    def lead(self, node: Node) -> None:
        def other_leader() -> bool:
            if is_other := self.status()["leader"] != self.id_of(node):
                self.checked[0].ctl("cluster", "transfer-leader", self.id_of(node))
            return bool(is_other)

        until(f"{node.name} leads", other_leader)

    def start(self, *nodes: Node) -> None:
        for node in nodes:
            node.launch()
        for node in nodes:
            node.wait()


NO_QUORUM = "no-quorum state-unknown IkadaNoLeader IkadaNodeDown"


@row(Cluster, NO_QUORUM, "Start the missing nodes", may=f"{GONE} {ELECTIONS}", short=True)
def leader_loses_its_quorum(bed: Cluster) -> Steps:
    bed.lead(bed.nodes[0])
    for node in bed.nodes[1:]:
        node.kill()
    yield
    bed.start(*bed.nodes[1:])


@row(Cluster, NO_QUORUM, "Start the missing nodes", may=f"{GONE} {ELECTIONS}")
def follower_is_left_alone(bed: Cluster) -> Steps:
    bed.lead(bed.nodes[1])
    for node in bed.nodes[1:]:
        node.kill()
    yield
    bed.start(*bed.nodes[1:])


@row(Cluster, GONE, "Start ikada-cp on it")
def follower_is_killed(bed: Cluster) -> Steps:
    bed.lead(bed.nodes[0])
    bed.nodes[2].kill()
    yield
    bed.start(bed.nodes[2])


@row(Cluster, GONE, "Start ikada-cp on it", may=ELECTIONS)
def leader_is_killed(bed: Cluster) -> Steps:
    """The next leader has never had an answer from this member."""
    bed.lead(bed.nodes[2])
    bed.nodes[2].kill()
    yield
    bed.start(bed.nodes[2])


@row(Cluster, ELECTIONS, "tune replication")
def leadership_keeps_moving(bed: Cluster) -> Steps:
    """It ends when the transfers do, as after a rolling restart."""
    for node in bed.nodes * 2:
        bed.lead(node)
        time.sleep(3)
    yield


@row(
    Cluster,
    "member-behind IkadaMemberLagging",
    "check its disk",
    may="IkadaMemberUnreachable IkadaNoLeader IkadaWritesStopped",
)
def follower_falls_behind(bed: Cluster) -> Steps:
    slow = bed.nodes[2]
    slow.allow_slow_disk()
    slow.restart()
    bed.lead(bed.nodes[0])
    slow.delay_syncs(3_600_000)
    bed.nodes[0].write_entries(1100, writers=16)
    yield
    slow.delay_syncs(0)
    yield
    del slow.env["LD_PRELOAD"]


@row(Cluster, "settings-differ IkadaSettingsDiffer", "Give the setting the same value on all nodes")
def settings_differ(bed: Cluster) -> Steps:
    bed.nodes[2].restart(DNS_SERVER_DOMAIN="other")
    yield
    bed.nodes[2].restart(DNS_SERVER_DOMAIN="")


@row(Cluster, "clock-offset", "Synchronise both clocks")
def clock_of_a_node_is_wrong(bed: Cluster) -> Steps:
    node = bed.nodes[2]
    usual = dict(bed.nodes[2].env)
    node.env |= shifted("+20")
    node.restart()
    yield
    node.env = usual
    node.restart()


@row(
    Cluster,
    "certificate-issuers-differ",
    "Give general.tlsCertFile and general.tlsKeyFile on each node",
    may="settings-differ IkadaSettingsDiffer",
)
def one_node_has_its_own_certificate(bed: Cluster) -> Steps:
    pair = bed.certificate("server")
    bed.nodes[2].restart(GENERAL_TLS_CERT_FILE=pair.cert, GENERAL_TLS_KEY_FILE=pair.key)
    yield
    for node in bed.nodes[:2]:
        node.restart(GENERAL_TLS_CERT_FILE=pair.cert, GENERAL_TLS_KEY_FILE=pair.key)
    yield
    for node in bed.nodes:
        node.restart(GENERAL_TLS_CERT_FILE="", GENERAL_TLS_KEY_FILE="")


@row(Cluster, "even-voters", "remove one")
def fourth_node_votes(bed: Cluster) -> Steps:
    fourth = bed.create("cp-4")
    bed.join(bed.nodes[0], fourth)
    until(
        "it is promoted",
        lambda: bed.nodes[0].ctl("cluster", "promote", bed.id_of(fourth), "--force") and None,
    )
    yield
    bed.nodes[0].ctl("cluster", "remove", bed.id_of(fourth))
    fourth.kill()


@row(
    Cluster,
    "other-cluster IkadaOtherCluster",
    "Stop that node and move its data directory away",
    may=f"{ELECTIONS} IkadaMemberUnreachable",
)
def abandoned_nodes_come_back(bed: Cluster) -> Steps:
    """The recovered node has another address. Old nodes that reach it stop by themselves."""
    survivor = bed.nodes[0]
    lost = bed.nodes[1:]
    for node in bed.nodes:
        node.kill()
    survivor.ctl("cluster", "recover", "--data-dir", survivor.data, "--yes")
    survivor.peer_port = next(PORTS)
    survivor.restart(RAFT_LISTEN=f"127.0.0.1:{survivor.peer_port}")
    for node in lost:
        node.launch()
    yield
    for node in lost:
        node.kill()
        shutil.rmtree(node.data)
    bed.join(survivor, *lost)
    bed.wait_for_voters(3)


class SlowCluster(Cluster):
    """The other nodes reach each node through a line."""

    timing = ("2s", "8s", "12s")
    scrape_interval = "5s"

    def __init__(self, folder: Path) -> None:
        self.lines: list[Line] = []
        super().__init__(folder)

    def create(self, name: str) -> Node:
        node = super().create(name)
        self.lines.append(Line(next(PORTS), node.peer_port))
        node.set(RAFT_ADVERTISE=f"127.0.0.1:{self.lines[-1].port}")
        return node


@row(SlowCluster, "", "")
def slow_cluster_is_healthy(bed: SlowCluster) -> Steps:
    """Every answer between nodes is 0.6 s late, and the Raft timing allows for that."""
    for line in bed.lines:
        line.delay = 0.6
    end = time.monotonic() + 45
    while time.monotonic() < end:
        for node in bed.nodes:
            bed.checked = [node]
            node.write_entries(1)
            if raised := bed.observe().raised:
                raise Failure(f"{node.name} commits writes, and raises {raised}")
    yield


@row(SlowCluster, "node-unknown", "Run `ikadactl check` on that node")
def member_accepts_no_new_connection(bed: SlowCluster) -> Steps:
    """The leader's heartbeats still reach it, so it is not down."""
    for line in bed.lines:
        line.delay = 0
    bed.checked = bed.nodes[:1]
    bed.lead(bed.nodes[0])
    bed.nodes[0].write_entries(1)
    bed.lines[2].ignores_new = True
    yield
    bed.checked = bed.nodes[2:]
