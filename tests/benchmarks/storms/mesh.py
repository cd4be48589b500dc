"""The installed mesh with simulated proxies, on which one storm follows another."""

import argparse
import concurrent.futures
import math
import signal
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from tests.system.harness import Failure, Json, memory_bytes, wait_for_success

from ..load_generator import LoadGenerator
from ..measured_nodes import CpuMeter, MeasuredNode
from .cluster import MESH, StormCluster, dp_address
from .quota import CpuQuotas
from .sidecars import RealSidecars

POLL_SECONDS = 0.25
PROGRESS_SECONDS = 5
# A node writes the counters of a proxy's insight 10 s after it has connected.
AFTERMATH_SECONDS = 12
SMALLEST_AVAILABLE_MEMORY = 1 << 30
DELETIONS_PER_BATCH = 500


@dataclass(frozen=True)
class RestingCores:
    """What the busiest node uses at rest."""

    all_nodes: float
    # It is only measured for storms that lose a node.
    after_loss: float | None


def scenario(options: argparse.Namespace) -> Json:
    installed = {
        "proxies": options.proxies,
        "stored": 1,
        "churn": options.churn,
        "adoptGenerator": True,
        "stockEnvoys": options.stock_envoys,
        "oldSidecars": options.old_sidecars,
    }
    return {
        "name": "storms",
        "services": options.services,
        "instances": math.ceil(options.proxies / options.services),
        "proxiesPerConnection": options.per_connection,
        "installed": installed,
    }


