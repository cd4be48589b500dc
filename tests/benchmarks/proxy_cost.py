"""What connecting and changes cost all nodes together, divided by the number of proxies."""

import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass

from .load_generator import LoadGenerator
from .measured_nodes import MIB, Nodes
from .sizing import Rest

# A change is not repeated once its row has taken this many seconds.
ROW_SECONDS = 12
# Each proxy pings, and the allocator returns freed memory, within this many seconds.
REST = 10
# The background is measured for this many seconds, and then until the next batch.
SHORTEST_BACKGROUND = 3


@dataclass(frozen=True)
class Reading:
    """The counters at one time, or their growth between two times."""

    seconds: float = 0
    cpu: float = 0
    sent: int = 0
    churn: int = 0

    def __sub__(self, earlier: Reading) -> Reading:
        return Reading(
            self.seconds - earlier.seconds,
            self.cpu - earlier.cpu,
            self.sent - earlier.sent,
            self.churn - earlier.churn,
        )


class Costs:
    """Each method that returns a string is the work of one row."""

    def __init__(
        self, nodes: Nodes, generator: LoadGenerator, has_churn: bool, times: int, timeout: str
    ) -> None:
        self.nodes = nodes
        self.generator = generator
        self.has_churn = has_churn
        self.times = times
        self.timeout = timeout
        self.proxies = 0
        self.added = 0
        self.before_growth = Reading()
        self.memory_without_proxies = 0
        self.rest_without_proxies = Rest(0, 0)
        # The nodes use this much each second when no step runs.
        self.background_cpu = 0.0
        self.background_bytes = 0.0

    def read(self) -> Reading:
        status = self.generator.status()
        return Reading(
            time.monotonic(), self.nodes.cpu.read(), status["total_bytes"], status["total_churn"]
        )

    def repeat(self, work: Callable[[], object]) -> list[Reading]:
        readings: list[Reading] = []
        while len(readings) < self.times and sum(one.seconds for one in readings) < ROW_SECONDS:
            before = self.read()
            work()
            readings.append(self.read() - before)
        return readings

    def wait_for_batch(self, after: float = 0) -> None:
        """Waits until all proxies have an instance that none of them uses."""
        time.sleep(after)
        self.generator.step("unusedInstances", times=1, timeout=self.timeout)

    def without_proxies(self, is_empty: bool) -> str:
        self.generator.status()
        self.nodes.settle(30)
        before = self.read()
        time.sleep(1 if is_empty else REST)
        used = self.read() - before

        rest = self.rest_without_proxies = Rest(used.cpu / used.seconds, self.nodes.largest_mib())
        self.memory_without_proxies = self.nodes.anonymous_bytes()
        return (
            f"{self.memory_without_proxies / MIB:,.0f} MiB of anonymous memory; "
            f"{rest.cores:.3f} cores for all"
        )

    def begin_growth(self, proxies: int) -> None:
        self.added = proxies - self.proxies
        self.proxies = proxies
        self.before_growth = self.read()

    def connect(self) -> str:
        """The background grows with the proxies, so it is not known and not subtracted."""
        used = self.read() - self.before_growth
        return (
            f"{1000 * used.cpu / self.added:,.2f} ms, {used.sent / self.added / 1000:,.1f} KB, "
            f"including the background of {used.seconds:.0f} s"
        )

    def background(self, seconds: float | None) -> str:
        """With churn and without `seconds` it measures from batch to batch, because a batch is
        much of the cost.
        """
        spans_batches = self.has_churn and not seconds
        if spans_batches:
            readings = self.repeat(lambda: self.wait_for_batch(after=SHORTEST_BACKGROUND))
            # No pause follows the last batch of a start.
            longest = max(one.seconds for one in readings)
            readings = [one for one in readings if one.seconds > longest / 2]
        else:
            before = self.read()
            time.sleep(seconds or REST)
            readings = [self.read() - before]
        self.background_cpu = statistics.median(one.cpu / one.seconds for one in readings)
        self.background_bytes = statistics.median(one.sent / one.seconds for one in readings)
        churn = statistics.median((one.churn + spans_batches) / one.seconds for one in readings)
        return (
            f"{1000 * self.background_cpu / self.proxies:.4f} ms and "
            f"{self.background_bytes / self.proxies / 1000:.2f} KB a second, "
            f"with {churn:.1f} changes of instances a second; "
            f"{self.background_cpu:.3f} cores for all"
        )

    def memory(self) -> str:
        now = self.nodes.anonymous_bytes()
        each = (now - self.memory_without_proxies) / self.proxies
        disk = max(node.disk_bytes() for node in self.nodes)
        return (
            f"{each / 1024:,.0f} KiB; {now / MIB:,.0f} MiB of anonymous memory in all; "
            f"a node has up to {disk / MIB:,.0f} MiB on disk"
        )

    def change(self, step: str, count: int = 1) -> str:
        """Makes `count` changes in each repetition, and returns the medians for one change."""
        latencies = []
        # The last instance replaces a change of the background.
        writes = count + (step == "unusedInstances" and self.has_churn)

        def work() -> None:
            report = self.generator.step(
                step, times=writes, pause="50ms", keep=True, timeout=self.timeout
            )
            latencies.append(report["propagation"]["request"]["max"])
            self.nodes.settle(5, self.background_cpu)

        readings = self.repeat(work)
        shares = count * self.proxies

        def milliseconds(background: float) -> list[float]:
            return [1000 * (one.cpu - background * one.seconds) / shares for one in readings]

        def kilobytes(background: float) -> float:
            sent = statistics.median(one.sent - background * one.seconds for one in readings)
            return sent / shares / 1000

        net = milliseconds(self.background_cpu)
        return (
            f"{statistics.median(net):,.4f} ms, {kilobytes(self.background_bytes):,.2f} KB "
            f"({len(net)} times {count}: {min(net):,.4f} to {max(net):,.4f} ms); "
            f"with the background {statistics.median(milliseconds(0)):,.4f} ms, "
            f"{kilobytes(0):,.2f} KB; last ACK after {statistics.median(latencies):,.0f} ms"
        )
