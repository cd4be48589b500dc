"""Measures what diff, apply, why, check, convert and pages of the GUI cost in a large mesh.

Each question is first asked of a node that has just restarted, and again after one write. A CPU
time is that of the node and ikadactl together. The exit code is 1 if an answer is incomplete,
unless it comes from the baseline.
"""

import argparse
import contextlib
import json
import re
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path
from resource import RUSAGE_CHILDREN, getrusage
from subprocess import CompletedProcess, TimeoutExpired
from typing import Any

from tests.system.harness import PROGRAMS, Failure, Json, attempt, cpu_seconds, resource

from .adopted_mesh import CALLERS, adopted_services, begin_adoption
from .measured_nodes import MIB, read, resident_bytes
from .scale import real_path
from .stored_mesh import CLIENTS, INSTANCES, MESH, StoredMesh, instance, service_name, to_mesh

# The questions are about this service, which has no route. The next one may call it.
SERVICE = 7
# The other writes change this service, which is in the first zone.
WRITTEN_SERVICE = 12
MIN_SERVICES = 30
PAGE_SIZE = 50
# An answer that continues where it was cut short gets this many requests.
MAX_REQUESTS = 10
WRITES = 31
COMMAND_SECONDS = 600
SAMPLE_SECONDS = 0.01
IDLE_SECONDS = 20
# How `apply` says that a part of its preview is missing.
UNKNOWN_WARNING = re.compile(r"^.*(unknown|not all \w+ were).*$", re.MULTILINE)
REST = "rest"
ADOPT = "adopt"


class IncompleteAnswer(Failure):
    """An answer says that it has left something out."""


def ensure_complete(reasons: list[str]) -> None:
    if reasons:
        raise IncompleteAnswer(reasons[0])


