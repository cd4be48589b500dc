"""Measures what an OPA policy that verifies a JWT adds to a request through two sidecars, and to
ikada-dp's memory. It needs root and h2load.

h2load sends one request at a time for the latency, and sixteen for the CPU time of the server's
Envoy and ikada-dp. The figures of ikada-dp include its workers."""

import argparse
import contextlib
import os
from pathlib import Path
from statistics import median

from tests.system.harness import (
    Failure,
    apps,
    cpu_seconds,
    enter_sandbox,
    run,
    wait_until_equal,
)
from tests.system.harness.hub import (
    create_hub,
)
from tests.system.opa.mesh import MODULE, OUTBOUND, Mesh, bearer, inline, policy, workers_of

from .envoy import anonymous_mib

ROWS = (
    "Latency at the median, µs",
    "Latency at the 99th percentile, µs",
    "CPU per request in Envoy, µs",
    "CPU per request in `ikada-dp`, µs",
)
MEMORY = "Anonymous memory of `ikada-dp`, MiB"


def load(log: Path, requests: int, connections: int) -> list[int]:
    """Returns the microseconds of each request, in ascending order."""
    log.unlink(missing_ok=True)
    flags = (
        "--h1",
        f"-n{requests}",
        f"-c{connections}",
        f"--log-file={log}",
        f"--header=authorization: {bearer(3600)}",
    )
    run("h2load", *flags, f"http://127.0.0.1:{OUTBOUND}/")
    rows = [line.split("\t") for line in log.read_text().splitlines()]
    if len(rows) != requests or any(status != "200" for _, status, _ in rows):
        raise Failure("some requests have failed")
    return sorted(int(microseconds) for *_, microseconds in rows)


def cpu_of_ended_children(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    user, system = fields[13:15]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def cpu_with_workers(pid: int) -> float:
    """Spare workers start and end at any time, so this counts those that have ended too."""
    while True:
        ended = cpu_of_ended_children(pid)
        with contextlib.suppress(OSError):
            running = sum(map(cpu_seconds, {pid} | workers_of(pid)))
            if ended == cpu_of_ended_children(pid):
                return running + ended


def measure(mesh: Mesh, requests: int, rounds: int) -> list[float]:
    log = mesh.cp.home / "requests.tsv"

    def sidecar() -> set[int]:
        return {mesh.server.pid} | workers_of(mesh.server.pid)

    def cpu() -> tuple[float, float]:
        return cpu_seconds(mesh.server.envoy_pid()), cpu_with_workers(mesh.server.pid)

    def one_round() -> list[float]:
        times = load(log, requests, 1)
        # Spare workers end while there is one request at a time, so this starts them again.
        load(log, 100, 16)
        before = cpu()
        load(log, requests, 16)
        after = cpu()
        return [
            median(times),
            times[len(times) * 99 // 100],
            *((end - start) / requests * 1e6 for start, end in zip(before, after)),
        ]

    load(log, 100, 16)
    return [
        *map(median, zip(*(one_round() for _ in range(rounds)))),
        sum(map(anonymous_mib, sidecar())),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--requests", type=int, default=5000, help="the requests of each load, at least 16"
    )
    parser.add_argument(
        "--rounds", type=int, default=3, help="each figure is the median of this many rounds"
    )
    options = parser.parse_args()
    folder = enter_sandbox()
    create_hub(folder)
    mesh = Mesh(folder, apps.answer_briefly)
    wait_until_equal(mesh.status, 200, "requests pass")
    plain = measure(mesh, options.requests, options.rounds)
    mesh.cp.apply_batch(policy(inline(MODULE)))
    wait_until_equal(
        lambda: (mesh.status(), mesh.status(bearer(3600))), (403, 200), "the policy decides"
    )
    guarded = measure(mesh, options.requests, options.rounds)
    print("| | Without a policy | With the policy | Extra |\n|---|---:|---:|---:|")
    for name, without, within in zip((*ROWS, MEMORY), plain, guarded):
        print(f"| {name} | {without:.1f} | {within:.1f} | {within - without:.1f} |")


if __name__ == "__main__":
    main()
