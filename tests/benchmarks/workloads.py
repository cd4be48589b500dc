"""Measures a machine with many workloads beside one with a single workload: the memory of each
further workload, and the time to connect.

Each workload is a cgroup with a port and a real sidecar. It needs root and nftables.
"""

import argparse
import socket
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from tests.system.harness import (
    HUB,
    GuardedMachine,
    Member,
    WorkloadSidecar,
    apps,
    enter_sandbox,
    inbound,
    memory_bytes,
    wait_until,
)
from tests.system.harness.hub import LOAD_ON_FIRST_USE, create_hub, start_mtls_node
from tests.system.harness.process import children

from .envoy import progress
from .request_cost import spread

# A round makes this many calls of each kind on each machine.
CONNECTIONS = 50
FIRST_PORT = 8000
# The number of Envoy's workers that `join` sets.
WORKERS = 2
MOST_WORKLOADS = 100
MEMORY_KINDS = {"Anonymous": "Pss_Anon", "With its share of files (PSS)": "Pss"}


@dataclass(frozen=True)
class Call:
    client: Member
    address: str
    port: int

    def microseconds(self) -> float:
        """Returns the time from `connect` to the first answer."""
        with self.client.socket() as stream:
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            began = time.perf_counter()
            stream.connect((self.address, self.port))
            answer = apps.call(stream)
            elapsed = time.perf_counter() - began
        assert answer == "200 ok", answer
        return elapsed * 1e6


def with_descendants(pid: int) -> list[int]:
    return [pid, *(found for child in children(pid) for found in with_descendants(child))]


def port_of(workload: WorkloadSidecar) -> int:
    return int(workload.dataplane["networking"]["inbound"][0]["port"])


class Bench:
    def __init__(self, folder: Path) -> None:
        self.node = start_mtls_node(folder, "Exclusive")
        self.outside_port = apps.serve("outside", apps.answer_briefly)
        self.remote, self.single, self.shared = (
            GuardedMachine(self.node, name, whole_machine=False)
            for name in ("remote", "single", "shared")
        )

        self.peer = self.add_workload(self.remote)
        for machine in (self.single, self.shared):
            self.use(self.add_workload(machine))

    def add_workload(self, machine: GuardedMachine) -> WorkloadSidecar:
        number = len(machine.workloads)
        name = f"{machine.name}-{number}"
        workload = machine.add_workload(name, f"--concurrency={WORKERS}", unit=f"{name}.service")

        port = workload.member.serve(name, apps.answer_briefly, FIRST_PORT + number)
        workload.dataplane["networking"]["inbound"] = [inbound(name, port, "tcp")]
        workload.load_services(LOAD_ON_FIRST_USE)
        self.node.apply_batch(workload.dataplane)
        workload.start()
        return workload

    def calls(self, workload: WorkloadSidecar) -> dict[str, Call]:
        own = workload.member
        peer = self.peer
        virtual_ip = wait_until(lambda: own.resolve(f"{peer.name}.svc.mesh.local"), "a name")
        return {
            "To a service's name": Call(own, virtual_ip, port_of(peer)),
            "To an address in the mesh": Call(own, self.remote.address, port_of(peer)),
            "From the mesh": Call(peer.member, workload.machine.address, port_of(workload)),
            "To the outside": Call(own, HUB, self.outside_port),
        }

    def use(self, workload: WorkloadSidecar) -> None:
        """Makes a round of calls. The mesh is strict, so those within it have mTLS."""
        for kind, call in self.calls(workload).items():
            wait_until(call.microseconds, f"{workload.name} can make the call: {kind}")
            for _ in range(CONNECTIONS):
                call.microseconds()

    def memory_mib(self) -> dict[str, float]:
        """Adds up the programs of all machines, because they share the pages of their files."""
        # Envoy's first flush of statistics allocates too.
        time.sleep(6)
        machines = (self.remote, self.single, self.shared)
        programs = [it for machine in machines for it in (machine.guard, *machine.workloads)]
        files = [f"/proc/{pid}/smaps_rollup" for it in programs for pid in with_descendants(it.pid)]
        return {
            kind: sum(memory_bytes(file, field) for file in files) / (1 << 20)
            for kind, field in MEMORY_KINDS.items()
        }

    def measure_memory(self, workloads: int) -> None:
        before = self.memory_mib()
        for number in range(2, workloads + 1):
            progress(f"adding workload {number}")
            self.use(self.add_workload(self.shared))
        after = self.memory_mib()

        print(f"| Memory of each further workload, up to {workloads} | MiB |\n|---|---|")
        for kind in MEMORY_KINDS:
            print(f"| {kind} | {(after[kind] - before[kind]) / (workloads - 1):.1f} |")
        print(flush=True)

    def measure_connections(self, rounds: int) -> None:
        """The machines take turns, so that a change of the host's speed affects both alike."""
        progress("connecting")
        alone = self.calls(self.single.workloads[0])
        among_many = self.calls(self.shared.workloads[-1])

        print(
            f"| From connect to the first answer, median and quartiles of {rounds} rounds "
            f"| One workload, µs | {len(self.shared.workloads)} workloads, µs "
            "| Ratio within a round |\n|---|---|---|---|"
        )
        for kind in alone:
            few, many = take_turns(rounds, alone[kind].microseconds, among_many[kind].microseconds)
            ratios = [slower / base for slower, base in zip(many, few, strict=True)]
            print(f"| {kind} | {spread(few, 0)} | {spread(many, 0)} | {spread(ratios, 2)} |")


def take_turns(rounds: int, *probes: Callable[[], float]) -> list[list[float]]:
    """Returns the median of each round, for each probe."""
    medians = defaultdict(list)
    for number in range(rounds):
        for probe in probes[:: -1 if number % 2 else 1]:
            medians[probe].append(median(probe() for _ in range(CONNECTIONS)))
    return [medians[probe] for probe in probes]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--workloads", type=int, default=20, help="on one machine [%(default)s]")
    parser.add_argument("--rounds", type=int, default=25, help="rounds of calls [%(default)s]")
    options = parser.parse_args()
    if options.rounds < 1 or not 2 <= options.workloads <= MOST_WORKLOADS:
        parser.error(f"--rounds must be 1 or more, and --workloads from 2 to {MOST_WORKLOADS}")

    folder = enter_sandbox()
    create_hub(folder)
    bench = Bench(folder)
    bench.measure_memory(options.workloads)
    bench.measure_connections(options.rounds)


if __name__ == "__main__":
    main()