class StormMesh:
    def __init__(
        self, options: argparse.Namespace, programs: Path, folder: Path, quotas: CpuQuotas | None
    ) -> None:
        self.options = options
        self.quotas = quotas
        self.cluster = StormCluster(programs, folder, options.raft_profile)
        self.nodes = self.cluster.nodes
        if quotas:
            for number, node in enumerate(self.nodes):
                quotas.confine(node, number)

        self.scenario = scenario(options)
        self.generator = LoadGenerator(self.nodes, self.scenario, options.loadgen)
        self.sidecars = RealSidecars(self.cluster)
        # The generator's latest report.
        self.report: Json = {}
        # It is called after each poll of a storm.
        self.observer: Callable[[], None] | None = None
        self.has_proxies = False
        self.needs_rebalance = False
        self.began = time.monotonic()
        self.printed_at = 0.0

    def print_progress(self, text: str) -> None:
        self.printed_at = time.monotonic()
        print(f"{self.printed_at - self.began:5.0f} s  {text}", file=sys.stderr, flush=True)

    def poll(self, what: str) -> None:
        if memory_bytes("/proc/meminfo", "MemAvailable") < SMALLEST_AVAILABLE_MEMORY:
            raise MemoryError("less than 1 GiB of memory is available")
        self.cluster.refresh()
        self.report = self.generator.status()
        if self.observer:
            self.observer()

        if time.monotonic() > self.printed_at + PROGRESS_SECONDS:
            counts = (f"{self.proxies_of(node):,}" for node in self.nodes)
            waiting = (f"{count:,} {kind}" for kind, count in self.report["waiting"].items())
            self.print_progress(
                f"{what}: {self.report['configured']:,} configured ({' + '.join(counts)}), "
                f"waiting: {', '.join(waiting) or 'none'}; "
                f"{sum(self.report['lost'].values()):,} streams lost since the start"
            )

    def proxies_of(self, node: MeasuredNode) -> int:
        return int(self.report["configured_by_node"].get(dp_address(node), 0))

    def has_all_proxies(self) -> bool:
        return not self.report["waiting"] and not any(map(self.proxies_of, self.cluster.stopped))

    def wait(self, what: str, condition: Callable[[], object]) -> None:
        """Polls until the condition holds. It gives up early if no further proxy is configured."""
        began = time.monotonic()
        risen_at = began
        most = 0
        while True:
            self.poll(f"until {what}")
            if condition():
                return

            now = time.monotonic()
            configured = self.report["configured"]
            if configured > most:
                most = configured
                risen_at = now
            if now > min(began + self.options.timeout, risen_at + self.options.stall_timeout):
                raise Failure(
                    f"waited {now - began:.0f} s until {what}, and {configured:,} are configured"
                )
            time.sleep(POLL_SECONDS)

    def pause(self, what: str, seconds: float) -> None:
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            time.sleep(POLL_SECONDS)
            self.poll(what)

    def run_step(self, what: str, step: str, **fields: object) -> None:
        """Runs a step during which the generator answers no poll, but logs its progress."""
        self.print_progress(what)
        fields["timeout"] = f"{self.options.stall_timeout}s"
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            running = pool.submit(self.generator.step, step, **fields)
            while not concurrent.futures.wait([running], 2 * PROGRESS_SECONDS).done:
                self.print_progress(f"{what}: {self.generator.last_lines(1).strip()}")
        self.report = running.result()

    def wait_for_batch(self) -> None:
        """Waits until all proxies have an instance that none uses, and so all earlier changes."""
        self.run_step("waiting for a batch", "unusedInstances", times=1)

    def set_churn(self, is_on: bool) -> None:
        self.generator.ask({"backgroundChurn": is_on})

    def start(self) -> None:
        self.print_progress(f"starting the nodes of {self.nodes[0].programs}")
        self.cluster.start()

        self.print_progress(f"storing {self.options.services:,} services")
        self.generator.launch()
        self.report = self.generator.status()
        self.stop_proxies()

    def start_traffic(self) -> None:
        self.print_progress("starting the real sidecars")
        self.sidecars.start()
        self.cluster.keep_writing()

    def start_proxies(self) -> None:
        """Starts them 100 at a time."""
        self.has_proxies = True
        self.run_step("starting the proxies", "grow", instances=self.scenario["instances"])

    def stop_proxies(self) -> None:
        """Also deletes their Dataplanes, which the nodes keep when so many leave together."""
        self.generator.step("stop")
        self.has_proxies = False
        self.needs_rebalance = False

        def delete_all() -> None:
            path = f"{MESH}/dataplanes?size={DELETIONS_PER_BATCH}&name=svc-"
            while registered := self.nodes[0].get(path)["items"]:
                self.nodes[0].delete_batch(*registered)

        wait_for_success(delete_all, "the Dataplanes are deleted", timeout=120)

    def restore(self, with_proxies: bool) -> None:
        """Returns to three nodes of which the first leads, with a third of the proxies each."""
        if not with_proxies:
            self.generator.step("stop")
        for node in list(self.cluster.stopped):
            self.cluster.launch(node)
        self.wait("all nodes are ready", lambda: all(map(self.cluster.is_ready, self.nodes)))
        self.cluster.make_leader(self.nodes[0])

        if not with_proxies:
            self.stop_proxies()
            self.nodes.settle(AFTERMATH_SECONDS)
        else:
            self.restore_proxies()
        self.wait("the real sidecars are connected", self.sidecars.are_connected)

        # The proxies may have caused an election.
        self.cluster.make_leader(self.nodes[0])

    def restore_proxies(self) -> None:
        if not self.has_proxies:
            self.start_proxies()
        elif self.needs_rebalance:
            self.generator.step("stop")
            self.generator.step("start", resume=True, paced=True)
        self.needs_rebalance = False

        self.wait("all proxies are configured", self.has_all_proxies)
        self.wait_for_batch()

    def measure_busiest_node(self) -> float:
        """Returns its cores from one batch to another, because batches are most of the cost."""
        self.pause("the nodes come to rest", AFTERMATH_SECONDS)
        self.wait_for_batch()

        meters = [CpuMeter(node) for node in self.cluster.running()]
        before = [meter.read() for meter in meters]
        began = time.monotonic()
        self.pause("measuring the nodes at rest", self.options.rest_seconds)
        self.wait_for_batch()

        seconds = time.monotonic() - began
        cores = [(one.read() - used) / seconds for one, used in zip(meters, before, strict=True)]
        self.print_progress("cores at rest: " + ", ".join(f"{one:.3f}" for one in cores))
        return max(cores)

    def measure_rest(self, loses_node: bool) -> RestingCores:
        self.restore(with_proxies=True)
        all_nodes = self.measure_busiest_node()
        if not loses_node:
            return RestingCores(all_nodes, None)

        self.needs_rebalance = True
        self.cluster.stop(self.nodes[1], signal.SIGKILL)
        self.wait("two nodes have all proxies", self.has_all_proxies)
        return RestingCores(all_nodes, max(all_nodes, self.measure_busiest_node()))
