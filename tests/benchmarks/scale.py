"""Grows a mesh on three nodes to 100,000 simulated proxies, and measures the same steps at each
size.

A step that fails is reported, and the run goes on. A size that would not fit into the memory or the
time is reduced, and the run ends at once if it reaches either limit. The exit code is 1 if a step
has failed or was cut short.
"""

import argparse
import contextlib
import json
import math
import os
import signal
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from functools import partial
from http.client import HTTPException
from pathlib import Path

from tests.system.harness import (
    PROGRAMS,
    Cluster,
    Failure,
    Node,
    Process,
    cpu_seconds,
    fetch,
    memory_bytes,
    wait_until,
)

from .load_generator import LoadGenerator, proxies_per_connection

MESH = "/meshes/default"
MIB = 1 << 20
GIB = 1 << 30
# The longest time of a step, in seconds.
STEP_LIMIT = 1200
# The nodes are quiet when they use less than this share of a core together.
QUIET = 0.25
ONE_SERVICE_POLICY = {
    "type": "MeshTimeout",
    "mesh": "default",
    "name": "one-service",
    "spec": {
        "to": [
            {
                "targetRef": {"kind": "MeshService", "name": "svc-7"},
                "default": {"connectionTimeout": "3s"},
            }
        ]
    },
}


def read(url: str) -> str:
    return fetch(url, timeout=120)


def resident_bytes(process: Process) -> int:
    if child := process.child:
        with contextlib.suppress(OSError):
            return memory_bytes(f"/proc/{child.pid}/status", "VmRSS")
    return 0


class CpuMeter:
    """Adds up the CPU time of programs across their restarts."""

    def __init__(self, *processes: Process) -> None:
        self.processes = processes
        self.by_pid: dict[int, float] = {}

    def read(self) -> float:
        for process in self.processes:
            if process.is_running():
                with contextlib.suppress(OSError):
                    self.by_pid[process.pid] = cpu_seconds(process.pid)
        return sum(self.by_pid.values())


class MeasuredNode(Node):
    def __init__(self, programs: Path, folder: Path, name: str) -> None:
        self.programs = programs
        super().__init__(
            folder,
            name,
            MONITORING_ASSIGNMENT_SERVER_ENABLED="false",
            # The nodes wait for shared cores, which the timeouts of `lan` would take for a failure.
            RAFT_PROFILE="wan",
            # Rebalancing after a restart would add its reconnects to the later steps.
            DP_SERVER_REBALANCE_INTERVAL="0s",
        )

    def proxies(self) -> int:
        return int(json.loads(read(f"{self.diagnostics}/propagation?last=1"))["proxies"])


@dataclass
class Row:
    proxies: int
    step: str
    seconds: float
    nodes_cpu: float
    generator_cpu: float
    node_mib: list[int]
    generator_mib: int
    result: str
    has_failed: bool

    def __str__(self) -> str:
        return (
            f"| {self.proxies:,} | {self.step} | {self.seconds:.2f} | {self.nodes_cpu:.2f} "
            f"| {self.generator_cpu:.1f} | {' '.join(map(str, self.node_mib))} "
            f"| {self.generator_mib} | {self.result} |"
        )


