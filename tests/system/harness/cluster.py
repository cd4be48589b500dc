"""Nodes that form one Raft cluster."""

import json
from collections.abc import Sequence
from pathlib import Path

from .node import Node
from .resources import Json
from .waiting import wait_until_equal

# With the profile `lan`, unoptimized nodes lose their quorum on a busy machine.
RAFT_TIMING = {
    "RAFT_PROFILE": "custom",
    "RAFT_HEARTBEAT": "500ms",
    "RAFT_ELECTION_MIN": "2s",
    "RAFT_ELECTION_MAX": "3s",
    "RAFT_PROPOSAL_DEADLINE": "30s",
}


class Cluster[N: Node]:
    """The first node founds the cluster, and the others join it."""

    def __init__(self, nodes: Sequence[N]) -> None:
        self.nodes = list(nodes)

    @staticmethod
    def of_size(folder: Path, size: int, /, **settings: object) -> Cluster[Node]:
        return Cluster([Node(folder, f"cp-{number + 1}", **settings) for number in range(size)])

    def start(self) -> None:
        first, *others = self.nodes
        first.start()
        if others:
            self.join(first, *others)
        self.wait_for_voters(len(self.nodes))

    @staticmethod
    def join(member: Node, *nodes: Node) -> None:
        """Starts nodes with a join token from a member, and waits until they are ready."""
        token = member.ctl("cluster", "join-token", "create", "--uses", len(nodes)).strip()
        for node in nodes:
            node.set(
                RAFT_NEW_CLUSTER="",
                RAFT_JOIN_ADDRESSES=f"127.0.0.1:{member.peer_port}",
                RAFT_JOIN_TOKEN=token,
            )
            node.launch()
        for node in nodes:
            node.wait_until_ready()

    def status(self, via: Node | None = None) -> Json:
        """Returns `ikadactl cluster status` of a node, by default of the first."""
        node = via or self.nodes[0]
        return dict(json.loads(node.ctl("cluster", "status", "-o", "json")))

    def wait_for_voters(self, count: int, via: Node | None = None) -> None:
        wait_until_equal(lambda: self.status(via)["health"]["voters"], count, f"{count} nodes vote")
