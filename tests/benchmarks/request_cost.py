"""Compares what a request costs on several routes to one application.

The routes take turns in short rounds, so that a change of the machine's speed affects all alike.
The first route is the one that the others are compared with.
"""

import contextlib
import itertools
import socket
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from statistics import median, quantiles

from tests.system.harness import apps, cpu_seconds

# A round of bursts sends this many requests on each connection.
BURSTS = 50
# A round at a fixed rate sends this many requests in all.
PACED_REQUESTS = 80


@dataclass(frozen=True, eq=False)
class Route:
    name: str
    # The processes of all proxies on the route.
    pids: list[int]
    streams: list[socket.socket]


def send_bursts(route: Route) -> int:
    """Sends on all connections at once, and returns the number of requests."""
    with contextlib.ExitStack() as stack:
        readers = [stack.enter_context(stream.makefile("rb")) for stream in route.streams]
        for _ in range(BURSTS):
            for stream in route.streams:
                apps.send(stream)
            for reader in readers:
                assert (response := apps.read(reader)).body == b"ok", response
    return BURSTS * len(route.streams)


def send_paced(route: Route, rate: int) -> list[float]:
    """Sends at a fixed rate, and returns each request's latency in seconds.

    A request that is late because of a slow response counts from the time at which it was due.
    """
    latencies = []
    due = time.perf_counter()
    for stream in itertools.islice(itertools.cycle(route.streams), PACED_REQUESTS):
        due += 1 / rate
        began = due
        if (pause := due - time.perf_counter()) > 0:
            time.sleep(pause)
            began = time.perf_counter()
        answer = apps.call(stream)
        latencies.append(time.perf_counter() - began)
        assert answer == "200 ok", f"{route.name}: {answer}"
    return latencies


def cpu_by_round(
    routes: list[Route], rounds: int, send: Callable[[Route], int]
) -> dict[Route, list[float]]:
    """Returns the proxies' CPU time per request in µs. `send` returns its number of requests."""
    costs = defaultdict(list)
    # This opens the connections between the proxies.
    for route in routes:
        send_bursts(route)
    for number in range(rounds):
        for route in routes[:: 1 if number % 2 else -1]:
            before = sum(map(cpu_seconds, route.pids))
            count = send(route)
            costs[route].append((sum(map(cpu_seconds, route.pids)) - before) / count * 1e6)
    return costs


def spread(values: list[float], digits: int) -> str:
    ordered = sorted(values)
    lower = ordered[len(values) // 4]
    upper = ordered[len(values) * 3 // 4]
    return f"{median(values):.{digits}f} ({lower:.{digits}f} to {upper:.{digits}f})"


def cpu_cells(costs: list[float], base: list[float]) -> str:
    ratios = [cost / least for cost, least in zip(costs, base, strict=True)]
    return f"{spread(costs, 0)} | {spread(ratios, 2)}"


def print_cpu_in_bursts(routes: list[Route], rounds: int) -> None:
    costs = cpu_by_round(routes, rounds, send_bursts)
    print(
        f"| CPU time per request, median and quartiles of {rounds} rounds | µs "
        "| Ratio within a round |\n|---|---|---|"
    )
    for route in routes:
        print(f"| {route.name} | {cpu_cells(costs[route], costs[routes[0]])} |")
    print(flush=True)


def print_added_latency(direct: Route, routes: list[Route], rounds: int, rate: int) -> None:
    """The added latency is a route's percentile minus the same percentile of `direct`."""
    latencies: defaultdict[Route, list[float]] = defaultdict(list)

    def send(route: Route) -> int:
        latencies[route] += send_paced(route, rate)
        return PACED_REQUESTS

    def milliseconds(route: Route, percentile: int) -> float:
        return quantiles(latencies[route], n=100, method="inclusive")[percentile - 1] * 1000

    costs = cpu_by_round([direct, *routes], rounds, send)
    print(
        f"| {len(latencies[direct]):,} requests at {rate}/s | Added latency, p50 in ms | p99 in ms "
        "| CPU time per request, µs | Ratio within a round |\n|---|---|---|---|---|"
    )
    for route in routes:
        added = (f"{milliseconds(route, at) - milliseconds(direct, at):.2f} |" for at in (50, 99))
        print(f"| {route.name} |", *added, f"{cpu_cells(costs[route], costs[routes[0]])} |")
    print(
        f"\nWithout a proxy, a request takes {milliseconds(direct, 50):.2f} ms at p50 and "
        f"{milliseconds(direct, 99):.2f} ms at p99.\n",
        flush=True,
    )
