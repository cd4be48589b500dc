"""Creates HTTPRoutes one after another, while their gateway serves traffic on a real kubelet.

The time of a route runs from the start of its POST to the API server until the gateway's first
answer 200 for it. Before that, any answer but 404 is an error. So is each failed request and each
closed connection of the traffic, which uses a route that exists from the start.
"""

import contextlib
import time
from collections import Counter
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path

from tests.system.harness import Failure, Json, Kubelet, Kubernetes, cpu_seconds
from tests.system.harness.kubernetes import ApiClient
from tests.system.harness.load_balancer import LoadBalancer
from tests.system.harness.waiting import TIMEOUT
from tests.system.kubernetes.echo_traffic import Caller, EchoTraffic
from tests.system.kubernetes.gateways import (
    add_backend,
    add_gateway,
    http_route,
    remove_default_retries,
    routes_in,
    start_zone,
)
from tests.system.kubernetes.objects import add_namespace

from .kubernetes_report import memory_of, percentiles, report

NAMESPACE = "shop"
POLL_SECONDS = 0.002
# The figures for the first and the last routes are those of this many.
WINDOW = 100


@dataclass(frozen=True)
class Sample:
    """The seconds from the start of a POST."""

    until_stored: float
    until_served: float


def route(name: str, host: str | None) -> Json:
    rule = {
        "matches": [{"path": {"value": f"/{name}"}}],
        "backendRefs": [{"name": "web", "port": 80}],
    }
    built = http_route(NAMESPACE, name, [{"name": "edge"}], rule)
    if host:
        built["spec"]["hostnames"] = [host]
    return built


def create(
    api: ApiClient, caller: Caller, name: str, host: str | None, errors: Counter[str]
) -> Sample:
    began = time.monotonic()
    api.post(routes_in(NAMESPACE), route(name, host))
    stored = time.monotonic()
    while time.monotonic() < began + TIMEOUT:
        try:
            status = caller.get(f"/{name}", Host=host or caller.address).status
            if status == 200:
                return Sample(stored - began, time.monotonic() - began)
            if status != 404:
                errors[f"status {status}"] += 1
        except (OSError, HTTPException, Failure) as error:
            errors[repr(error)] += 1
        time.sleep(POLL_SECONDS)
    raise Failure(f"The gateway does not serve the route {name}.")


def pid_of(program: str) -> int:
    """Finds a process of the gateway, which is the only proxy in the sandbox."""
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if (process / "comm").read_text().strip() == program:
                return int(process.name)
    raise Failure(f"{program} does not run.")


def measure(kubelet: Kubelet, count: int, layout: str) -> None:
    api = kubelet.kubernetes.api
    node = start_zone(kubelet)
    add_namespace(api, NAMESPACE)
    add_backend(api, NAMESPACE, "web")
    caller = Caller(add_gateway(api, NAMESPACE, "edge"))
    remove_default_retries(api)
    api.post(routes_in(NAMESPACE), route("steady", None))
    pids = {
        "the node": node.pid,
        "the gateway's Envoy": pid_of("envoy"),
        "the gateway's ikada-dp": pid_of("ikada-dp"),
    }
    errors = Counter[str]()
    samples = []
    with EchoTraffic(caller, "/steady") as traffic:
        for name, pid in pids.items():
            report(f"Memory of {name} with one route", memory_of(pid))
        cpu_before = {name: cpu_seconds(pid) for name, pid in pids.items()}
        for number in range(1, count + 1):
            host = f"host-{number}.invalid" if layout == "hosts" else None
            samples.append(create(api, caller, f"route-{number}", host, errors))
            if number in (WINDOW, count) or number % (5 * WINDOW) == 0:
                times = [sample.until_served for sample in samples[-WINDOW:]]
                report(f"From a write to its answer, at route {number}", percentiles(times))
    last = samples[-WINDOW:]
    report("Of that, the API server's write", percentiles([one.until_stored for one in last]))
    report(
        "From a write to its answer, all routes", percentiles([one.until_served for one in samples])
    )
    report("Errors on new routes", f"{errors.total()}")
    requests = traffic.answers.total() + traffic.failures.total()
    report("Errors of the traffic", f"{traffic.failures.total()} of {requests} requests")
    for error, times_seen in (errors + traffic.failures).most_common(5):
        print(f"  {times_seen} times: {error}")
    for name, pid in pids.items():
        cpu = (cpu_seconds(pid) - cpu_before[name]) / count
        report(f"CPU time of {name} for each route", f"{cpu * 1000:.1f} ms")
        report(f"Memory of {name} with {count} routes", memory_of(pid))


def main(kubernetes: Kubernetes, count: int, layout: str) -> None:
    kubernetes.start()
    LoadBalancer(kubernetes).start()
    with Kubelet(kubernetes) as kubelet:
        measure(kubelet, count, layout)
