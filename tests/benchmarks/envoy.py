"""Measures a sidecar with a real Envoy and transparent proxying: its cost as the mesh grows, and
the CPU time and latency of a request.

The mesh has HTTP services with one instance each, strict mTLS and the default policies. For the
starts, it also has an outbound access log, and each ten services have a team's MeshTimeout. The
sidecar calls 20 services, half by name and half by a cached address. It needs root and nftables.
"""

import argparse
import math
import re
import socket
import sys
import time
from collections import defaultdict
from pathlib import Path
from statistics import median

from tests.system.harness import (
    HUB,
    HubSidecar,
    Json,
    Machine,
    apps,
    cpu_seconds,
    dataplane,
    enter_sandbox,
    inbound,
    memory_bytes,
    paused,
    resource,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.hub import (
    LOAD_ALL,
    LOAD_ON_FIRST_USE,
    create_hub,
    start_mtls_node,
)

from . import bare_envoys
from .request_cost import Route, print_added_latency, print_cpu_in_bursts

IN_USE = 20
FIRST_PORT = 8000
DEADLINE = 3600
# Envoy's first flush of statistics allocates too. It comes after 5 s, and the idle time has one
# flush.
IDLE_SECONDS = 5
CONNECTIONS = 16
BATCH = 500
TEAM_SIZE = 10
BY_NAME = "First request by name, p50 in ms"
BY_ADDRESS = "First request by a cached address, p50 in ms"
Figures = defaultdict[str, list[float]]


def anonymous_mib(pid: int) -> float:
    return memory_bytes(f"/proc/{pid}/status", "RssAnon") / (1 << 20)


def progress(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def in_team(proxy: Json, service: int) -> Json:
    return proxy | {"labels": {"team": f"team-{service // TEAM_SIZE}"}}


def team_timeout(team: int) -> Json:
    """Returns a MeshTimeout for all calls of a team's proxies."""
    timeouts = {"http": {"requestTimeout": f"{20 + team}s"}}
    spec = {
        "targetRef": {"kind": "Dataplane", "labels": {"team": f"team-{team}"}},
        "to": [{"targetRef": {"kind": "Mesh"}, "default": timeouts}],
    }
    return resource("MeshTimeout", f"team-{team}", spec)


def access_log() -> Json:
    default = {"backends": [{"type": "File", "file": {"path": "/dev/null"}}]}
    return resource(
        "MeshAccessLog", "all", {"to": [{"targetRef": {"kind": "Mesh"}, "default": default}]}
    )


class Bench:
    def __init__(self, folder: Path, concurrency: int) -> None:
        self.concurrency = concurrency
        self.cp = start_mtls_node(folder, "Exclusive")
        # The certificate of a proxy names all its services, and a header of each request repeats
        # them. So the service under load has its own proxy.
        inbounds = [
            apps.served_inbound(f"service-{n}", FIRST_PORT + n, apps.answer_briefly)
            for n in range(IN_USE)
        ]
        self.server = HubSidecar(
            self.cp, dataplane("server", HUB, inbounds[:1]), f"--concurrency={concurrency}"
        )
        others = dataplane("others", HUB, inbounds[1:])
        others["networking"]["admin"] = {"port": 9911}
        self.others = HubSidecar(self.cp, others)
        self.client = Machine(self.cp, "client", f"--concurrency={concurrency}")
        self.client.dataplane = in_team(self.client.dataplane, 0)
        self.cp.apply_batch(self.server.dataplane, others, self.client.dataplane)
        self.size = IN_USE
        self.server.start()
        self.others.start()
        self.addresses = [self.virtual_ip(n) for n in range(IN_USE)]

    def virtual_ip(self, number: int) -> str:
        path = f"/meshes/default/meshservices/service-{number}"
        vips = wait_until(
            lambda: self.cp.get(path).get("status", {}).get("vips"),
            f"service-{number} has a virtual IP",
            timeout=DEADLINE,
        )
        return str(vips[0]["ip"])

    def grow(self, size: int) -> None:
        progress(f"growing the mesh to {size} services")
        for first in range(self.size, size, BATCH):
            numbers = range(first, min(first + BATCH, size))
            self.cp.apply_batch(
                *(
                    in_team(
                        dataplane(
                            f"service-{n}",
                            f"127.9.{n // 250}.{1 + n % 250}",
                            [inbound(f"service-{n}", 8080)],
                        ),
                        n,
                    )
                    for n in numbers
                )
            )
        teams = range(math.ceil(size / TEAM_SIZE))
        for first in teams[::BATCH]:
            self.cp.apply_batch(*map(team_timeout, teams[first : first + BATCH]))
        self.size = size

        def with_address() -> int:
            pages = (
                self.cp.get(f"/meshes/default/meshservices?size=1000&offset={offset}")
                for offset in range(0, size + 1, 1000)
            )
            services = (service for page in pages for service in page["items"])
            return sum(bool(service.get("status", {}).get("vips")) for service in services)

        # The client is a service too.
        wait_until_equal(
            with_address, size + 1, "every service has a virtual IP", timeout=DEADLINE, interval=1
        )

    def first_call(self, number: int, by_name: bool) -> float:
        """Returns the milliseconds from the DNS query or the connection until the response."""
        began = time.perf_counter()
        address = (
            self.client.resolve(f"service-{number}.svc.mesh.local")
            if by_name
            else self.addresses[number]
        )
        with self.client.connect(address, FIRST_PORT + number) as stream:
            answer = apps.call(stream)
            assert answer == "200 ok", f"service-{number} answers {answer}"
        return (time.perf_counter() - began) * 1000

    def measure_start(self, mode: str, figures: Figures) -> None:
        progress(f"starting a sidecar with {mode} and {self.size} services")
        self.client.load_services(mode)
        self.client.start_cold(DEADLINE)
        for number in range(IN_USE):
            figures[BY_ADDRESS if number % 2 else BY_NAME].append(
                self.first_call(number, by_name=not number % 2)
            )
            # A report to the control plane would otherwise delay the next call.
            time.sleep(0.02)
        programs = {"Envoy": self.client.envoy_pid(), "`ikada-dp`": self.client.pid}
        used = {name: cpu_seconds(pid) for name, pid in programs.items()}
        time.sleep(IDLE_SECONDS)
        for name, pid in programs.items():
            figures[f"{name}: anonymous memory, MiB"].append(anonymous_mib(pid))
            figures[f"{name}: CPU time from the start through the first calls, s"].append(
                used[name]
            )
            figures[f"{name}: idle CPU, millicores"].append(
                (cpu_seconds(pid) - used[name]) / IDLE_SECONDS * 1000
            )
        # This comes last, because the page itself takes memory.
        loaded = len(
            re.findall(
                r"^\S*service-\d+_\S*\.membership_total: 1$",
                self.client.admin("/stats?filter=membership_total"),
                re.MULTILINE,
            )
        )
        assert loaded == (self.size if mode == LOAD_ALL else IN_USE), (
            f"Envoy has endpoints for {loaded} of {self.size} services with {mode}"
        )
        listeners = self.client.admin("/config_dump?resource=dynamic_listeners&name_regex=.*8000")
        routes = self.client.admin("/config_dump?resource=dynamic_route_configs")
        assert '"timeout": "20s"' in routes, "the team's timeout does not apply"
        assert "/dev/null" in listeners, "the access log does not apply"
        self.client.stop()

    def measure_requests(self, rounds: int, rate: int) -> None:
        progress(f"sending {rounds} rounds of requests")
        self.client.load_services(LOAD_ON_FIRST_USE)
        self.client.start_cold()
        app_port = apps.serve("bare", apps.answer_briefly)
        pair = bare_envoys.start(self.client, app_port, self.concurrency)
        sidecars = [
            self.client.envoy_pid(),
            self.client.pid,
            self.server.envoy_pid(),
            self.server.pid,
        ]

        def connect(address: str, port: int) -> list[socket.socket]:
            return [self.client.connect(address, port) for _ in range(CONNECTIONS)]

        with paused(self.client.pid):
            held = connect(self.addresses[0], FIRST_PORT)
        assert all(apps.call(stream) == "200 ok" for stream in held)
        assert self.client.status_page("/services").json()["loadsByConnection"] == 1
        routes = [
            Route(
                "A bare pair of Envoys with mTLS and HTTP/2",
                [one.pid for one in pair],
                connect("127.0.0.1", bare_envoys.CLIENT_PORT),
            ),
            Route("Two sidecars", sidecars, connect(self.addresses[0], FIRST_PORT)),
            Route("Two sidecars, on connections that were held", sidecars, held),
        ]
        # The machine would redirect these connections, so they start on the hub.
        direct = [socket.create_connection((HUB, app_port)) for _ in range(CONNECTIONS)]
        print_cpu_in_bursts(routes, rounds)
        print_added_latency(Route("No proxy", [], direct), routes, rounds, rate)
        for process in (*pair, self.client):
            process.stop()


def print_table(mode: str, columns: dict[int, Figures], eager: Figures) -> None:
    """A latency is compared with that of `eager`, the sidecar that has loaded a mesh of 20 at its
    start.
    """
    print(f"| `{mode}`, medians |", *(f"{size:,} services |" for size in columns))
    print("|---" * (len(columns) + 1) + "|")
    for row in sorted(columns[IN_USE], key=lambda row: row in (BY_NAME, BY_ADDRESS)):
        values = [median(figures[row]) for figures in columns.values()]
        if row not in (BY_NAME, BY_ADDRESS):
            digits = 2 if row.endswith(", s") else 1
            print(
                f"| {row} | {values[0]:.{digits}f} |",
                *(f"{value:.{digits}f} ({value / values[0]:.2f}) |" for value in values[1:]),
            )
        else:
            print(
                f"| {row} |",
                *(f"{value:.1f} ({value - median(eager[row]):+.1f}) |" for value in values),
            )
    print(flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--on-first-use",
        type=int,
        nargs="*",
        default=[1000, 10000],
        metavar="SERVICES",
        help="the sizes besides 20 %(default)s",
    )
    parser.add_argument(
        "--all",
        type=int,
        nargs="*",
        default=[1000],
        metavar="SERVICES",
        help="the same for a sidecar that loads all %(default)s",
    )
    parser.add_argument(
        "--runs",
        type=int,
        default=3,
        help="starts per size; a large mesh with `all` gets one [%(default)s]",
    )
    parser.add_argument("--rounds", type=int, default=25, help="rounds of requests [%(default)s]")
    parser.add_argument(
        "--rate", type=int, default=250, help="requests per second for the latency [%(default)s]"
    )
    parser.add_argument(
        "--only",
        choices=("starts", "requests"),
        help="measure only one part; `requests` takes about a minute",
    )
    parser.add_argument(
        "--concurrency", type=int, default=2, help="Envoy's worker threads [%(default)s]"
    )
    options = parser.parse_args()
    sizes = {LOAD_ALL: {IN_USE, *options.all}, LOAD_ON_FIRST_USE: {IN_USE, *options.on_first_use}}
    if (
        min(sizes[LOAD_ALL] | sizes[LOAD_ON_FIRST_USE]) < IN_USE
        or min(options.runs, options.rounds, options.rate) < 1
    ):
        parser.error(
            f"a mesh needs {IN_USE} services or more, and --runs, --rounds and --rate 1 or more"
        )
    folder = enter_sandbox()
    create_hub(folder)
    bench = Bench(folder, options.concurrency)
    if options.only != "starts":
        bench.measure_requests(options.rounds, options.rate)
    if options.only == "requests":
        return
    bench.cp.apply_batch(access_log())
    results: dict[str, dict[int, Figures]] = {LOAD_ON_FIRST_USE: {}, LOAD_ALL: {}}
    for size in sorted(sizes[LOAD_ALL] | sizes[LOAD_ON_FIRST_USE]):
        bench.grow(size)
        for mode in (mode for mode in results if size in sizes[mode]):
            results[mode][size] = defaultdict(list)
            for _ in range(1 if mode == LOAD_ALL and size > IN_USE else options.runs):
                bench.measure_start(mode, results[mode][size])
    print(
        f"In parentheses are the ratio to {IN_USE} services, and a latency's excess over "
        f"`{LOAD_ALL}` with {IN_USE} services.\n"
    )
    for mode, columns in results.items():
        print_table(mode, columns, results[LOAD_ALL][IN_USE])


if __name__ == "__main__":
    main()
