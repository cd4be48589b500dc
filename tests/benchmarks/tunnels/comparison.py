"""Measures the paths in turns, so that a change of the machine's speed affects all alike.

A figure is the median of the rounds, with their quartiles. A ratio is taken within each round.
"""

import asyncio
import contextlib
import json
import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from statistics import median

from tests.system.harness import Failure, cpu_seconds, run, wait_until

from ..request_cost import spread
from .paths import CallPath, PathsMesh, Service
from .report import Goals, print_header, print_row
from .sites import network_of
from .web import time_call

GIB = 1 << 30
CONNECTIONS = 32
ROUND_TRIP_SECONDS = 0.05
# Within this time, the tunnels have measured the new delay of their link.
SETTLING_SECONDS = 3
# A pool has this long to refill before the next single connection or burst.
REST_SECONDS = 0.4


@dataclass(frozen=True)
class Work:
    """GiB or requests."""

    amount: float
    seconds: float


@dataclass(frozen=True)
class Sample:
    work: Work
    carriers_cpu: float
    path_cpu: float

    @property
    def rate(self) -> float:
        return self.work.amount / self.work.seconds


def in_turns[T](
    paths: list[CallPath], rounds: int, measure: Callable[[CallPath], T]
) -> dict[CallPath, list[T]]:
    results: dict[CallPath, list[T]] = {path: [] for path in paths}
    for number in range(rounds):
        first = number % len(paths)
        for path in paths[first:] + paths[:first]:
            results[path].append(measure(path))
    return results


def with_cpu(load: Callable[[CallPath], Work], path: CallPath) -> Sample:
    before = {pid: cpu_seconds(pid) for pid in path.pids()}
    work = load(path)
    used = {pid: cpu_seconds(pid) - then for pid, then in before.items()}
    return Sample(work, sum(used[pid] for pid in path.carriers()), sum(used.values()))


def ratios(values: list[float], bases: list[float]) -> list[float]:
    return [value / base for value, base in zip(values, bases, strict=True)]


def transfer(path: CallPath, seconds: int, flags: tuple[str, ...]) -> Work:
    target = ("--client=127.0.0.1", f"--port={path.ports[Service.BULK]}")

    def attempt() -> Work:
        output = run("iperf3", *target, f"--time={seconds}", "--json", *flags, timeout=seconds + 60)
        report = json.loads(output)
        if "error" in report:
            raise Failure(report["error"])
        received = report["end"]["sum_received"]
        return Work(received["bytes"] / GIB, received["seconds"])

    # iperf3 rejects a client until it has seen the end of the last one.
    return wait_until(attempt, f"iperf3 has run: {path.name}", timeout=10)


def compare_throughput(mesh: PathsMesh, rounds: int, seconds: int, goals: Goals) -> None:
    paths = [mesh.open, mesh.tunnel, mesh.ssh]

    def compare(title: str, *flags: str) -> None:
        load = partial(transfer, seconds=seconds, flags=flags)
        samples = in_turns(paths, rounds, partial(with_cpu, load))
        gigabits = {path: [one.rate * GIB * 8e-9 for one in samples[path]] for path in paths}
        shares = {path: ratios(gigabits[path], gigabits[mesh.open]) for path in paths}

        cpu = ("CPU seconds per GiB: carriers", "Whole path")
        print_header(title, "Gbit/s", "Share of the open ingress's", *cpu)
        for path in paths:
            print_row(
                path.name,
                spread(gigabits[path], 2),
                spread(shares[path], 2),
                spread([one.carriers_cpu / one.work.amount for one in samples[path]], 2),
                spread([one.path_cpu / one.work.amount for one in samples[path]], 2),
            )

        share = median(shares[mesh.tunnel])
        goals.add(f"{title}: 80% of the open ingress's throughput", f"{share:.0%}", share >= 0.8)

    def compare_directions(link: str) -> None:
        compare(f"{link}, to the site")
        compare(f"{link}, from the site", "--reverse")

    compare_directions("Unshaped link")
    with contextlib.ExitStack() as links:
        for path in paths:
            links.enter_context(path.sites[0].shaped("1gbit"))
        compare_directions("1 Gbit/s")


