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
import re
import resource
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from functools import partial
from http.client import HTTPException
from pathlib import Path
from typing import Any

from ports import free_port

MESH = "/meshes/default"
MIB = 1 << 20
GIB = 1 << 30
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))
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


class StepError(Exception):
    """A step has a wrong result."""


def read(url: str, body: object = None) -> bytes:
    data = None if body is None else json.dumps(body).encode()
    with OPENER.open(
        urllib.request.Request(url, data, {"Content-Type": "application/json"}), timeout=120
    ) as response:
        return bytes(response.read())


def get(url: str) -> Any:
    return json.loads(read(url))


def kib_field(path: str, name: str) -> int:
    """A field of a file in /proc, in bytes. It is 0 for a process that has exited."""
    with contextlib.suppress(OSError):
        if found := re.search(rf"^{name}:\s+(\d+) kB", Path(path).read_text(), re.MULTILINE):
            return int(found[1]) << 10
    return 0


def available_memory() -> int:
    return kib_field("/proc/meminfo", "MemAvailable")


class Program:
    """A process whose CPU time is counted across restarts."""

    def __init__(
        self, command: list[str | Path], folder: Path, variables: dict[str, str] | None = None
    ) -> None:
        self.command = command
        self.folder = folder
        self.variables = variables or {}
        self.earlier_cpu = self.last_cpu = 0.0
        folder.mkdir()
        self.process = self.spawn()

    def spawn(self) -> "subprocess.Popen[str]":
        variables = {"HOME": str(self.folder), **self.variables}
        with (self.folder / "log").open("a") as log:
            return subprocess.Popen(
                self.command,
                cwd=self.folder,
                env=variables,
                stdin=subprocess.PIPE,
                stdout=self.output(log),
                stderr=log,
                text=True,
            )

    def output(self, log: Any) -> Any:
        return log

    def restart(self) -> None:
        self.earlier_cpu = self.cpu()
        self.last_cpu = 0.0
        self.process = self.spawn()

    def kill(self) -> None:
        self.cpu()
        self.process.kill()
        self.process.wait()

    def cpu(self) -> float:
        if self.process.returncode is None:
            with contextlib.suppress(OSError):
                fields = (
                    Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
                )
                self.last_cpu = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
        return self.earlier_cpu + self.last_cpu

    def memory(self) -> int:
        return (
            kib_field(f"/proc/{self.process.pid}/status", "VmRSS")
            if self.process.returncode is None
            else 0
        )


class Node(Program):
    def __init__(self, programs: Path, folder: Path, join: list[str | Path]) -> None:
        api, dp, diagnostics, peer = (free_port() for _ in range(4))
        self.api = f"http://127.0.0.1:{api}"
        self.diagnostics = f"http://127.0.0.1:{diagnostics}"
        self.dp = f"127.0.0.1:{dp}"
        self.peer = f"127.0.0.1:{peer}"
        variables = {
            "KUMA_API_SERVER_HTTP_INTERFACE": "127.0.0.1",
            "KUMA_API_SERVER_HTTP_PORT": str(api),
            "KUMA_API_SERVER_HTTPS_ENABLED": "false",
            "KUMA_DP_SERVER_PORT": str(dp),
            "KUMA_DIAGNOSTICS_SERVER_PORT": str(diagnostics),
            "KUMA_MONITORING_ASSIGNMENT_SERVER_ENABLED": "false",
            "IKADA_RAFT_LISTEN": self.peer,
            "IKADA_RAFT_ADVERTISE": self.peer,
            # The nodes wait for cores that they share, which the timeouts of `lan` would take for a
            # failure.
            "IKADA_RAFT_PROFILE": "wan",
            # Rebalancing after a restart would add its reconnects to the later steps.
            "IKADA_DP_SERVER_REBALANCE_INTERVAL": "0s",
        }
        super().__init__([programs / "ikada-cp", "run", *join], folder, variables)

    def proxies(self) -> int:
        return int(get(f"{self.diagnostics}/propagation?last=1")["proxies"])

    def is_leader(self) -> bool:
        status = get(f"{self.api}/cluster")
        return bool(status["node"] == status.get("leader"))


class Generator(Program):
    # Its latest notes, which count lost streams and late endpoints since its start.
    notes: tuple[str, ...] = ()

    def output(self, log: Any) -> Any:
        return subprocess.PIPE

    def run(self, step: str, **fields: object) -> Any:
        """Runs a step of the load generator, and returns its report."""
        assert self.process.stdin and self.process.stdout
        print(
            json.dumps({step: {"timeout": f"{STEP_LIMIT}s", **fields}}),
            file=self.process.stdin,
            flush=True,
        )
        line = self.process.stdout.readline()
        if not line:
            raise StepError(
                f"the load generator has exited: {(self.folder / 'log').read_text()[-500:]}"
            )
        report = json.loads(line)
        self.notes = tuple(report.get("notes", []))
        if "failed" in report:
            raise StepError(report["failed"])
        if missed := report.get("propagation", {}).get("missed"):
            raise StepError(f"{missed} ACKs are missing")
        return report

    def change(self, step: str, **fields: object) -> str:
        times = self.run(step, **{"timeout": "2m", **fields})["propagation"]
        return f"{times['changes']} changes: p50 {times['request']['p50']:,.0f} ms, p99 {times['request']['p99']:,.0f} ms"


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


