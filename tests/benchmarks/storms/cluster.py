"""Three nodes that a storm stops and starts, and the writes that go on meanwhile.

Times are those of `time.monotonic`. What has begun before a node was ready, or before the cluster
had a leader, is not held against the nodes.
"""

import itertools
import math
import os
import random
import re
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path

from tests.system.harness import Failure, Json, fetch, request, run, secret, wait_until

from ..measured_nodes import MeasuredNode, Nodes

NODES = 3
MESH = "/meshes/default"
REQUEST_ERRORS = (Failure, OSError, HTTPException)
# A node with a small quota may need this many seconds for its metrics or its readiness.
PROBE_TIMEOUT = 5
WRITE_TIMEOUT = 30
WRITE_PAUSE = 3
RAFT_TERM = re.compile(r"^raft_term(?:\{.*\})? (\d+)", re.MULTILINE)
LEADER_ROLE = re.compile(r'^raft_role\{.*role="leader".*\} 1', re.MULTILINE)
DELETION = re.compile(rb" deregistered ")


@dataclass(frozen=True)
class RaftState:
    term: int
    is_leader: bool


def raft_state(node: MeasuredNode) -> RaftState:
    metrics = fetch(f"{node.diagnostics}/metrics", timeout=PROBE_TIMEOUT)
    term = RAFT_TERM.search(metrics)
    if not term:
        raise Failure(f"{node.name} reports no term")
    return RaftState(int(term[1]), bool(LEADER_ROLE.search(metrics)))


def dp_address(node: MeasuredNode) -> str:
    """The name of a node in the load generator's reports."""
    return f"127.0.0.1:{node.dp_port}"


class StormCluster:
    def __init__(self, programs: Path, folder: Path, raft_profile: str) -> None:
        self.nodes = Nodes(programs, folder, NODES)
        for node in self.nodes:
            node.set(RAFT_PROFILE=raft_profile)

        # These are infinite from a node's stop until it is ready, and while no node leads.
        self.ready_at = dict.fromkeys(self.nodes, 0.0)
        self.leader_at = 0.0
        # The term in which a leader was first seen after `expect_election`.
        self.elected_term = 0
        self.stopped: set[MeasuredNode] = set()
        self.writes = 0
        self.failed_writes: list[str] = []

    def start(self) -> None:
        self.nodes.start()
        wait_until(lambda: all(node.get(MESH) for node in self.nodes), "all nodes serve")

    def stop(self, node: MeasuredNode, signal: int) -> None:
        """Sends the signal, and does not wait for the exit."""
        self.nodes.cpu.read()
        self.ready_at[node] = math.inf
        self.stopped.add(node)
        os.kill(node.pid, signal)

    def launch(self, node: MeasuredNode) -> None:
        # A storm that has failed may have left it in its shutdown.
        node.kill()
        node.launch()
        self.stopped.remove(node)

    def expect_election(self) -> None:
        self.leader_at = math.inf

    def is_ready(self, node: MeasuredNode) -> bool:
        """Whether it was ready since its last launch. It may be unfit by now."""
        return self.ready_at[node] < math.inf

    def running(self) -> list[MeasuredNode]:
        return [node for node in self.nodes if node not in self.stopped]

    def refresh(self) -> None:
        """Notices a ready node and a new leader. Otherwise it costs the nodes no CPU time."""
        for node in self.running():
            if not node.is_running():
                self.ready_at[node] = math.inf
                self.stopped.add(node)
                raise Failure(f"{node.name} has exited: {node.last_lines(3)}")

            with suppress(*REQUEST_ERRORS):
                if self.leader_at == math.inf and (state := raft_state(node)).is_leader:
                    self.elected_term = state.term
                    self.leader_at = time.monotonic()

            with suppress(*REQUEST_ERRORS):
                url = f"{node.diagnostics}/ready"
                if not self.is_ready(node) and request(url, timeout=PROBE_TIMEOUT).ok:
                    self.ready_at[node] = time.monotonic()

    def term(self) -> int:
        def newest() -> int:
            return max(raft_state(node).term for node in self.running())

        return wait_until(newest, "the nodes report their term", timeout=60)

    def make_leader(self, node: MeasuredNode) -> None:
        def leads() -> bool:
            status = node.get("/cluster")
            if status.get("leader") != status["node"]:
                node.fetch("/cluster/transfer-leader", "POST", {"to": status["node"]})
            return raft_state(node).is_leader

        wait_until(leads, f"{node.name} leads", timeout=120)

    def write(self, path: str, resource: Json) -> bool:
        """Writes through any ready node, and returns whether that has succeeded."""
        ready = [node for node in self.nodes if self.is_ready(node)]
        if not ready:
            return False

        node = random.choice(ready)
        began = time.monotonic()
        try:
            fetch(node.api + path, "PUT", resource, timeout=WRITE_TIMEOUT)
        except REQUEST_ERRORS as error:
            if began > max(self.ready_at[node], self.leader_at):
                self.writes += 1
                self.failed_writes.append(f"{time.strftime('%T')} {node.name}: {error}")
            return False

        self.writes += 1
        return True

    def keep_writing(self) -> None:
        """Writes a resource that no proxy uses, until the sandbox ends."""

        def write_for_ever() -> None:
            for number in itertools.count():
                self.write("/globalsecrets/timed", secret("timed", str(number), mesh=None))
                time.sleep(WRITE_PAUSE)

        threading.Thread(target=write_for_ever, daemon=True).start()

    def connections(self) -> int:
        """The connections of proxies that the kernel has accepted for the nodes."""
        ports = " or ".join(f"sport = :{node.dp_port}" for node in self.nodes)
        return run("ss", "-Htn", "state", "established", f"( {ports} )").count("\n")

    def deletions(self) -> int:
        """The proxies that the nodes have deleted so far. A log has at most 100 in a minute."""
        return sum(len(DELETION.findall(node.log.read_bytes())) for node in self.nodes)
