"""Measures one storm, from the polls of the mesh."""

import time
from collections.abc import Callable

from ..measured_nodes import MeasuredNode
from .cluster import REQUEST_ERRORS, dp_address
from .mesh import StormMesh
from .results import StormRow

# Counting the connections takes long in a large mesh.
CONNECTIONS_INTERVAL = 2
# A storm has ended when all proxies have been configured for this many seconds.
STABLE_SECONDS = 10
SHOWN_ERRORS = 3


class StormWatch:
    def __init__(self, mesh: StormMesh, row: StormRow) -> None:
        self.mesh = mesh
        self.cluster = mesh.cluster
        self.row = row

        # What a node under a fault loses is expected, and not counted.
        self.faulty: set[MeasuredNode] = set()
        # How many proxies the other nodes have lost since they had the most.
        self.below_peak = 0
        self.previous = mesh.generator.status()
        self.connections_at = 0.0

        self.term_before = self.cluster.term()
        self.deletions_before = self.cluster.deletions()
        self.writes_before = self.cluster.writes
        self.failed_writes_before = len(self.cluster.failed_writes)
        self.successes_before = {one: one.successes for one in mesh.sidecars.traffic}
        self.failures_before = {one: len(one.failures) for one in mesh.sidecars.traffic}
        self.denials_before = {one: len(one.durations) for one in mesh.sidecars.timers}
        self.start_clock()

    def start_clock(self) -> None:
        """The seconds and the CPU time count from here."""
        self.began = time.monotonic()
        self.cpu_before = self.mesh.nodes.cpu.read()
        # The first poll at which all were configured again.
        self.configured_at = self.began
        self.row.seconds_by_client = {}

    def growth(self, field: str) -> int:
        """How much a count of the nodes without a fault has grown since the previous poll."""
        now = self.mesh.report[field]
        before = self.previous[field]
        addresses = (dp_address(node) for node in self.mesh.nodes if node not in self.faulty)
        return int(sum(now.get(address, 0) - before.get(address, 0) for address in addresses))

    def observe(self) -> None:
        row = self.row
        now = time.monotonic()

        self.below_peak = max(0, self.below_peak - self.growth("configured_by_node"))
        row.fall = max(row.fall, self.below_peak)
        row.lost_streams += self.growth("lost")
        row.lost_configured_streams += self.growth("lost_configured")

        for kind in self.previous["waiting"] | self.mesh.report["waiting"]:
            row.seconds_by_client[kind] = now - self.began
            row.nodes_cpu = self.mesh.nodes.cpu.read() - self.cpu_before
            self.configured_at = now
        self.previous = self.mesh.report

        pending = (timer.pending_seconds() for timer in self.mesh.sidecars.timers)
        row.slowest_denial = max(row.slowest_denial, *pending)

        if now > self.connections_at + CONNECTIONS_INTERVAL:
            self.connections_at = now
            row.most_connections = max(row.most_connections, self.cluster.connections())

    def denials(self) -> list[float]:
        before = self.denials_before.items()
        return [seconds for timer, count in before for seconds in timer.durations[count:]]

    def has_ended(self) -> bool:
        return (
            self.mesh.has_all_proxies()
            and time.monotonic() > self.configured_at + STABLE_SECONDS
            and self.mesh.sidecars.are_connected()
            and bool(self.denials())
        )

    def run(self, storm: Callable[[StormWatch], None]) -> None:
        """Causes the storm, waits for its end, and fills in the row."""
        mesh = self.mesh
        mesh.observer = self.observe
        try:
            storm(self)
            mesh.wait("all proxies and the real sidecars are back, and stay", self.has_ended)
            self.row.seconds = self.configured_at - self.began
        except REQUEST_ERRORS as error:
            self.row.error = " ".join(str(error).split())
        finally:
            mesh.observer = None
            if mesh.quotas:
                mesh.quotas.lift()

        self.add_totals()

    def add_totals(self) -> None:
        row = self.row
        denials = self.denials()
        row.denials = len(denials)
        row.slowest_denial = max([row.slowest_denial, *denials])

        failures = self.failures_before.items()
        failed_calls = [error for one, count in failures for error in one.failures[count:]]
        successes = sum(one.successes - count for one, count in self.successes_before.items())
        row.failed_calls = len(failed_calls)
        row.calls = successes + len(failed_calls)

        failed_writes = self.cluster.failed_writes[self.failed_writes_before :]
        row.failed_writes = len(failed_writes)
        row.writes = self.cluster.writes - self.writes_before

        row.deleted = self.cluster.deletions() - self.deletions_before
        if self.cluster.running():
            row.elections = self.cluster.term() - self.term_before

        errors = failed_calls[:SHOWN_ERRORS] + failed_writes[:SHOWN_ERRORS]
        for text in errors + self.mesh.generator.notes:
            self.mesh.print_progress(text[:1000])