class MeshUser:
    """Asks as a user does. Each question raises a `Failure` unless its answer is complete."""

    def __init__(self, mesh: StoredMesh, is_baseline: bool) -> None:
        self.mesh = mesh
        self.node = mesh.node
        self.is_baseline = is_baseline
        self.narrowed: set[int] = set()
        # A global has other names than its zones.
        found = self.node.get(f"{MESH}/dataplanes?size=1&name={service_name(SERVICE)}-0")
        self.proxy = f"{MESH}/dataplanes/{found['items'][0]['name']}"

    def ctl(self, *arguments: object) -> CompletedProcess[str]:
        return attempt(*self.node.ctl_command(*arguments), timeout=COMMAND_SECONDS)

    def ctl_json(self, *arguments: object) -> Any:
        done = self.ctl(*arguments, "-o", "json")
        if not done.stdout:
            raise Failure(done.stderr)
        return json.loads(done.stdout)

    def get(self, path: str) -> Any:
        return json.loads(read(self.node.api + path))

    def changed_permission(self, service: int) -> Json:
        """Takes the last client away, or gives it back."""
        self.narrowed ^= {service}
        return self.mesh.permission(service, CLIENTS - (service in self.narrowed))

    def diff(self, policy: Json) -> None:
        impact = self.ctl_json("diff", "-f", self.node.write_resources(policy))["impact"]
        ensure_complete(impact["incomplete"] + impact["unreachable"]["incomplete"])
        affected = sum(proxy["type"] == "Dataplane" for proxy in impact["proxies"])
        if affected != self.mesh.services * INSTANCES:
            raise Failure(f"every sidecar changes, but diff lists {affected:,}")

    def diff_route(self) -> None:
        self.diff(self.mesh.route(SERVICE))

    def diff_mesh(self) -> None:
        self.diff(resource("MeshTimeout", "all", {"to": to_mesh({"connectionTimeout": "3s"})}))

    def diff_permission(self) -> None:
        client = {"type": "Exact", "value": f"spiffe://default/{service_name(SERVICE)}"}
        rules = [{"default": {"deny": [{"spiffeID": client}]}}]
        self.diff(resource("MeshTrafficPermission", "deny-one", {"rules": rules}))

    def apply(self) -> None:
        done = self.ctl("apply", "-f", self.node.write_resources(self.changed_permission(SERVICE)))
        if done.returncode:
            raise Failure(done.stderr)
        ensure_complete([line[0] for line in UNKNOWN_WARNING.finditer(done.stderr)])

    def why(self) -> None:
        calls = self.ctl_json("why", service_name(SERVICE + 1), service_name(SERVICE))["calls"]
        if not calls:
            raise Failure("why finds no call")
        ensure_complete([call["reason"] for call in calls if call["verdict"] != "allowed"])

    def proxy_page(self) -> None:
        self.get(f"{self.proxy}/_overview")
        self.get(f"{self.proxy}/_effect")
        page = self.get(f"{self.proxy}/_ports?direction=outbound&size={PAGE_SIZE}")
        self.get(f"{self.proxy}/_ports?direction=inbound")
        if len(page["ports"]) < min(PAGE_SIZE, self.mesh.services):
            raise IncompleteAnswer(page.get("error", "the page lacks ports"))

    def check(self) -> None:
        checks = {check["topic"]: check for check in self.ctl_json("check")["checks"]}
        if "policies" not in checks:
            raise Failure("the policies were not checked")
        findings = checks["policies"]["findings"]
        ensure_complete([it["message"] for it in findings if it["id"].endswith("-unknown")])

    def policy_list(self) -> None:
        effects = self.get(f"{MESH}/_effects")
        health = self.get(f"{MESH}/_policy-health")

        if effects["unchecked"]:
            raise IncompleteAnswer(f"{effects['unchecked']:,} policies were not checked")
        found = [it["effect"] for it in effects["items"]]
        ensure_complete([it["unexamined"] for it in found if it.get("unexamined")])
        reasons = [it["health"].get("reason", "") for it in health["items"]]
        ensure_complete([reason for reason in reasons if "not checked" in reason])

    def adoption(self) -> None:
        services = self.ctl_json("adopt", "status")["services"]
        if len(services) != self.mesh.services:
            raise IncompleteAnswer(f"the status lists {len(services):,} services")

        callers = sum(len(it["plainText"]) for it in services)
        if callers != len(adopted_services(self.mesh)) * INSTANCES * CALLERS:
            raise IncompleteAnswer(f"the status lists {callers:,} callers")

    def convert(self) -> None:
        with tempfile.TemporaryDirectory(dir=self.node.folder) as folder:
            done = self.ctl("convert", "--steps", folder)
            if done.returncode or not Path(folder, "plan.json").exists():
                raise Failure(done.stderr or done.stdout)

    def write_permission(self) -> None:
        policy = self.changed_permission(WRITTEN_SERVICE)
        self.node.fetch(f"{MESH}/meshtrafficpermissions/{policy['name']}", "PUT", policy)

    def add_and_delete_instance(self) -> None:
        extra = instance(WRITTEN_SERVICE, INSTANCES)
        path = f"{MESH}/dataplanes/{extra['name']}"
        self.mesh.zones[0].fetch(path, "PUT", extra)
        self.mesh.zones[0].fetch(path, "DELETE")


# The title and the question of each name that --only takes.
QUESTIONS: dict[str, tuple[str, Callable[[MeshUser], None]]] = {
    "diff-route": ("`diff` of a route to one service", MeshUser.diff_route),
    "diff-mesh": ("`diff` of a mesh-wide policy", MeshUser.diff_mesh),
    "diff-permission": ("`diff` of a mesh-wide denial", MeshUser.diff_permission),
    "apply": ("`apply` of one permission", MeshUser.apply),
    "why": ("`why`", MeshUser.why),
    "proxy": ("A proxy's page", MeshUser.proxy_page),
    "check": ("`check`", MeshUser.check),
    "policies": ("The GUI's list of policies", MeshUser.policy_list),
    "convert": ("`convert --steps`", MeshUser.convert),
    ADOPT: ("`adopt status`", MeshUser.adoption),
}
RESUMABLE = (MeshUser.check, MeshUser.policy_list)


