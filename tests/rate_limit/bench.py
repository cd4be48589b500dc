"""Measures what a MeshGlobalRateLimit adds to a request, and the decisions that the rate limit
service makes in a second of CPU time.
"""

import argparse
import os
import statistics
from pathlib import Path

from mesh import Mesh

# isort: split
from bed import Failure, Json, enter_namespaces, run

UNLIMITED = {"requestRate": {"num": 2_000_000_000, "interval": "1s"}}


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def load(mesh: Mesh, requests: int, connections: int) -> list[int]:
    """Returns the microseconds of each request."""
    log = mesh.folder / "requests.tsv"
    log.unlink(missing_ok=True)
    run(
        "h2load",
        "--h1",
        "-n",
        requests,
        "-c",
        connections,
        "-H",
        "x-key: one",
        f"--log-file={log}",
        f"http://{mesh.web[0].address}:80/",
    )
    rows = [line.split("\t") for line in log.read_text().splitlines()]
    if len(rows) != requests or any(status != "200" for _, status, _ in rows):
        raise Failure("not every request got status 200")
    return [int(microseconds) for _, _, microseconds in rows]


def measure(mesh: Mesh, title: str, http: Json, requests: int) -> None:
    # An unanswered question fails the run, instead of making it faster.
    mesh.limit({"http": http, "backend": {"rateLimitService": {"limitOnServiceFail": True}}})
    load(mesh, 200, 1)
    latencies = statistics.quantiles(load(mesh, requests // 10, 1), n=100)
    pids = [mesh.web[0].pids()[1], *reversed(mesh.limiters[0].pids())]
    before = [cpu_seconds(pid) for pid in pids]
    load(mesh, requests, 64)
    sidecar, envoy, service = (
        (cpu_seconds(pid) - then) / requests * 1e6 for pid, then in zip(pids, before, strict=True)
    )
    rates = (
        "| |" if "disabled" in http else f"{1e6 / service:,.0f} | {1e6 / (service + envoy):,.0f} |"
    )
    print(
        f"| {title} | {latencies[49]:.0f} | {latencies[98]:.0f} | {sidecar:.0f} | {envoy:.0f} | {service:.0f} | {rates}",
        flush=True,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--requests", type=int, default=60_000, help="the requests of each row [%(default)s]"
    )
    requests = max(parser.parse_args().requests, 2000)
    mesh = Mesh(enter_namespaces(), instances=1, limiters=1)
    print(
        "Latency is that of one connection, and CPU time per request that of 64 connections. Times are in µs."
    )
    print(
        "| Policy | p50 | p99 | CPU: sidecar | CPU: limiter's Envoy | CPU: limiter | Decisions per CPU second | With its Envoy |"
    )
    print("|---" * 8 + "|")
    measure(mesh, "None", {"disabled": True}, requests)
    measure(mesh, "One limit", UNLIMITED, requests)
    measure(
        mesh,
        "Sliding window by header",
        UNLIMITED | {"algorithm": "SlidingWindow", "key": {"kind": "Header", "name": "x-key"}},
        requests,
    )


if __name__ == "__main__":
    main()
