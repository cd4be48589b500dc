"""Measures what a MeshGlobalRateLimit adds to a request, and the decisions that the rate limit
service makes in a second of CPU time.
"""

import argparse
import statistics

from tests.system.harness import Failure, Json, cpu_seconds, enter_sandbox, run
from tests.system.rate_limit.mesh import Mesh

UNLIMITED = {"requestRate": {"num": 2_000_000_000, "interval": "1s"}}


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
    # A call that the limiter does not answer fails the run, instead of making it faster.
    mesh.limit(http, limitOnServiceFail=True)
    load(mesh, 200, 1)
    latencies = statistics.quantiles(load(mesh, requests // 10, 1), n=100)
    pids = [mesh.web[0].pids()[0], *mesh.limiters[0].pids()]
    before = [cpu_seconds(pid) for pid in pids]
    load(mesh, requests, 64)
    sidecar, envoy, service = (
        (cpu_seconds(pid) - then) / requests * 1e6 for pid, then in zip(pids, before, strict=True)
    )
    rates = (
        "| |" if "disabled" in http else f"{1e6 / service:,.0f} | {1e6 / (service + envoy):,.0f} |"
    )
    times = [latencies[49], latencies[98], sidecar, envoy, service]
    print(f"| {title}", *(f"{time:.0f}" for time in times), rates, sep=" | ", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--requests", type=int, default=60_000, help="the requests of each row [%(default)s]"
    )
    requests = max(parser.parse_args().requests, 2000)
    mesh = Mesh(enter_sandbox(), instances=1, limiters=1)
    print(
        "Latency is that of one connection, and CPU time per request that of 64 connections. "
        "Times are in µs."
    )
    print(
        "| Policy | p50 | p99 | CPU: sidecar | CPU: limiter's Envoy | CPU: limiter "
        "| Decisions per CPU second | With its Envoy |"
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