@dataclass
class ResultRow:
    title: str
    value: float
    unit: str
    # Only an answer has these: how far the node's memory rose, and why it is incomplete.
    peak_mib: float | None = None
    failure: str = ""
    requests: int = 1

    def cells(self) -> list[str]:
        value = f"{self.value:,.{3 if self.unit == 'CPU s' else 2}f} {self.unit}"
        if self.peak_mib is None:
            return [value, "", ""]
        verdict = "yes" if self.requests == 1 else f"after {self.requests} requests"
        return [value, f"{self.peak_mib:,.0f}", f"NO: {self.failure}" if self.failure else verdict]

    def ratio_to(self, baseline: ResultRow) -> str:
        if self.failure or not baseline.value:
            return ""
        return f"{'< ' if baseline.failure else ''}{self.value / baseline.value:.3g}"


def anonymous_mib(user: MeshUser) -> float:
    return resident_bytes(user.node, "RssAnon") / MIB


def used_cpu_seconds(user: MeshUser) -> float:
    """The time of the node, and of the children that have exited."""
    children = getrusage(RUSAGE_CHILDREN)
    return cpu_seconds(user.node.pid) + children.ru_utime + children.ru_stime


def ask_until_complete(user: MeshUser, ask: Callable[[MeshUser], None]) -> tuple[str, int]:
    """Returns why the last answer is incomplete, if it is, and the number of requests."""
    limit = MAX_REQUESTS if ask in RESUMABLE and not user.is_baseline else 1
    for requests in range(1, limit + 1):
        try:
            ask(user)
            return "", requests
        except (Failure, OSError, HTTPException, TimeoutExpired) as error:
            failure = " ".join(str(error).split())[:160] or type(error).__name__
            if not isinstance(error, IncompleteAnswer):
                break
    return failure, requests


def measure_answer(user: MeshUser, title: str, ask: Callable[[MeshUser], None]) -> ResultRow:
    memory = anonymous_mib(user)
    peak = memory
    cpu = used_cpu_seconds(user)
    with ThreadPoolExecutor(1) as pool:
        pending = pool.submit(ask_until_complete, user, ask)
        # What the node does after its answer counts too.
        quiet = pool.submit(user.mesh.nodes.settle, COMMAND_SECONDS)
        while wait([quiet], SAMPLE_SECONDS).not_done:
            peak = max(peak, anonymous_mib(user))
    return ResultRow(title, used_cpu_seconds(user) - cpu, "CPU s", peak - memory, *pending.result())


def measure_writes(title: str, write: Callable[[], None]) -> ResultRow:
    times = []
    for _ in range(WRITES):
        start = time.perf_counter()
        write()
        times.append(time.perf_counter() - start)
        # The controllers follow each write.
        time.sleep(0.1)
    return ResultRow(f"{title}, p50", 1000 * statistics.median(times), "ms")


def measure_rest(user: MeshUser, title: str, pause_seconds: float) -> Iterator[ResultRow]:
    time.sleep(pause_seconds)
    cpu = cpu_seconds(user.node.pid)
    time.sleep(IDLE_SECONDS)
    cores = (cpu_seconds(user.node.pid) - cpu) / IDLE_SECONDS
    yield ResultRow(f"Idle CPU {title}", 1000 * cores, "millicores")
    yield ResultRow(f"Memory at rest {title}", anonymous_mib(user), "MiB")


def measure_question(user: MeshUser, name: str) -> Iterator[ResultRow]:
    title, ask = QUESTIONS[name]
    user.mesh.restart()
    yield measure_answer(user, f"{title}, first", ask)

    user.write_permission()
    user.mesh.settle()
    yield measure_answer(user, f"{title}, later", ask)


