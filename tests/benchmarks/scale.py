"""Grows a mesh on three nodes to 100,000 simulated proxies, and measures the same steps at each
size.

The rows "each proxy" divide the cost for all nodes by the number of proxies. `--only costs`
measures just those, and `--nodes 1 --sizes 1000` does so for one node. `--only mesh-wide`
waits for no batch, and so cannot subtract the background. `--only capacity` measures the steady CPU
and memory and the loss of the leader, and prints the sizing formulas that follow from them. Storms
of reconnects need root, and are in `tests.benchmarks.storms`.

If the limit of open files is too low, several proxies share a connection. Each still has its own
stream, certificate and pings, but the nodes save the handshakes and buffers of the others.

A step that fails is reported, and the run goes on. The first size must fit into the memory. A later
one that would not fit into the memory or the time is reduced, and the run ends at once if it
reaches either limit or gets a signal. Its rows so far are kept, and that of the step that was cut
short has its last progress. The exit code is 1 if a step has failed or was cut short.
"""

import argparse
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

from tests.system.harness import PROGRAMS, Failure, Json, Process, memory_bytes, wait_until

from .load_generator import LoadGenerator, proxies_per_connection
from .measured_nodes import MIB, CpuMeter, Nodes, read, resident_bytes
from .proxy_cost import REST, Costs
from .sizing import Move, Rest, formulas

MESH = "/meshes/default"
GIB = 1 << 30
# The longest time of a step, in seconds.
STEP_LIMIT = 1200
# In the installed mesh, a step ends only after this many seconds without progress.
STALL_LIMIT = 600
# A step prints its progress at this interval, in seconds.
PROGRESS = 20
SIGNALS = (signal.SIGINT, signal.SIGTERM)
# A service of the installed mesh has at least this many instances, including the proxies.
INSTANCES = 3
# The least KiB that a node needs for each service and for each proxy of the mesh, and that all
# programs together need for each connected proxy.
SERVICE_KIB = 25
STORED_PROXY_KIB = 10
CONNECTED_PROXY_KIB = 70
# These groups of --only have the cost of connecting, which includes the next batch.
CONNECT_COSTS = {"costs", "policies", "capacity"}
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


@dataclass
class Row:
    proxies: int
    step: str
    seconds: float
    nodes_cpu: float
    generator_cpu: float
    node_mib: list[int]
    node_proxies: list[int]
    generator_mib: int
    result: str
    has_failed: bool

    def __str__(self) -> str:
        return (
            f"| {self.proxies:,} | {self.step} | {self.seconds:.2f} | {self.nodes_cpu:.2f} "
            f"| {self.generator_cpu:.1f} | {' '.join(map(str, self.node_mib))} "
            f"| {' '.join(map(str, self.node_proxies))} | {self.generator_mib} | {self.result} |"
        )


