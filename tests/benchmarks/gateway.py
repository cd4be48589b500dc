"""Measures one edit among the MeshHTTPRoutes of a builtin gateway with real replicas.

An edit changes a response header of one route. Its latency runs from the start of the PUT to the
first response of a replica with the new value. The node's CPU time covers all replicas.
"""

import argparse
import contextlib
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from statistics import median

from tests.system.harness import (
    Failure,
    Json,
    Node,
    Sidecar,
    apps,
    cpu_seconds,
    dataplane,
    enter_sandbox,
    free_port,
    inbound,
    mesh_gateway,
    request,
    resource,
)
from tests.system.harness.waiting import TIMEOUT

LAYOUTS = {"hosts": "A host for each", "paths": "Paths of one host"}
PORT = 8080
HEADER = "x-edit"
BATCH = 250
POLL_SECONDS = 0.003
# The node receives the ACKs of an edit within this time.
SETTLE_SECONDS = 0.1
PROFILE_SECONDS = 15


class Gateway:
    """A node, the replicas of its gateway, and one connection to each replica."""

    def __init__(self, folder: Path, layout: str, options: argparse.Namespace) -> None:
        self.layout = layout
        self.options = options
        self.edits = 0
        self.requests = 0
        self.failures = 0
        self.node = Node(folder, layout, DIAGNOSTICS_DEBUG_ENDPOINTS="true")
        self.replicas: list[Sidecar] = []
        self.connections: list[HTTPConnection] = []

    def start(self) -> None:
        self.node.start()
        self.node.apply(mesh_gateway("edge", {"port": PORT, "protocol": "HTTP"}))
        # One application without a sidecar stands for all services.
        port = apps.serve("web", apps.answer_briefly)
        stored = [
            dataplane(f"s{number}", "127.0.0.1", [inbound(f"s{number}", port)])
            for number in range(self.options.services)
        ]
        stored += map(self.route, range(self.options.routes))
        for first in range(0, len(stored), BATCH):
            self.node.apply_batch(*stored[first : first + BATCH])
        builtin = {"type": "BUILTIN", "tags": {"kuma.io/service": "edge"}}
        for number in range(self.options.replicas):
            address = f"127.0.1.{number + 1}"
            spec = dataplane(
                f"{self.layout}-{number}", address, [], gateway=builtin, admin={"port": free_port()}
            )
            self.replicas.append(Sidecar(self.node, spec))
            self.replicas[-1].launch()
            self.connections.append(HTTPConnection(address, PORT, timeout=30))
        for replica in self.replicas:
            replica.wait_until_ready()
        self.edit()
        self.requests = 0
        self.failures = 0

    def close(self) -> None:
        for connection in self.connections:
            connection.close()
        for process in (*self.replicas, self.node):
            process.stop()

    def host(self, number: int) -> str:
        return f"r{number}.example.test" if self.layout == "hosts" else "www.example.test"

    def route(self, number: int) -> Json:
        header = {"set": [{"name": HEADER, "value": str(self.edits)}]}
        service = f"s{number % self.options.services}"
        rule: Json = {
            "matches": [{"path": {"type": "PathPrefix", "value": f"/r{number}"}}],
            "default": {
                "filters": [{"type": "ResponseHeaderModifier", "responseHeaderModifier": header}],
                "backendRefs": [{"kind": "MeshService", "name": service}],
            },
        }
        if self.options.gateway_api:
            rule["default"]["gatewayApi"] = {"rank": f"{number:06}"}
        to = {"targetRef": {"kind": "Mesh"}, "hostnames": [self.host(number)], "rules": [rule]}
        spec = {"targetRef": {"kind": "MeshGateway", "name": "edge"}, "to": [to]}
        return resource("MeshHTTPRoute", f"r{number}", spec)

    def is_current(self, connection: HTTPConnection, number: int) -> bool:
        """Sends one request to a route, and returns whether the last edit has shaped its answer."""
        self.requests += 1
        try:
            connection.request("GET", f"/r{number}/", headers={"Host": self.host(number)})
            response = connection.getresponse()
            response.read()
        except OSError, HTTPException:
            connection.close()
            self.failures += 1
            return False
        is_pending = self.options.add and response.status == 404
        self.failures += response.status != 200 and not is_pending
        return response.status == 200 and response.getheader(HEADER) == str(self.edits)

    def edit(self) -> list[float]:
        """Edits a route, and returns the milliseconds until each replica has served it."""
        self.edits += 1
        # The prime spreads the edits over the routes.
        number = self.edits * 7919 % self.options.routes
        if self.options.add:
            number = self.options.routes + self.edits
        start = time.monotonic()
        self.node.fetch(f"/meshes/default/meshhttproutes/r{number}", "PUT", self.route(number))
        latencies: dict[HTTPConnection, float] = {}
        while len(latencies) < len(self.connections):
            if time.monotonic() > start + TIMEOUT:
                raise Failure(f"the edit of route r{number} has not reached every replica")
            for connection in self.connections:
                if connection not in latencies and self.is_current(connection, number):
                    latencies[connection] = (time.monotonic() - start) * 1e3
            time.sleep(POLL_SECONDS)
        time.sleep(SETTLE_SECONDS)
        return list(latencies.values())