def send_requests(path: CallPath, service: Service, seconds: int, flags: tuple[str, ...]) -> Work:
    load = ("--threads=1", f"--connections={CONNECTIONS}", f"--duration={seconds}s")
    output = run("wrk", *load, "--timeout=30s", *flags, path.url(service))
    done = re.search(r"(\d+) requests in .*Requests/sec: *([\d.]+)", output, re.DOTALL)
    if not done or done[1] == "0" or re.search("Socket errors|Non-2xx", output):
        raise Failure(f"requests have failed: {path.name}\n{output}")
    return Work(int(done[1]), int(done[1]) / float(done[2]))


def compare_requests(mesh: PathsMesh, rounds: int, seconds: int, goals: Goals) -> None:
    paths = [mesh.open, mesh.tunnel, mesh.ssh]

    def compare(title: str, service: Service, *flags: str) -> None:
        load = partial(send_requests, service=service, seconds=seconds, flags=flags)
        in_turns(paths, 1, partial(load, seconds=1))
        samples = in_turns(paths, rounds, partial(with_cpu, load))
        whole = {path: [one.work.amount / one.path_cpu for one in samples[path]] for path in paths}
        carried = {
            path: [one.work.amount / one.carriers_cpu for one in samples[path]]
            for path in (mesh.tunnel, mesh.ssh)
        }

        print_header(title, "Requests a second", "Per CPU second: carriers", "Whole path")
        for path in paths:
            rates = spread([one.rate for one in samples[path]], 0)
            carriers = spread(carried[path], 0) if path in carried else ""
            print_row(path.name, rates, carriers, spread(whole[path], 0))
        advantage = ratios(carried[mesh.tunnel], carried[mesh.ssh])
        whole_advantage = ratios(whole[mesh.tunnel], whole[mesh.ssh])
        print_row("Tunnel / `ssh -R`", "", spread(advantage, 2), spread(whole_advantage, 2))

        goal = f"{title}: twice the requests of `ssh -R` per CPU second of the carriers"
        goals.add(goal, f"{median(advantage):.2f} times", median(advantage) >= 2)

    compare(f"HTTP service, {CONNECTIONS} kept connections", Service.HTTP)
    compare(f"TCP service, {CONNECTIONS} kept connections", Service.TCP)
    compare("TCP service, a new connection each", Service.TCP, "--header=Connection: close")


def connect_at_once(path: CallPath, count: int) -> list[float]:
    """Returns the round trips until each connection has its first answer."""

    async def call_all() -> list[float]:
        port = path.ports[Service.TCP]
        return await asyncio.gather(*(time_call("127.0.0.1", port) for _ in range(count)))

    time.sleep(REST_SECONDS)
    with network_of(path.client.site):
        return [seconds / ROUND_TRIP_SECONDS for seconds in asyncio.run(call_all())]


def compare_connections(mesh: PathsMesh, rounds: int, burst: int, goals: Goals) -> None:
    paths = [mesh.open, mesh.tunnel, mesh.ssh, mesh.closed_to_closed]
    with contextlib.ExitStack() as links:
        for site in {site for path in paths for site in path.sites}:
            links.enter_context(site.delayed(ROUND_TRIP_SECONDS))
        time.sleep(SETTLING_SECONDS)
        singles = in_turns(paths, rounds, lambda path: connect_at_once(path, 1)[0])
        # Only the first burst meets the small pool of a link at rest.
        first = {path: connect_at_once(path, burst) for path in paths}
        later = in_turns(paths, rounds, lambda path: max(connect_at_once(path, burst)))

    print_header(
        f"Round trips of {ROUND_TRIP_SECONDS * 1000:.0f} ms until the first answer",
        "One connection",
        f"{burst} at once after a rest: median",
        "Slowest",
        "Slowest of later bursts",
    )
    for path in paths:
        after_rest = (f"{median(first[path]):.1f}", f"{max(first[path]):.1f}")
        print_row(path.name, spread(singles[path], 1), *after_rest, spread(later[path], 1))

    for name, figures in (
        ("A new connection", singles),
        (f"The median of {burst} at once after a rest", first),
        ("The slowest of later bursts", later),
    ):
        added = round(median(figures[mesh.tunnel]) - median(figures[mesh.open]), 1)
        goals.add(f"{name} adds at most one round trip", f"{added:+.1f}", added <= 1)