class Run:
    """The nodes, the load generator, and a watchdog that kills them at the limit of memory or time."""

    def __init__(self, options: argparse.Namespace, folder: Path) -> None:
        self.options = options
        self.folder = folder
        self.nodes: list[Node] = []
        self.programs: list[Program] = []
        self.rows: list[Row] = []
        self.proxies = self.peak = 0
        self.deadline = time.monotonic() + 60 * options.minutes
        self.stopped: str | None = None
        threading.Thread(target=self.watch, daemon=True).start()

    def memory(self) -> int:
        return sum(program.memory() for program in self.programs)

    def spare_memory(self) -> float:
        return float(available_memory() - self.options.keep_free * GIB)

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
        for program in self.programs:
            program.kill()

    def wait_until(self, what: str, condition: Callable[[], object]) -> None:
        end = time.monotonic() + STEP_LIMIT
        while time.monotonic() < end and not self.stopped:
            with contextlib.suppress(OSError):
                if condition():
                    return
            time.sleep(0.5)
        raise StepError(f"gave up waiting until {what}")

    def add_node(self, join: list[str | Path]) -> Node:
        node = Node(self.options.programs, self.folder / f"node-{len(self.nodes)}", join)
        self.nodes.append(node)
        self.programs.append(node)
        self.wait_until(
            "the node serves", lambda: node.process.poll() is not None or get(node.api + MESH)
        )
        if node.process.returncode is not None:
            raise StepError(f"a node has exited: {(node.folder / 'log').read_text()[-500:]}")
        return node

    def start(self) -> None:
        options = self.options
        first = self.add_node([])
        (self.folder / "join-token").write_text(
            json.loads(read(f"{first.api}/cluster/join-tokens", {"validFor": "1h", "uses": 2}))[
                "token"
            ]
        )
        for _ in range(2):
            self.add_node(["--join", first.peer, "--join-token-file", self.folder / "join-token"])
        self.wait_until(
            "all are voters",
            lambda: sum(member["voter"] for member in get(f"{first.api}/cluster")["members"]) == 3,
        )
        scenario = {
            "name": "scale",
            "services": options.services,
            "instances": options.sizes[-1] // options.services,
            "reach": {"services": 20, "transparent": True},
            "mesh": {"meshServices": options.mesh_services},
            "proxiesPerConnection": options.per_connection,
            "firstUse": options.first_use,
        }
        (self.folder / "scenario.yaml").write_text(json.dumps(scenario))
        command = [
            options.loadgen or options.programs / "ikada-loadgen",
            "run",
            self.folder / "scenario.yaml",
            "--stdin",
            "--skip-verify",
        ]
        command += ["--api", first.api, "--cp-address", ",".join(node.dp for node in self.nodes)]
        self.generator = Generator(command, self.folder / "loadgen")
        self.programs.append(self.generator)

    def nodes_cpu(self) -> float:
        return sum(node.cpu() for node in self.nodes)

    def settle(self, seconds: float) -> None:
        """Waits until the nodes are quiet, for at most this long."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            before = self.nodes_cpu()
            time.sleep(0.5)
            if self.nodes_cpu() - before < QUIET * 0.5:
                return

    def measure(self, step: str, work: Callable[[], str]) -> bool:
        """Prints the row of a step. Its CPU time includes what the nodes do afterwards, and its
        wall time does not.
        """
        start = time.monotonic()
        cpu = self.nodes_cpu()
        own = self.generator.cpu()
        notes = self.generator.notes
        try:
            result = work()
            has_failed = False
        except (StepError, OSError, HTTPException, ValueError, StopIteration) as error:
            result = " ".join(f"FAILED: {self.stopped or error}".split())
            has_failed = True
        seconds = time.monotonic() - start
        result = "; ".join(
            filter(None, [result, *(note for note in self.generator.notes if note not in notes)])
        )
        # Proxies that have connected cause certificates, insights and statuses for a while.
        self.settle(45 if step in ("connect", "kill the leader") else 2)
        cpu = self.nodes_cpu() - cpu
        own = self.generator.cpu() - own
        memory = [node.memory() // MIB for node in self.nodes]
        self.rows.append(
            Row(
                self.proxies,
                step,
                seconds,
                cpu,
                own,
                memory,
                self.generator.memory() // MIB,
                result,
                has_failed,
            )
        )
        shown = f"{self.proxies:,} | {step} | {seconds:.2f} | {cpu:.2f} | {own:.1f} | {' '.join(map(str, memory))} | {self.rows[-1].generator_mib}"
        print(f"| {shown} | {result} |", flush=True)
        self.options.json.write_text(json.dumps([asdict(row) for row in self.rows], indent=1))
        return not has_failed

    def grow(self, proxies: int) -> str:
        added = proxies - self.proxies
        self.proxies = proxies
        report = self.generator.run("grow", instances=proxies // self.options.services)
        return f"{added:,} new proxies, {report['responses']:,} responses"

    def ctl(self, *arguments: str | Path, codes: tuple[int, ...] = (0,)) -> str:
        command = [
            self.options.programs / "ikadactl",
            "--no-config",
            "--address",
            self.nodes[0].api,
            *arguments,
        ]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode not in codes:
            raise StepError(
                f"ikadactl exited with {done.returncode}: {(done.stderr or done.stdout).strip()[:300]}"
            )
        return done.stdout

    def check(self) -> str:
        report = json.loads(
            self.ctl("check", "-o", "json", "--ignore", "backups,ports,disks", codes=(0, 1, 2))
        )
        if findings := [
            finding for check in report["checks"] for finding in check.get("findings", [])
        ]:
            raise StepError(
                "; ".join(
                    {
                        finding["id"]: f"{finding['subject']}: {finding['message']}"
                        for finding in findings
                    }.values()
                )
            )
        return "no findings"

    def diff(self) -> str:
        (self.folder / "policy.yaml").write_text(json.dumps(ONE_SERVICE_POLICY))
        impact = json.loads(self.ctl("diff", "-f", self.folder / "policy.yaml", "-o", "json"))[
            "impact"
        ]
        affected = len(impact["proxies"])
        clients = 20 * self.proxies // self.options.services
        if affected != clients:
            raise StepError(
                f"{affected} proxies are affected, but the service has {clients} clients"
            )
        return f"{affected} proxies are affected"

    def backup(self) -> str:
        file = self.folder / "backup"
        self.ctl("cluster", "snapshot", "save", file)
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
        return f"{sum(not line.startswith(b'#') for line in lines):,} series"

    def idle(self) -> str:
        time.sleep(5)
        return ""

    def first_use(self, is_connected: bool) -> str:
        report = self.generator.run("firstUse", connected=is_connected, timeout="2m")
        if is_connected:
            return f"{self.options.first_use} proxies, {report['bytes'] / self.options.first_use / MIB:.1f} MiB each"
        # A node that is killed before it deregisters them would leave their Dataplanes to the later
        # steps.
        self.wait_until(
            "they are deregistered",
            lambda: (
                get(f"{self.nodes[0].api}{MESH}/dataplanes?size=1&name=first-use")["total"] == 0
            ),
        )
        return ""

    def kill_leader(self) -> str:
        leader = next(node for node in self.nodes if node.is_leader())
        others = [node for node in self.nodes if node is not leader]
        moved = leader.proxies()
        leader.kill()
        self.wait_until(
            "its proxies have moved", lambda: sum(node.proxies() for node in others) >= self.proxies
        )
        return f"{moved:,} proxies moved"

    def restart(self) -> str:
        for node in self.nodes:
            if node.process.poll() is not None and not self.stopped:
                node.restart()
        self.wait_until(
            "all nodes serve",
            lambda: all(get(node.api + MESH) and node.proxies() >= 0 for node in self.nodes),
        )
        return "proxies per node: " + ", ".join(f"{node.proxies():,}" for node in self.nodes)

    def steps(self) -> Iterator[tuple[str, str, Callable[[], str]]]:
        """The steps that follow each growth: the name that --only takes, the name of the row, and
        the work.
        """
        change = self.generator.change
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
            "| Proxies | Step | Wall s | Nodes' CPU s | Generator's CPU s | Nodes' MiB | Generator's MiB | Result |\n"
            + "|---" * 8
            + "|"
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
                    f"{wanted:,} proxies would exceed the memory or the time. About {max(0, fitting):,.0f} fit.",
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


def per_connection(proxies: int) -> int:
    """The fewest proxies on one connection with which the load generator and two nodes stay within
    the open-file limit.
    """
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    return math.ceil(proxies / (0.9 * files))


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
        required=True,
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
            "there must be more than 20 services, and the sizes must be rising multiples of their number"
        )
    if options.keep and options.keep.exists():
        parser.error(f"{options.keep} exists already")
    options.per_connection = options.per_connection or per_connection(options.sizes[-1])
    return options


def real_path(text: str) -> Path:
    return Path(text).resolve()


def main() -> int:
    options = arguments()
    # Leaving through the exception kills the processes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    options.json.parent.mkdir(parents=True, exist_ok=True)
    print(
        f"{options.services:,} services, {options.per_connection} proxies on each connection, {os.cpu_count()} cores",
        flush=True,
    )
    with tempfile.TemporaryDirectory() as temporary:
        run = Run(options, options.keep or Path(temporary))
        try:
            run.folder.mkdir(parents=True, exist_ok=True)
            run.start()
            run.through_sizes()
        except (StepError, OSError) as error:
            run.stopped = run.stopped or str(error)
        finally:
            run.kill()
    if run.stopped:
        print(f"The run has ended early: {run.stopped}.")
    return int(bool(run.stopped) or any(row.has_failed for row in run.rows))


if __name__ == "__main__":
    sys.exit(main())