def measure(gateway: Gateway, edits: int) -> None:
    envoy = gateway.replicas[0].envoy_pid()
    envoy_before = cpu_seconds(envoy)
    latencies = []
    costs = []
    for _ in range(edits):
        before = cpu_seconds(gateway.node.pid)
        latencies += gateway.edit()
        costs.append((cpu_seconds(gateway.node.pid) - before) * 1e3)
    of_envoy = (cpu_seconds(envoy) - envoy_before) * 1e3 / edits
    times = (median(costs), sum(costs) / edits, of_envoy, median(latencies), max(latencies))
    print(
        f"| {LAYOUTS[gateway.layout]}",
        *(f"{milliseconds:.1f}" for milliseconds in times),
        f"{gateway.failures} of {gateway.requests} |",
        sep=" | ",
        flush=True,
    )


def save_profile(gateway: Gateway, file: Path) -> None:
    """Profiles further edits, so that the sampling does not add to the measured time."""
    url = f"{gateway.node.diagnostics}/debug/pprof/profile?seconds={PROFILE_SECONDS}"
    with ThreadPoolExecutor(1) as pool:
        pending = pool.submit(request, url, timeout=TIMEOUT)
        while not pending.done():
            gateway.edit()
    response = pending.result()
    if not response.ok:
        raise Failure(f"the node gave no profile: {response.text}")
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(response.body)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    counts = {
        "routes": (3000, "the number of MeshHTTPRoutes"),
        "services": (100, "the number of services that they lead to"),
        "replicas": (3, "the number of gateway proxies"),
        "edits": (15, "the edits of each row"),
    }
    for name, (default, text) in counts.items():
        parser.add_argument(f"--{name}", type=int, default=default, help=f"{text} [%(default)s]")
    parser.add_argument("--add", action="store_true", help="add a route with each edit")
    parser.add_argument(
        "--gateway-api", action="store_true", help="write rules like those of HTTPRoutes"
    )
    parser.add_argument("--only", choices=LAYOUTS, help="measure one layout of the routes")
    parser.add_argument(
        "--profile",
        type=lambda text: Path(text).resolve(),
        metavar="FOLDER",
        help="save a CPU profile of the node for each row",
    )
    options = parser.parse_args()
    if min(getattr(options, name) for name in counts) < 1 or options.replicas > 250:
        parser.error("each number must be at least 1, and --replicas at most 250")
    folder = enter_sandbox()
    print(
        f"{options.routes:,} routes, {options.services:,} services and {options.replicas} "
        "replicas. Times are in ms for each edit."
    )
    print(
        "| Routes | Node's CPU, p50 | Node's CPU, mean | One Envoy's CPU | Write to traffic, p50 "
        "| Write to traffic, max | Failed requests |"
    )
    print("|---" + "|---:" * 6 + "|", flush=True)
    for layout in [options.only] if options.only else LAYOUTS:
        with contextlib.closing(Gateway(folder, layout, options)) as gateway:
            gateway.start()
            measure(gateway, options.edits)
            if options.profile:
                save_profile(gateway, options.profile / f"gateway-{layout}.pb.gz")


if __name__ == "__main__":
    main()