def measure(user: MeshUser, options: argparse.Namespace) -> Iterator[ResultRow]:
    for name in QUESTIONS:
        if name in options.only and name != ADOPT:
            yield from measure_question(user, name)

    if REST in options.only:
        user.mesh.restart()
        yield from measure_rest(user, "after a start", 0)
        yield measure_writes("PUT of a permission", user.write_permission)
        yield measure_writes("PUT and DELETE of a Dataplane", user.add_and_delete_instance)

        for fill_caches in (MeshUser.why, MeshUser.check):
            ask_until_complete(user, fill_caches)
        yield from measure_rest(user, "after answers", options.pause)

    # It changes the mesh, so it is the last. Release 0.6.0 has no adoption.
    if ADOPT in options.only and not user.is_baseline:
        begin_adoption(user.mesh)
        yield from measure_question(user, ADOPT)


@contextlib.contextmanager
def running_mesh(programs: Path, services: int, has_zones: bool) -> Iterator[StoredMesh]:
    with (
        tempfile.TemporaryDirectory() as folder,
        contextlib.closing(StoredMesh(programs, Path(folder), services, has_zones)) as mesh,
    ):
        start = time.monotonic()
        mesh.start()
        seconds = time.monotonic() - start
        print(f"{programs}: stored {services:,} services in {seconds:.0f} s", file=sys.stderr)
        yield mesh


def print_row(*cells: str) -> None:
    print("|", " | ".join(cells), "|", flush=True)


def run_size(services: int, options: argparse.Namespace) -> bool:
    """Prints the table of one size, and returns whether all answers were complete."""
    columns = [f"{services:,} services", "Cost", "MiB more", "Complete"]
    baseline = {}
    if options.baseline:
        columns += ["Baseline's cost", "MiB more", "Complete", "Ratio"]
        with running_mesh(options.baseline, services, options.zones) as mesh:
            for row in measure(MeshUser(mesh, is_baseline=True), options):
                baseline[row.title] = row
                print(f"baseline: {row.title}:", *row.cells(), sep="  ", file=sys.stderr)

    is_complete = True
    with running_mesh(options.programs, services, options.zones) as mesh:
        print_row(*columns)
        print_row(*["---"] * len(columns))
        for row in measure(MeshUser(mesh, is_baseline=False), options):
            old = baseline.get(row.title)
            print_row(row.title, *row.cells(), *([*old.cells(), row.ratio_to(old)] if old else []))
            is_complete &= not row.failure
        print()

        if options.keep_running and services == options.sizes[-1]:
            print(f"The GUI is at {mesh.node.api}/gui/ until Ctrl-C.", flush=True)
            with contextlib.suppress(KeyboardInterrupt):
                signal.pause()
    return is_complete


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--sizes", type=int, nargs="+", default=[1000, 10_000], help="the services %(default)s"
    )
    names = [*QUESTIONS, REST]
    parser.add_argument(
        "--only",
        nargs="*",
        choices=names,
        default=names,
        help=f"what to measure, which may be nothing; {REST} is writes, idle CPU and memory [all]",
    )
    parser.add_argument(
        "--programs",
        type=real_path,
        default=PROGRAMS,
        metavar="DIR",
        help="the folder with ikada-cp and ikadactl",
    )
    parser.add_argument(
        "--baseline",
        type=real_path,
        metavar="DIR",
        help="also measure the programs of an older release, and print the ratios",
    )
    parser.add_argument("--zones", action="store_true", help="ask a global with two zones")
    parser.add_argument(
        "--pause",
        type=float,
        default=150,
        metavar="SECONDS",
        help="the time from the last answer until the node counts as at rest [%(default)s]",
    )
    parser.add_argument(
        "--keep-running",
        action="store_true",
        help="print the URL of the last mesh's GUI, and wait for Ctrl-C",
    )

    options = parser.parse_args()
    if min(options.sizes) < MIN_SERVICES:
        parser.error(f"a mesh needs at least {MIN_SERVICES} services")
    if options.pause < 0:
        parser.error("--pause must not be negative")
    for folder in filter(None, [options.programs, options.baseline]):
        for name in ("ikada-cp", "ikadactl"):
            if not (folder / name).is_file():
                parser.error(f"{folder} has no {name}")
    return options


def main() -> int:
    options = arguments()
    # Leaving through the exception kills the nodes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    results = [run_size(services, options) for services in options.sizes]
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main())
