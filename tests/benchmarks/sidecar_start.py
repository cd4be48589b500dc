"""Measures the CPU time that a node spends on the start of a real sidecar in a company's mesh.

Transparent sidecars register one after another, beside one that is already connected. The time
includes the writes that follow a start. With a baseline, both nodes run at once and their sidecars
take turns. It needs root and nftables.
"""

import argparse
import contextlib
import time
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median

from tests.system.harness import PROGRAMS, Machine, cpu_seconds, enter_sandbox, inbound, wait_until
from tests.system.harness.hub import LOAD_ON_FIRST_USE, create_hub

from .company import HUBS, MESH, MIN_SERVICES, PORT, Company
from .measured_nodes import Nodes
from .scale import real_path

STARTS = 10
# A node writes the counters of a proxy's insight 10 s after it has connected.
AFTERMATH_SECONDS = 12
IDLE_SECONDS = 10
POLL_SECONDS = 0.02
SEED = 1
# These services have a MeshService and have lost their instances.
EMPTY_SERVICES = slice(HUBS, HUBS + STARTS)
CASES = ("first-instance", "new-service")


@dataclass
class StartSeries:
    """The starts on one node. Times are in seconds."""

    mesh: Nodes
    sidecars: list[Machine]
    node_cpu: float = 0
    # The part of that for the node's timers, and for the pings and reports of running sidecars.
    idle_cpu: float = 0
    until_ready: list[float] = field(default_factory=list)
    envoy_cpu: list[float] = field(default_factory=list)
    dp_cpu: list[float] = field(default_factory=list)

    def start(self, number: int) -> None:
        sidecar = self.sidecars[number]
        began = time.monotonic()
        sidecar.launch()
        wait_until(sidecar.is_ready, f"{sidecar.name} is ready", timeout=60, interval=POLL_SECONDS)

        self.until_ready.append(time.monotonic() - began)
        self.envoy_cpu.append(cpu_seconds(sidecar.envoy_pid()))
        self.dp_cpu.append(cpu_seconds(sidecar.pid))

    def figures(self) -> dict[str, float]:
        return {
            "CPU time of the node, mean": (self.node_cpu - self.idle_cpu) / STARTS,
            "The same with the node's idle work": self.node_cpu / STARTS,
            "Time until the sidecar is ready, median": median(self.until_ready),
            "CPU time of Envoy until then, median": median(self.envoy_cpu),
            "CPU time of `ikada-dp` until then, median": median(self.dp_cpu),
        }


def new_sidecar(mesh: Nodes, service: str) -> Machine:
    # The name is also that of a network namespace, so it differs between the meshes.
    sidecar = Machine(mesh[0], f"{service}-{mesh[0].folder.name}")
    sidecar.dataplane["labels"] = {"app": service, "team": "team-0"}
    sidecar.dataplane["networking"]["inbound"] = [inbound(service, PORT)]
    sidecar.load_services(LOAD_ON_FIRST_USE)
    return sidecar


def start_mesh(programs: Path, folder: Path, company: Company) -> Nodes:
    folder.mkdir()
    for name in ("ikada-dp", "envoy"):
        (folder / name).symlink_to(folder.parent / name)

    mesh = Nodes(programs, folder, 1)
    mesh.start()
    company.store_in(mesh[0])
    mesh[0].delete_batch(*company.instances(company.services[EMPTY_SERVICES]))

    # A node builds the catalogue for its first sidecar.
    new_sidecar(mesh, company.services[-1].name).start()
    return mesh


def idle_cores(meshes: list[Nodes]) -> list[float]:
    before = [mesh.cpu.read() for mesh in meshes]
    time.sleep(IDLE_SECONDS)
    return [
        (mesh.cpu.read() - used) / IDLE_SECONDS for mesh, used in zip(meshes, before, strict=True)
    ]


def measure(meshes: list[Nodes], services: list[str], profile: Path | None) -> list[StartSeries]:
    series = [StartSeries(mesh, [new_sidecar(mesh, it) for it in services]) for mesh in meshes]

    # Earlier starts and stops must not count as idle work.
    time.sleep(AFTERMATH_SECONDS)
    idle_before = idle_cores(meshes)
    cpu_before = [mesh.cpu.read() for mesh in meshes]

    began = time.monotonic()
    with meshes[0][0].profiled(profile) if profile else contextlib.nullcontext():
        for number in range(STARTS):
            for one in series[:: 1 if number % 2 else -1]:
                one.start(number)
        starting_seconds = time.monotonic() - began

        time.sleep(AFTERMATH_SECONDS)
        for one, used in zip(series, cpu_before, strict=True):
            one.node_cpu = one.mesh.cpu.read() - used

    # The idle work grows with each sidecar that is connected.
    for one, before, after in zip(series, idle_before, idle_cores(meshes), strict=True):
        one.idle_cpu = (before + after) / 2 * starting_seconds + after * AFTERMATH_SECONDS

    for mesh in meshes:
        for service in services:
            status = mesh[0].get(f"{MESH}/meshservices/{service}")["status"]
            assert status["vips"], f"{service} has no virtual IP"
            assert status["dataplaneProxies"]["connected"] == 1, f"{service}: {status}"

    for one in series:
        for sidecar in one.sidecars:
            sidecar.stop()
    return series


def print_table(case: str, measured: StartSeries, baseline: StartSeries | None = None) -> None:
    columns = [f"One of {STARTS} starts, `{case}`", "ms"]
    if baseline:
        columns += ["Baseline, ms", "Ratio"]
    print("|", " | ".join(columns), "|")
    print("|---" * len(columns) + "|")

    for row, seconds in measured.figures().items():
        cells = [row, f"{seconds * 1000:.1f}"]
        if baseline:
            base = baseline.figures()[row]
            cells += [f"{base * 1000:.1f}", f"{seconds / base:.2f}"]
        print("|", " | ".join(cells), "|")
    print(flush=True)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--services", type=int, default=1000, help="the mesh's size [%(default)s]")
    parser.add_argument("--only", choices=CASES, help="measure only one kind of start")
    parser.add_argument(
        "--baseline",
        type=real_path,
        metavar="DIR",
        help="also measure the ikada-cp of an older release, and print the ratios",
    )
    parser.add_argument(
        "--profiles",
        type=real_path,
        metavar="DIR",
        help="save profiles of the node, which adds to its CPU time",
    )

    options = parser.parse_args()
    if options.services < MIN_SERVICES:
        parser.error(f"a mesh needs at least {MIN_SERVICES} services")
    for name in ("ikada-cp", "ikadactl"):
        if options.baseline and not (options.baseline / name).is_file():
            parser.error(f"{options.baseline} has no {name}")
    return options


def main() -> None:
    options = arguments()
    if options.profiles:
        options.profiles.mkdir(parents=True, exist_ok=True)
    folder = enter_sandbox()
    create_hub(folder)

    company = Company(options.services, SEED)
    meshes = [start_mesh(PROGRAMS, folder / "new", company)]
    if options.baseline:
        meshes.append(start_mesh(options.baseline, folder / "old", company))

    joined = {
        "first-instance": [service.name for service in company.services[EMPTY_SERVICES]],
        "new-service": [f"new-{number}" for number in range(STARTS)],
    }
    for case in [options.only] if options.only else CASES:
        profile = options.profiles / case if options.profiles else None
        print_table(case, *measure(meshes, joined[case], profile))


if __name__ == "__main__":
    main()
