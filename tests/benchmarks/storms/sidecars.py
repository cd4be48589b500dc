"""Real sidecars, whose calls must not fail and whose denials are timed.

Each node has a server that connects only to it, so the loss of one node leaves two connected. Two
clients know all nodes. One calls the servers throughout, and the other is denied and allowed again.
"""

import itertools
import math
import threading
import time
from pathlib import Path

from tests.system.harness import (
    Json,
    Server,
    Sidecar,
    Traffic,
    dataplane,
    fetch,
    free_port,
    inbound,
    request,
    resource,
)

from ..measured_nodes import MeasuredNode
from .cluster import MESH, REQUEST_ERRORS, StormCluster, dp_address

PORT = 8080
CALLER = "caller"
DENIED_CALLER = "denied-caller"
CALL_TIMEOUT = 5
CALL_PAUSE = 0.5
# The seconds between a change of a permission and the next one, and between two tests of a change.
CHANGE_PAUSE = 5
POLL_PAUSE = 0.1


class PromptTraffic(Traffic):
    """A call that hangs counts as failed before its storm has ended."""

    def send_once(self) -> None:
        fetch(self.url, timeout=CALL_TIMEOUT)


def identities(*services: str) -> list[Json]:
    values = (f"spiffe://default/{service}" for service in services)
    return [{"spiffeID": {"type": "Exact", "value": value}} for value in values]


def permission(service: str, denies: bool) -> Json:
    rule = {"allow": identities(CALLER, DENIED_CALLER)}
    if denies:
        rule["deny"] = identities(DENIED_CALLER)

    target = {"kind": "Dataplane", "labels": {"app": service}}
    spec = {"targetRef": target, "rules": [{"default": rule}]}
    return resource("MeshTrafficPermission", service, spec)


class DenialTimer:
    """Writes a denial and its removal in turn, and times each until one server enforces it."""

    def __init__(self, cluster: StormCluster, node: MeasuredNode, service: str, url: str) -> None:
        self.cluster = cluster
        self.node = node
        self.service = service
        self.url = url
        # The first attempt to write the change that is not enforced yet.
        self.written_at = math.inf
        self.enforced_at = 0.0
        self.durations: list[float] = []

    def is_connected(self) -> bool:
        """Whether it has enforced a change since its node's start. A sidecar that a running node
        has dropped still counts, because that is no excuse.
        """
        return self.enforced_at > self.cluster.ready_at[self.node]

    def pending_seconds(self) -> float:
        """How long a connected server has lacked the current change while there was a leader."""
        if not self.is_connected():
            return 0
        return max(0, time.monotonic() - max(self.written_at, self.cluster.leader_at))

    def change(self, denies: bool) -> None:
        self.written_at = time.monotonic()
        path = f"{MESH}/meshtrafficpermissions/{self.service}"
        while not self.cluster.write(path, permission(self.service, denies)):
            time.sleep(CALL_PAUSE)
        while not self.answers_with(403 if denies else 200):
            time.sleep(POLL_PAUSE)

        if seconds := self.pending_seconds():
            self.durations.append(seconds)
        self.written_at = math.inf
        self.enforced_at = time.monotonic()

    def answers_with(self, status: int) -> bool:
        try:
            return request(self.url, timeout=CALL_TIMEOUT).status == status
        except REQUEST_ERRORS:
            return False

    def run(self, delay: float) -> None:
        time.sleep(delay)
        for denies in itertools.cycle([True, False]):
            self.change(denies)
            time.sleep(CHANGE_PAUSE)


class RealSidecars:
    """They run until the sandbox ends."""

    def __init__(self, cluster: StormCluster) -> None:
        self.cluster = cluster
        self.application = Server(lambda _: (200, "ok"))
        self.servers = {f"web-{number}": node for number, node in enumerate(cluster.nodes)}
        self.sidecars: list[Sidecar] = []
        self.traffic: list[Traffic] = []
        self.timers: list[DenialTimer] = []

    def start(self) -> None:
        for service, node in self.servers.items():
            node.apply_batch(permission(service, denies=False))
            self.start_sidecar(service, [node])
        allowed_urls = self.start_client(CALLER)
        denied_urls = self.start_client(DENIED_CALLER)

        for number, (service, node) in enumerate(self.servers.items()):
            self.traffic.append(PromptTraffic(allowed_urls[service], CALL_PAUSE))
            self.traffic[-1].start()

            timer = DenialTimer(self.cluster, node, service, denied_urls[service])
            self.timers.append(timer)
            delay = number * CHANGE_PAUSE / len(self.servers)
            threading.Thread(target=timer.run, args=(delay,), daemon=True).start()

    def start_client(self, service: str) -> dict[str, str]:
        """Returns the URL at which it reaches each server."""
        ports = {server: free_port() for server in self.servers}
        outbounds = [
            {"port": port, "backendRef": {"kind": "MeshService", "name": server, "port": PORT}}
            for server, port in ports.items()
        ]
        self.start_sidecar(service, self.cluster.nodes, outbound=outbounds)
        return {server: f"http://127.0.0.1:{port}/" for server, port in ports.items()}

    def start_sidecar(self, service: str, nodes: list[MeasuredNode], **networking: object) -> None:
        address = f"127.0.0.{2 + len(self.sidecars)}"
        served = inbound(
            service, PORT, serviceAddress="127.0.0.1", servicePort=self.application.port
        )
        spec = dataplane(service, address, [served], admin={"port": free_port()}, **networking)
        spec["labels"] = {"app": service, "kuma.io/workload": service}

        sidecar = Sidecar(nodes[0], spec)
        sidecar.command[0] = nodes[0].programs / "ikada-dp"
        urls = (f"https://{dp_address(node)}" for node in nodes)
        sidecar.env["KUMA_CONTROL_PLANE_URL"] = ",".join(urls)
        sidecar.env["KUMA_CONTROL_PLANE_CA_CERT_FILE"] = str(write_bundle(sidecar.home, nodes))

        self.sidecars.append(sidecar)
        sidecar.start(timeout=120)

    def are_connected(self) -> bool:
        """Whether the server of each running node is."""
        stopped = self.cluster.stopped
        return all(timer.is_connected() or timer.node in stopped for timer in self.timers)


def write_bundle(folder: Path, nodes: list[MeasuredNode]) -> Path:
    file = folder / "nodes.pem"
    file.write_text("\n".join(node.ca.read_text() for node in nodes))
    return file