def scenario(options: argparse.Namespace) -> Json:
    proxies = options.sizes[-1]
    common = {
        "name": "scale",
        "services": options.services,
        "instances": math.ceil(proxies / options.services),
        "proxiesPerConnection": options.per_connection,
    }
    if options.scenario == "outbounds":
        return common
    if options.scenario == "lists":
        return common | {
            "reach": {"services": 20, "transparent": True},
            "mesh": {"meshServices": options.mesh_services},
            "firstUse": options.first_use,
        }
    installed = {
        "proxies": proxies,
        "stored": max(1, INSTANCES - options.sizes[0] // options.services),
        "register": not options.stored_dataplanes,
        "churn": options.churn,
    }
    if options.generator:
        installed["generator"] = options.generator
    elif options.only == ["capacity"]:
        # One proxy connects first, so that the memory without proxies includes a catalogue.
        installed["adoptGenerator"] = True
    return common | {"installed": installed}


class Run:
    """The nodes, the load generator, and a watchdog that enforces the memory and time limits."""

    def __init__(self, options: argparse.Namespace, folder: Path) -> None:
        self.options = options
        self.folder = folder
        self.is_installed = options.scenario == "installed"
        self.timeout = f"{STALL_LIMIT if self.is_installed else STEP_LIMIT}s"
        self.nodes = Nodes(options.programs, folder, options.nodes)
        program = options.loadgen or options.programs / "ikada-loadgen"
        self.generator = LoadGenerator(self.nodes, scenario(options), program)
        self.generator_cpu = CpuMeter(self.generator)
        self.programs: list[Process] = [*self.nodes, self.generator]
        has_churn = self.is_installed and options.churn > 0
        self.costs = Costs(self.nodes, self.generator, has_churn, options.times, self.timeout)
        self.step = "start"
        self.step_began = time.monotonic()
        self.progress_at = time.monotonic() + PROGRESS
        self.progress = ""
        # The meters of the rows belong to the main thread, and these to the watchdog.
        self.progress_meters = CpuMeter(*self.nodes), CpuMeter(self.generator)
        self.move: Move | None = None
        # The streams that ended because their node was killed.
        self.killed_streams = 0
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
            elif time.monotonic() > self.progress_at:
                self.print_progress()
            time.sleep(0.2)

    def print_progress(self) -> None:
        now = time.monotonic()
        self.progress_at = now + PROGRESS
        log = self.generator.log
        is_recent = log.exists() and time.time() - log.stat().st_mtime < PROGRESS / 2
        nodes, own = (meter.read() for meter in self.progress_meters)

        self.progress = (
            f"{self.step}, after {now - self.step_began:.0f} s: "
            f"the nodes have used {nodes:.0f} CPU s and the generator {own:.0f}; "
            f"{self.memory() / GIB:.1f} GiB in use; "
            f"{self.spare_memory() / GIB:.1f} GiB and {self.deadline - now:.0f} s left"
        )
        if is_recent:
            self.progress += f"; {self.generator.last_lines(1).strip()}"
        print(self.progress, file=sys.stderr)

    def interrupt(self, *_: object) -> None:
        """Ends the step. No second signal may interrupt the killing of the processes."""
        for number in SIGNALS:
            signal.signal(number, signal.SIG_IGN)
        self.stopped = "it was interrupted"
        raise Failure(self.stopped)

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
        if self.options.profiles:
            self.options.profiles.mkdir(parents=True, exist_ok=True)
            self.nodes[-1].set(
                DIAGNOSTICS_DEBUG_ENDPOINTS="true", DIAGNOSTICS_HEAP_PROFILING="true"
            )
        self.nodes.start()
        self.wait_unless_stopped(lambda: all(node.get(MESH) for node in self.nodes), "all serve")
        self.generator.launch()

    def measure(self, step: str, work: Callable[[], str]) -> bool:
        self.step = step
        self.step_began = time.monotonic()
        self.progress_at = self.step_began + PROGRESS
        self.progress = ""
        if not self.options.profiles:
            return self.add_row(step, work)
        name = "-".join([str(self.proxies), *step.replace(":", "").split()])
        with self.nodes[-1].profiled(self.options.profiles / name):
            return self.add_row(step, work)

    def add_row(self, step: str, work: Callable[[], str]) -> bool:
        """Prints the row of a step. Its CPU time includes what the nodes do afterwards, and its
        wall time does not.
        """
        start = time.monotonic()
        cpu = self.nodes.cpu.read()
        own = self.generator_cpu.read()
        notes = self.generator.notes
        try:
            result = work()
            has_failed = False
        except (Failure, OSError, HTTPException, ValueError, StopIteration) as error:
            result = " ".join(f"FAILED: {self.stopped or error}".split())
            result += self.progress and f"; last seen: {self.progress}"
            has_failed = True
        seconds = time.monotonic() - start
        result = "; ".join(
            filter(None, [result, *(note for note in self.generator.notes if note not in notes)])
        )
        # Proxies that have connected cause certificates, insights and statuses for a while.
        longest = 10 if self.is_installed else 45
        limit = longest if step in ("connect", "kill the leader") else 2
        self.nodes.settle(limit, self.costs.background_cpu)
        cpu = self.nodes.cpu.read() - cpu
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
                self.nodes.proxies(),
                resident_bytes(self.generator) // MIB,
                result,
                has_failed,
            )
        )
        print(self.rows[-1], flush=True)
        self.options.json.write_text(json.dumps([asdict(row) for row in self.rows], indent=1))
        return not has_failed

    def grow(self) -> str:
        self.costs.begin_growth(self.proxies)
        instances = math.ceil(self.proxies / self.options.services)
        has_batches = self.costs.has_churn and bool(CONNECT_COSTS & set(self.options.only))
        fields = {"batches": True} if has_batches else {}
        pauses_churn = self.costs.has_churn and self.options.calm_growth
        if pauses_churn:
            self.generator.ask({"backgroundChurn": False})
        with self.nodes[-1].timed_writes() as writes:
            report = self.generator.step(
                "grow", instances=instances, timeout=self.timeout, **fields
            )
        if pauses_churn:
            self.generator.ask({"backgroundChurn": True})

        result = (
            f"{self.costs.added:,} new proxies, {report['responses']:,} responses, "
            f"{report['bytes'] / 1e6:,.0f} MB, {report['catalogues']:,} proxies have a catalogue; "
            f"a write meanwhile: p50 {1000 * statistics.median(writes):,.0f} ms, "
            f"at most {1000 * max(writes):,.0f} ms; "
            f"all configured after {report['connect']['max'] / 1000:.1f} s"
        )
        if pauses_churn:
            result += ", without churn"
        if has_batches:
            latency = report["propagation"]["request"]
            result += (
                f"; a new instance in use meanwhile: p50 {latency['p50']:,.0f} ms, "
                f"at most {latency['max']:,.0f} ms; last batch after {report['seconds']:.1f} s"
            )
        return result

    def change(self, step: str, **fields: object) -> str:
        times = self.generator.step(step, **{"timeout": "2m", **fields})["propagation"]
        latency = times["request"]
        percentiles = f"p50 {latency['p50']:,.0f} ms, p99 {latency['p99']:,.0f} ms"
        return f"{times['changes']} changes: {percentiles}"

    def check(self) -> str:
        findings = self.nodes[0].findings("--ignore", "backups,ports,disks")
        # Simulated proxies have no admin port.
        findings = [finding for finding in findings if finding["id"] != "calls-unknown"]
        if self.is_installed:
            # Its stored instances never connect, which `check` reports.
            unknown = sum(finding["id"] == "policies-unknown" for finding in findings)
            return f"{len(findings):,} findings, {unknown} of them policies-unknown"
        if findings:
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
        # A proxy on first use may use any service.
        if not self.is_installed and affected != clients:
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
        address = f"127.0.0.1:{leader.dp_port}"
        lost_before = self.generator.status()["lost"].get(address, 0)
        self.move = None
        for node in others:
            node.reset_peak_memory()
        # The leader's CPU time cannot be read after its exit.
        before = self.costs.read()
        leader.kill()

        def have_moved() -> bool:
            configured = self.generator.status()["configured"]
            self.step = f"kill the leader, {configured:,} proxies are configured"
            if configured < self.proxies:
                return False
            return sum(node.proxies() for node in others) >= self.proxies

        self.wait_unless_stopped(have_moved, "its proxies have moved")
        self.wait_unless_stopped(lambda: any(node.is_leader() for node in others), "a node leads")
        self.killed_streams += self.generator.status()["lost"].get(address, 0) - lost_before

        used = self.costs.read() - before
        shares = max(1, moved)
        # The proxies that have stayed have caused their share of the background meanwhile.
        background = self.costs.background_cpu * used.seconds * (1 - moved / self.proxies)
        peaks = [resident_bytes(node, "VmHWM") // MIB for node in others]
        self.move = Move((used.cpu - background) / shares, max(peaks))
        return (
            f"{moved:,} proxies moved, each for {1000 * used.cpu / shares:.2f} ms and "
            f"{used.sent / shares / 1000:,.1f} KB including the background, and "
            f"{1000 * self.move.cpu:.2f} ms without that of the others; "
            f"the other nodes have had up to {' and '.join(map(str, peaks))} MiB"
        )

    def sizing(self) -> str:
        if not self.move:
            raise Failure("the leader's proxies have not moved")
        time.sleep(REST)
        rest = Rest(self.costs.background_cpu, self.nodes.largest_mib())
        return formulas(self.proxies, self.costs.rest_without_proxies, rest, self.move)

    def lost_streams(self) -> str:
        others = sum(self.generator.status()["lost"].values()) - self.killed_streams
        result = f"lost streams: {self.killed_streams:,} of a killed leader, {others:,} others"
        if others:
            raise Failure(result)
        return result

    def restart(self) -> str:
        for node in self.nodes:
            if not node.is_running() and not self.stopped:
                node.launch()
        self.wait_unless_stopped(
            lambda: all(node.get(MESH) and node.proxies() >= 0 for node in self.nodes), "all serve"
        )
        return ""

    def steps(self) -> Iterator[tuple[str, str, Callable[[], str]]]:
        """The steps that follow each growth: the names that --only takes, the name of the row, and
        the work.
        """
        change = self.change
        churn = {"rate": 20, "for": "5s"}
        costs = self.costs
        yield " ".join(CONNECT_COSTS), "each proxy: connect", costs.connect
        background = partial(costs.background, self.options.background_seconds)
        yield "costs policies capacity", "each proxy: background", background
        yield "costs policies mesh-wide capacity", "each proxy: memory", costs.memory
        if self.is_installed:
            instances = partial(costs.change, "unusedInstances", 50)
            yield "costs", "each proxy: unused instance", instances
            yield "costs", "each proxy: unused policy", partial(costs.change, "unusedPolicy")
            yield "costs", "each proxy: new service", partial(costs.change, "newService")
        mesh_wide = partial(costs.change, "meshPolicy")
        yield "costs policies mesh-wide", "each proxy: mesh-wide policy", mesh_wide
        yield "costs", "each proxy: memory afterwards", costs.memory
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
        if self.options.scenario == "lists" and self.options.first_use:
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
        if len(self.nodes) == 1:
            return
        yield "kill capacity", "kill the leader", self.kill_leader
        yield "capacity", "sizing", self.sizing
        yield "kill capacity", "restart it", self.restart
        yield "kill", "endpoint afterwards", lambda: change("endpoints", times=2, pause="0s")

    def through_sizes(self) -> None:
        print(
            "| Proxies | Step | Wall s | Nodes' CPU s | Generator's CPU s "
            "| Nodes' MiB | Nodes' proxies | Generator's MiB | Result |\n" + "|---" * 9 + "|"
        )
        if not self.measure("set up", partial(self.costs.without_proxies, not self.is_installed)):
            return
        memory = [(0, float(self.memory()))]
        seconds = [(0, 0.0)]
        for wanted in self.options.sizes:
            fitting = min(
                wanted,
                largest(memory, self.memory() + self.spare_memory() - GIB),
                largest(seconds, self.deadline - time.monotonic()),
            )
            services = self.options.services
            size = wanted if fitting == wanted else int(fitting) // services * services
            start = time.monotonic()
            if size < wanted:
                print(
                    f"{wanted:,} proxies would exceed the memory or the time. "
                    f"About {max(0, fitting):,.0f} fit.",
                    flush=True,
                )
            if size <= self.proxies:
                return
            self.proxies = size
            if not self.measure("connect", self.grow):
                return
            for groups, name, work in self.steps():
                if not self.stopped and set(groups.split()) & set(self.options.only):
                    self.measure(name, work)
            memory.append((size, self.peak))
            seconds.append((size, time.monotonic() - start))
            if self.stopped:
                return
            self.measure("streams", self.lost_streams)


def largest(costs: list[tuple[int, float]], limit: float) -> float:
    """The size at which the line through the last two costs reaches the limit."""
    if len(costs) < 2 or costs[-1][1] <= costs[-2][1]:
        return math.inf
    (size_before, cost_before), (size, cost) = costs[-2:]
    return size + (limit - cost) * (size - size_before) / (cost - cost_before)


def shortage(options: argparse.Namespace) -> str | None:
    """Says why this machine cannot run the sizes, if that is certain before the start."""
    fewest = proxies_per_connection(options.sizes[-1])
    if options.per_connection < fewest:
        return (
            f"{options.sizes[-1]:,} proxies need more open files than the limit allows. "
            f"Raise it (ulimit -Hn), or pass --per-connection {fewest}"
        )

    available = memory_bytes("/proc/meminfo", "MemAvailable") - options.keep_free * GIB
    fixed = options.nodes * options.services * SERVICE_KIB * 1024
    each = (options.nodes * STORED_PROXY_KIB + CONNECTED_PROXY_KIB) * 1024
    needed = fixed + options.sizes[0] * each
    if needed > available:
        return (
            f"{options.sizes[0]:,} proxies need at least {needed / GIB:.1f} GiB, "
            f"and {max(0, available) / GIB:.1f} GiB are available. "
            f"Pass --sizes below {max(0, (available - fixed) / each):,.0f}, or a lower --keep-free"
        )
    return None


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    groups = [
        "costs",
        "idle",
        "lists",
        "metrics",
        "check",
        "diff",
        "backup",
        "churn",
        "policies",
        "mesh-wide",
        "first-use",
        "kill",
        "capacity",
    ]
    parser.add_argument(
        "--programs",
        type=real_path,
        default=PROGRAMS,
        help="the folder with ikada-cp and ikada-loadgen, and ikadactl for check, diff and backup",
    )
    parser.add_argument(
        "--loadgen",
        type=real_path,
        help="another ikada-loadgen, to measure the programs of an earlier release",
    )
    parser.add_argument(
        "--scenario",
        default="installed",
        choices=["installed", "lists", "outbounds"],
        help="proxies load services on first use among many policies, list reachable services, "
        "or have explicit outbounds to legacy services; default: %(default)s",
    )
    parser.add_argument("--nodes", type=int, default=3, choices=[1, 3], help="default: %(default)s")
    parser.add_argument(
        "--churn",
        type=float,
        default=2,
        help="the installed mesh's changes of instances a second; default: %(default)s",
    )
    parser.add_argument(
        "--calm-growth",
        action="store_true",
        help="pause those changes while proxies start, which shortens a large start",
    )
    parser.add_argument(
        "--stored-dataplanes",
        action="store_true",
        help="store the installed mesh's Dataplanes first, so that the proxies register none",
    )
    parser.add_argument("--generator", help="the generator that sidecars claim; default: their own")
    parser.add_argument(
        "--times",
        type=int,
        default=3,
        help="the most repetitions in a row of costs; default: %(default)s",
    )
    parser.add_argument(
        "--background-seconds",
        type=float,
        help="measure the background for this long; default: from batch to batch, "
        "which takes a second for each 100 proxies of a node",
    )
    parser.add_argument(
        "--profiles",
        type=real_path,
        help="a folder for each step's profiles of the last node; they distort the figures",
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
        help="the mode of the scenario lists; default: %(default)s",
    )
    parser.add_argument(
        "--first-use",
        type=int,
        default=12,
        help="the proxies that follow the whole mesh in the scenario lists; default: %(default)s",
    )
    parser.add_argument(
        "--per-connection",
        type=int,
        help="the proxies that share a connection; default: the fewest that the open files allow",
    )
    parser.add_argument(
        "--only",
        nargs="+",
        choices=groups,
        default=groups,
        help="the steps that follow each growth; default: all",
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
    if options.times < 1:
        parser.error("--times must be at least 1")
    if options.scenario != "lists":
        options.mesh_services = "Exclusive" if options.scenario == "installed" else "Disabled"
    multiples = options.sizes[:-1] if options.scenario == "installed" else options.sizes
    if (
        options.services <= 20
        or options.sizes != sorted(set(options.sizes))
        or options.sizes[0] <= 0
        or any(size % options.services for size in multiples)
    ):
        parser.error(
            "there must be more than 20 services, "
            "and the sizes must be rising multiples of their number, "
            "except for the last size of the installed mesh"
        )
    if options.keep and options.keep.exists():
        parser.error(f"{options.keep} exists already")
    options.per_connection = options.per_connection or proxies_per_connection(options.sizes[-1])
    if reason := shortage(options):
        parser.error(reason)
    return options


def real_path(text: str) -> Path:
    return Path(text).resolve()


def main() -> int:
    options = arguments()
    options.json.parent.mkdir(parents=True, exist_ok=True)
    print(
        f"{options.services:,} services, {options.per_connection} proxies on each connection, "
        f"{os.cpu_count()} cores",
        flush=True,
    )
    with tempfile.TemporaryDirectory() as temporary:
        folder = options.keep or Path(temporary)
        folder.mkdir(parents=True, exist_ok=True)
        run = Run(options, folder)
        try:
            for number in SIGNALS:
                signal.signal(number, run.interrupt)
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
