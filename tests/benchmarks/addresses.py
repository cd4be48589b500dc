"""Measures a machine that has joined: a call by address beside two bare Envoys, a call to the
outside beside a machine without a mesh, and the cost of the other instances' addresses.

The machines are network namespaces with the real rules and Envoys. It needs root and nftables.
"""

import argparse
import os
import socket
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

from tests.system.harness import (
    HUB,
    GuardedMachine,
    Json,
    Machine,
    apps,
    dataplane,
    enter_sandbox,
    inbound,
    run,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.hub import LOAD_ON_FIRST_USE, create_hub, start_mtls_node
from tests.system.harness.machine import DEFAULT_PORTS
from tests.system.harness.process import children

from . import bare_envoys
from .envoy import BATCH, CONNECTIONS, DEADLINE, anonymous_mib, progress
from .request_cost import Route, cpu_by_round, cpu_cells, print_cpu_in_bursts

# A round makes this many calls, each on a new connection.
NEW_CONNECTIONS = 100
STATEFUL_FIREWALL = """
table inet filter {
  chain input { type filter hook input priority filter; ct state established,related accept; }
}
"""


class PlainMachine(Machine):
    """A machine without a mesh. Its proxy is never started."""

    def install_rules(self) -> None:
        pass


def answer_only_http(service: str, stream: socket.socket) -> None:
    """A handshake can arrive before the server's firewall has a new port. Without an answer, it
    would delay the next calls until Envoy's connect timeout.
    """
    if stream.recv(1, socket.MSG_PEEK).isalpha():
        apps.answer_briefly(service, stream)


def serve_on(machine: Machine) -> int:
    with machine.network():
        return apps.serve(machine.name, answer_only_http)


def call_anew(machine: Machine, address: str, port: int) -> int:
    with machine.network():
        for _ in range(NEW_CONNECTIONS):
            with socket.create_connection((address, port)) as stream:
                assert apps.call(stream) == "200 ok"
    return NEW_CONNECTIONS


def print_ratios(title: str, costs: dict[str, list[float]]) -> None:
    """The first row is the one that the others are compared with."""
    base = next(iter(costs.values()))
    print(f"| {title} | µs | Ratio within a round |\n|---|---|---|")
    for name, values in costs.items():
        print(f"| {name} | {cpu_cells(values, base)} |")
    print(flush=True)


def instance(number: int) -> Json:
    address = f"10.{100 + number // 62500}.{number // 250 % 250}.{1 + number % 250}"
    return dataplane(f"service-{number}", address, [inbound(f"service-{number}", 8080, "tcp")])


class Bench:
    def __init__(self, folder: Path, rounds: int) -> None:
        self.rounds = rounds
        self.node = start_mtls_node(folder, "Exclusive")
        self.client = GuardedMachine(self.node, "client", "--concurrency=2")
        self.server = GuardedMachine(self.node, "server", "--concurrency=2")
        self.port = serve_on(self.server)
        self.server.dataplane["networking"]["inbound"] = [inbound("server", self.port, "tcp")]

        self.node.apply_batch(self.client.dataplane, self.server.dataplane)
        for machine in (self.server, self.client):
            machine.load_services(LOAD_ON_FIRST_USE)
            machine.start()
        wait_until(self.call_by_address, "a call by address gets through the strict mesh")

    def call_by_address(self) -> bool:
        with self.client.connect(self.server.address, self.port) as stream:
            return apps.call(stream) == "200 ok"

    def measure_calls_by_address(self) -> None:
        progress("calling by address")
        near = PlainMachine(self.node, "near")
        far = PlainMachine(self.node, "far")
        pair = bare_envoys.start(near, serve_on(far), 2, far, is_http=False)
        sidecars = [
            pid
            for machine in (self.client, self.server)
            for pid in (machine.envoy_pid(), machine.pid, machine.guard.pid)
        ]

        targets: dict[Route, tuple[Machine, str, int]] = {}
        for name, pids, machine, address, port in (
            (
                "Two bare Envoys with mTLS",
                [envoy.pid for envoy in pair],
                near,
                "127.0.0.1",
                bare_envoys.CLIENT_PORT,
            ),
            ("A call by address", sidecars, self.client, self.server.address, self.port),
        ):
            streams = [machine.connect(address, port) for _ in range(CONNECTIONS)]
            targets[Route(name, pids, streams)] = (machine, address, port)

        print_cpu_in_bursts(list(targets), self.rounds)
        costs = cpu_by_round(list(targets), self.rounds, lambda route: call_anew(*targets[route]))
        print_ratios(
            "CPU time per call on a new connection", {it.name: costs[it] for it in targets}
        )
        for envoy in pair:
            envoy.stop()

    def measure_calls_to_the_outside(self) -> None:
        """No proxy takes part, so this counts the CPU time of the client and the server. That
        includes the kernel's work on their packets.
        """
        progress("calling the outside")
        port = apps.serve("outside", apps.answer_briefly)
        firewalled = PlainMachine(self.node, "firewalled")
        with firewalled.network():
            run("nft", STATEFUL_FIREWALL)
        machines: dict[str, Machine] = {
            "No mesh": PlainMachine(self.node, "plain"),
            "No mesh, and a firewall that tracks connections": firewalled,
            "A joined machine": self.client,
        }
        streams = {machine.name: machine.connect(HUB, port) for machine in machines.values()}

        def call_again(machine: Machine) -> int:
            for _ in range(1000):
                assert apps.call(streams[machine.name]) == "200 ok"
            return 1000

        # On one core, waking the other thread costs the same in every round.
        cores = os.sched_getaffinity(0)
        for thread in os.listdir("/proc/self/task"):
            os.sched_setaffinity(int(thread), [min(cores)])
        title = "CPU time per call to the outside"
        print_ratios(f"{title}, on an open connection", self.own_cpu(machines, call_again))
        print_ratios(
            f"{title}, on a new connection",
            self.own_cpu(machines, lambda machine: call_anew(machine, HUB, port)),
        )
        os.sched_setaffinity(0, cores)

    def own_cpu(
        self, machines: dict[str, Machine], send: Callable[[Machine], int]
    ) -> dict[str, list[float]]:
        costs = defaultdict(list)
        for number in range(self.rounds * 4):
            for name in list(machines)[:: -1 if number % 2 else 1]:
                before = time.process_time()
                count = send(machines[name])
                costs[name].append((time.process_time() - before) / count * 1e6)
        return costs

    def intercepted(self) -> str:
        with self.client.network():
            return run("nft", f"list set ip ikada destinations_{DEFAULT_PORTS.outbound}")

    def memory_after_a_start(self, instances: int) -> list[float]:
        self.client.start_cold(DEADLINE)
        wait_until_equal(
            lambda: self.intercepted().count(" . 8080"),
            instances,
            "the firewall has every instance",
            timeout=DEADLINE,
            interval=1,
        )
        wait_until(self.call_by_address, "a call by address gets through")
        # Envoy's first flush of statistics allocates too.
        time.sleep(6)
        guard = self.client.guard.pid
        programs = ([self.client.envoy_pid()], [self.client.pid], [guard, *children(guard)])
        return [sum(map(anonymous_mib, pids)) for pids in programs]

    def seconds_until_a_new_address_works(self, number: int) -> float:
        """Gives the server another port, and calls that until the strict mesh lets it through."""
        self.port = serve_on(self.server)
        inbounds = self.server.dataplane["networking"]["inbound"]
        inbounds.append(inbound(f"new-{number}", self.port, "tcp"))
        listed = f"{self.server.address} . {self.port}"

        # The node answers a write only when it has its warnings, which the proxies do not wait for.
        with ThreadPoolExecutor() as background:
            began = time.perf_counter()
            write = background.submit(self.node.apply_batch, self.server.dataplane)
            wait_until(lambda: listed in self.intercepted(), "the port is listed", interval=0.1)
            wait_until(self.call_by_address, "the port has mTLS", interval=0.05)
            seconds = time.perf_counter() - began
        write.result()
        return seconds

    def measure_growth(self, services: int) -> None:
        print(
            "| Other services | Envoy, MiB | `ikada-dp`, MiB | The guard and its `nft`, MiB "
            "| Until a new address works, median and longest of 5, s |\n|---|---|---|---|---|"
        )
        size = 0
        for goal in (20, services):
            progress(f"growing the mesh to {goal} services")
            for first in range(size, goal, BATCH):
                self.node.apply_batch(*map(instance, range(first, min(first + BATCH, goal))))
            size = goal

            memory = self.memory_after_a_start(size)
            waits = [self.seconds_until_a_new_address_works(size + n) for n in range(5)]
            cells = (f"{mib:.1f} |" for mib in memory)
            print(f"| {size:,} |", *cells, f"{median(waits):.2f}, {max(waits):.2f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", choices=("address", "outside", "growth"), help="one part")
    parser.add_argument("--rounds", type=int, default=25, help="rounds of calls [%(default)s]")
    parser.add_argument("--services", type=int, default=10000, help="at most [%(default)s]")
    options = parser.parse_args()
    if options.rounds < 1 or options.services < 20:
        parser.error("--rounds must be 1 or more, and --services 20 or more")

    folder = enter_sandbox()
    create_hub(folder)
    bench = Bench(folder, options.rounds)
    if options.only in (None, "address"):
        bench.measure_calls_by_address()
    if options.only in (None, "outside"):
        bench.measure_calls_to_the_outside()
    if options.only in (None, "growth"):
        bench.measure_growth(options.services)


if __name__ == "__main__":
    main()