class Run:
    """The nodes, the load generator, and a watchdog that enforces the memory and time limits."""

    def __init__(self, options: argparse.Namespace, folder: Path) -> None:
        self.options = options
        self.folder = folder
        self.nodes: list[MeasuredNode] = []
        self.programs: list[Process] = []
        self.rows: list[Row] = []
        self.proxies = 0
        self.peak = 0
        self.deadline = time.monotonic() + 60 * options.minutes
        self.stopped: str | None = None
        threading.Thread(target=self.watch, daemon=True).start()

    def memory(self) -> int:
        return sum(resident_bytes(program) for program in self.programs)

    def spare_memory(self) -> float:
        return float(memory_bytes("/proc/meminfo", "MemAvailable") - self.options.keep_free * GIB)

    def watch(self) -> None:
        while True:
            self.peak = max(self.peak, self.memory())
            if self.spare_memory() < 0:
                self.stopped = (
                    self.stopped
                    or f"less than {self.options.keep_free:g} GiB of memory is available"
                )
            if time.monotonic() > self.deadline:
                self.stopped = self.stopped or f"{self.options.minutes:g} minutes have passed"
            if self.stopped:
                self.kill()
            time.sleep(0.2)

    def kill(self) -> None:
        """The watchdog calls this too, so it changes no field of a `Process`."""
        for program in self.programs:
            if child := program.child:
                child.kill()
                child.wait()

    def wait_unless_stopped(self, condition: Callable[[], object], what: str) -> None:
        wait_until(lambda: self.stopped or condition(), what, timeout=STEP_LIMIT, interval=0.5)
        if self.stopped:
            raise Failure(self.stopped)

    def start(self) -> None:
        options = self.options
        self.nodes = [
            MeasuredNode(options.programs, self.folder, f"node-{number}") for number in range(3)
        ]
        self.programs += self.nodes
        Cluster(self.nodes).start()
        self.wait_unless_stopped(lambda: all(node.get(MESH) for node in self.nodes), "all serve")
        scenario = {
            "name": "scale",
            "services": options.services,
            "instances": options.sizes[-1] // options.services,
            "reach": {"services": 20, "transparent": True},
            "mesh": {"meshServices": options.mesh_services},
            "proxiesPerConnection": options.per_connection,
            "firstUse": options.first_use,
        }
        program = options.loadgen or options.programs / "ikada-loadgen"
        self.generator = LoadGenerator(self.nodes, scenario, program)
        self.programs.append(self.generator)
        self.generator.launch()
        self.nodes_cpu = CpuMeter(*self.nodes)
        self.generator_cpu = CpuMeter(self.generator)

    def settle(self, seconds: float) -> None:
        """Waits until the nodes are quiet, for at most this long."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            before = self.nodes_cpu.read()
            time.sleep(0.5)
            if self.nodes_cpu.read() - before < QUIET * 0.5:
                return

    def measure(self, step: str, work: Callable[[], str]) -> bool:
        """Prints the row of a step. Its CPU time includes what the nodes do afterwards, and its
        wall time does not.
        """
        start = time.monotonic()
        cpu = self.nodes_cpu.read()
        own = self.generator_cpu.read()
        notes = self.generator.notes
        try:
            result = work()
            has_failed = False
        except (Failure, OSError, HTTPException, ValueError, StopIteration) as error:
            result = " ".join(f"FAILED: {self.stopped or error}".split())
            has_failed = True
        seconds = time.monotonic() - start
        result = "; ".join(
            filter(None, [result, *(note for note in self.generator.notes if note not in notes)])
        )
        # Proxies that have connected cause certificates, insights and statuses for a while.
        self.settle(45 if step in ("connect", "kill the leader") else 2)
        cpu = self.nodes_cpu.read() - cpu
        own = self.generator_cpu.read() - own
        memory = [resident_bytes(node) // MIB for node in self.nodes]
        self.rows.append(
            Row(
                self.proxies,
                step,
                seconds,
                cpu,
                own,
                memory,
                resident_bytes(self.generator) // MIB,
                result,
                has_failed,
            )
        )
        print(self.rows[-1], flush=True)
        self.options.json.write_text(json.dumps([asdict(row) for row in self.rows], indent=1))
        return not has_failed

    def grow(self, proxies: int) -> str:
        added = proxies - self.proxies
        self.proxies = proxies
        instances = proxies // self.options.services
        report = self.generator.step("grow", instances=instances, timeout=f"{STEP_LIMIT}s")
        return f"{added:,} new proxies, {report['responses']:,} responses"

    def change(self, step: str, **fields: object) -> str:
        times = self.generator.step(step, **{"timeout": "2m", **fields})["propagation"]
        latency = times["request"]
        percentiles = f"p50 {latency['p50']:,.0f} ms, p99 {latency['p99']:,.0f} ms"
        return f"{times['changes']} changes: {percentiles}"

    def check(self) -> str:
        if findings := self.nodes[0].findings("--ignore", "backups,ports,disks"):
            raise Failure(
                "; ".join(
                    {
                        finding["id"]: f"{finding['subject']}: {finding['message']}"
                        for finding in findings
                    }.values()
                )
            )
        return "no findings"

    def diff(self) -> str:
        file = self.nodes[0].write_resources(ONE_SERVICE_POLICY)
        impact = json.loads(self.nodes[0].ctl("diff", "-f", file, "-o", "json"))["impact"]
        affected = len(impact["proxies"])
        clients = 20 * self.proxies // self.options.services
        if affected != clients:
            raise Failure(f"{affected} proxies are affected, but the service has {clients} clients")
        return f"{affected} proxies are affected"

    def backup(self) -> str:
        file = self.folder / "backup"
        self.nodes[0].ctl("cluster", "snapshot", "save", file)
        size = file.stat().st_size
        file.unlink()
        return f"{size / MIB:.0f} MiB"

    def pages(self) -> dict[str, list[str]]:
        """The requests of each page of the GUI whose cost can grow with the mesh."""
        proxies = f"{MESH}/dataplanes/_overview?size=50"
        proxy = f"{MESH}/dataplanes/svc-7-0"
        of_service = "service" if self.options.mesh_services == "Disabled" else "meshService"
        return {
            "proxies": [proxies],
            "last page": [f"{proxies}&offset={max(0, self.proxies - 50)}"],
            "by name": [f"{proxies}&name=77"],
            "by status": [f"{proxies}&status=offline"],
            "with an error": [f"{proxies}&status=failing"],
            "MeshServices": [f"{MESH}/meshservices?size=50"],
            "services by tag": [f"{MESH}/service-insights?size=50&type=internal"],
            "one service": [f"{proxies}&{of_service}=svc-7"],
            "health": [f"{MESH}/_health"],
            "meshes": ["/meshes?size=50", "/mesh-insights?size=50"],
            "overview": ["/global-insight"],
            "search": ["/_search?q=svc-77"],
            "one proxy": [f"{proxy}/_overview", f"{proxy}/_ports"],
        }

    def lists(self) -> str:
        def milliseconds(paths: list[str]) -> float:
            start = time.perf_counter()
            for path in paths:
                read(self.nodes[0].api + path)
            return 1000 * (time.perf_counter() - start)

        return ", ".join(
            f"{page} {statistics.median(milliseconds(paths) for _ in range(3)):.0f} ms"
            for page, paths in self.pages().items()
        )

    def scrape(self) -> str:
        lines = read(f"{self.nodes[0].diagnostics}/metrics").splitlines()
        return f"{sum(not line.startswith('#') for line in lines):,} series"

    def idle(self) -> str:
        time.sleep(5)
        return ""

    def first_use(self, is_connected: bool) -> str:
        report = self.generator.step("firstUse", connected=is_connected, timeout="2m")
        if is_connected:
            mib = report["bytes"] / self.options.first_use / MIB
            return f"{self.options.first_use} proxies, {mib:.1f} MiB each"
        # A node that is killed before it deregisters them would leave their Dataplanes to the later
        # steps.
        path = f"{MESH}/dataplanes?size=1&name=first-use"
        self.wait_unless_stopped(lambda: self.nodes[0].get(path)["total"] == 0, "they have left")
        return ""

    def kill_leader(self) -> str:
        leader = next(node for node in self.nodes if node.is_leader())
        others = [node for node in self.nodes if node is not leader]
        moved = leader.proxies()
        # The leader's CPU time cannot be read after its exit.
        self.nodes_cpu.read()
        leader.kill()
        self.wait_unless_stopped(
            lambda: sum(node.proxies() for node in others) >= self.proxies, "its proxies have moved"
        )
        return f"{moved:,} proxies moved"

    def restart(self) -> str:
        for node in self.nodes:
            if not node.is_running() and not self.stopped:
                node.launch()
        self.wait_unless_stopped(
            lambda: all(node.get(MESH) and node.proxies() >= 0 for node in self.nodes), "all serve"
        )
        return "proxies per node: " + ", ".join(f"{node.proxies():,}" for node in self.nodes)

    def steps(self) -> Iterator[tuple[str, str, Callable[[], str]]]:
        """The steps that follow each growth: the name that --only takes, the name of the row, and
        the work.
        """
        change = self.change
        churn = {"rate": 20, "for": "5s"}
        yield "idle", "idle", self.idle
        yield "lists", "lists", self.lists
        yield "metrics", "metrics", self.scrape
        yield "check", "check", self.check
        yield "diff", "diff", self.diff
        yield "backup", "backup", self.backup
        yield "churn", "churn", lambda: change("churn", **churn)
        yield (
            "policies",
            "policy on one service",
            lambda: change("servicePolicy", times=3, pause="200ms"),
        )
        yield (
            "policies",
            "mesh-wide policy",
            lambda: change("meshPolicy", times=1, keep=True, timeout=f"{STEP_LIMIT}s"),
        )
        if self.options.first_use:
            yield "first-use", "first use: connect", lambda: self.first_use(True)
            yield (
                "first-use",
                "first use: endpoint in use",
                lambda: change("usedEndpoints", times=2, pause="200ms"),
            )
            yield (
                "first-use",
                "first use: other endpoint",
                lambda: change("unusedEndpoints", times=1, pause="0s"),
            )
            yield "first-use", "first use: churn", lambda: change("churn", **churn)
            yield "first-use", "first use: leave", lambda: self.first_use(False)
        yield "kill", "kill the leader", self.kill_leader
        yield "kill", "restart it", self.restart
        yield "kill", "endpoint afterwards", lambda: change("endpoints", times=2, pause="0s")

    def through_sizes(self) -> None:
        print(
            "| Proxies | Step | Wall s | Nodes' CPU s | Generator's CPU s "
            "| Nodes' MiB | Generator's MiB | Result |\n" + "|---" * 8 + "|"
        )
        memory = [(0, 0.0)]
        seconds = [(0, 0.0)]
        for wanted in self.options.sizes:
            fitting = min(
                wanted,
                largest(memory, self.memory() + self.spare_memory() - GIB),
                largest(seconds, self.deadline - time.monotonic()),
            )
            size = int(fitting) // self.options.services * self.options.services
            start = time.monotonic()
            if size < wanted:
                print(
                    f"{wanted:,} proxies would exceed the memory or the time. "
                    f"About {max(0, fitting):,.0f} fit.",
                    flush=True,
                )
            if size <= self.proxies or not self.measure("connect", partial(self.grow, size)):
                return
            for group, name, work in self.steps():
                if not self.stopped and group in (self.options.only or [group]):
                    self.measure(name, work)
            memory.append((size, self.peak))
            seconds.append((size, time.monotonic() - start))
            if self.stopped:
                return


def largest(costs: list[tuple[int, float]], limit: float) -> float:
    """The size at which the line through the last two costs reaches the limit."""
    if len(costs) < 2 or costs[-1][1] <= costs[-2][1]:
        return math.inf
    (size_before, cost_before), (size, cost) = costs[-2:]
    return size + (limit - cost) * (size - size_before) / (cost - cost_before)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    groups = [
        "idle",
        "lists",
        "metrics",
        "check",
        "diff",
        "backup",
        "churn",
        "policies",
        "first-use",
        "kill",
    ]
    parser.add_argument(
        "--programs",
        type=real_path,
        default=PROGRAMS,
        help="the folder with ikada-cp, ikadactl and ikada-loadgen",
    )
    parser.add_argument(
        "--loadgen",
        type=real_path,
        help="another ikada-loadgen, to measure the programs of an earlier release",
    )
    parser.add_argument("--services", type=int, default=10_000, help="default: %(default)s")
    parser.add_argument(
        "--sizes",
        type=int,
        nargs="+",
        default=[10_000, 100_000],
        help="the proxies; default: %(default)s",
    )
    parser.add_argument(
        "--mesh-services",
        default="Exclusive",
        choices=["Exclusive", "Disabled"],
        help="default: %(default)s",
    )
    parser.add_argument(
        "--first-use",
        type=int,
        default=12,
        help="the proxies that follow the whole mesh; default: %(default)s",
    )
    parser.add_argument(
        "--per-connection",
        type=int,
        help="the proxies that share a connection; default: the fewest that the open files allow",
    )
    parser.add_argument(
        "--only", nargs="+", choices=groups, help="the steps that follow each growth; default: all"
    )
    parser.add_argument(
        "--keep-free",
        type=float,
        default=4,
        help="the GiB of memory that stay available; default: %(default)s",
    )
    parser.add_argument(
        "--minutes", type=float, default=60, help="the time limit; default: %(default)s"
    )
    parser.add_argument(
        "--keep", type=real_path, help="a new folder for the nodes' data and logs, which stays"
    )
    parser.add_argument(
        "--json", type=real_path, default="target/bench/scale.json", help="default: %(default)s"
    )
    options = parser.parse_args()
    if (
        options.services <= 20
        or options.sizes != sorted(set(options.sizes))
        or any(size <= 0 or size % options.services for size in options.sizes)
    ):
        parser.error(
            "there must be more than 20 services, "
            "and the sizes must be rising multiples of their number"
        )
    if options.keep and options.keep.exists():
        parser.error(f"{options.keep} exists already")
    options.per_connection = options.per_connection or proxies_per_connection(options.sizes[-1])
    return options


def real_path(text: str) -> Path:
    return Path(text).resolve()


def main() -> int:
    options = arguments()
    # Leaving through the exception kills the processes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    options.json.parent.mkdir(parents=True, exist_ok=True)
    print(
        f"{options.services:,} services, {options.per_connection} proxies on each connection, "
        f"{os.cpu_count()} cores",
        flush=True,
    )
    with tempfile.TemporaryDirectory() as temporary:
        run = Run(options, options.keep or Path(temporary))
        try:
            run.folder.mkdir(parents=True, exist_ok=True)
            run.start()
            run.through_sizes()
        except (Failure, OSError, AssertionError) as error:
            run.stopped = run.stopped or str(error)
        finally:
            run.kill()
    if run.stopped:
        print(f"The run has ended early: {run.stopped}.")
    return int(bool(run.stopped) or any(row.has_failed for row in run.rows))


if __name__ == "__main__":
    sys.exit(main())
