"""Monitored clusters whose leader a test can choose."""

from pathlib import Path

from tests.system.harness import Cluster, Node, wait_until

from .monitoring import Monitor


def new_member(
    folder: Path,
    name: str,
    heartbeat: str = "500ms",
    election_min: str = "2s",
    election_max: str = "2500ms",
) -> Node:
    node = Node(
        folder,
        name,
        RAFT_PROFILE="custom",
        RAFT_HEARTBEAT=heartbeat,
        RAFT_ELECTION_MIN=election_min,
        RAFT_ELECTION_MAX=election_max,
        RAFT_PROPOSAL_DEADLINE="30s",
    )
    node.use_memory_disk()
    return node


def start_cluster(nodes: list[Node], monitor: Monitor, interval: str = "2s") -> Cluster[Node]:
    """Prometheus scrapes all nodes, and `ikadactl check` runs on the first."""
    cluster = Cluster(nodes)
    monitor.start(nodes, interval=interval)
    monitor.checked = nodes[:1]
    cluster.start()
    monitor.wait_until_ready()
    return cluster


def start_together(*nodes: Node) -> None:
    for node in nodes:
        node.launch()
    for node in nodes:
        node.wait_until_ready()


def member_id(cluster: Cluster[Node], node: Node) -> int:
    members = cluster.status()["members"]
    return int(next(member["id"] for member in members if member["name"] == node.name))


def make_leader(cluster: Cluster[Node], node: Node) -> None:
    def leads() -> bool:
        wanted = member_id(cluster, node)
        if cluster.status()["leader"] == wanted:
            return True
        cluster.nodes[0].ctl("cluster", "transfer-leader", wanted)
        return False

    wait_until(leads, f"{node.name} leads")
