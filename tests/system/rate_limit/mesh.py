"""A mesh with rate limit services, which join as a user's would. It needs a sandbox."""

import contextlib
import itertools
import json
import os
import signal
from collections.abc import Sequence
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path

from tests.system.harness import (
    ENVOY,
    PROGRAMS,
    Json,
    Node,
    Process,
    allow_all,
    free_port,
    installed_mesh,
    resource,
    run,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.process import children

APP_PORT = 8000
LIMITER_PORT = 10003
REDIS_ADDRESS = "127.0.0.1:7000"
REDIS_PASSWORD = "never-in-a-log"
Headers = Sequence[tuple[str, str | bytes]]


def rate(num: int, interval: str = "8760h") -> Json:
    """By default the window is a year long, so that it does not end during a test."""
    return {"requestRate": {"num": num, "interval": interval}}


def get(host: str, port: int, headers: Headers = (), source: str = "") -> HTTPResponse:
    """Unlike the harness's client, it can repeat a header and choose its source address."""
    source_address = (source, 0) if source else None
    with contextlib.closing(HTTPConnection(host, port, 60, source_address)) as connection:
        connection.putrequest("GET", "/", skip_host="host" in dict(headers))
        for name, value in headers:
            connection.putheader(name, value)
        connection.endheaders()
        response = connection.getresponse()
        response.read()
        return response


class Proxy:
    """A folder in which `ikada-dp join` runs as on a machine."""

    def __init__(self, mesh: Mesh, service: str, token: str, *flags: object) -> None:
        number = len(mesh.proxies) + 2
        self.service = service
        self.name = f"{service}-{number}"
        self.address = f"127.0.0.{number}"
        self.node = mesh.node
        self.root = mesh.folder / self.name
        self.arguments = [
            token,
            f"--root={self.root}",
            f"--name={self.name}",
            f"--address={self.address}",
            f"--binary-path={ENVOY}",
            f"--readiness-port={free_port()}",
            f"--admin-port={free_port()}",
            *flags,
        ]
        self.redis_url_file: Path | None = None
        self.root.mkdir()
        mesh.proxies.append(self)

    def join(self) -> None:
        env = {"KUMA_DATAPLANE_RUNTIME_CONCURRENCY": "1", "KUMA_DATAPLANE_DRAIN_TIME": "0s"}
        redis = [f"--redis-url-file={self.redis_url_file}"] if self.redis_url_file else []
        run(PROGRAMS / "ikada-dp", "join", *self.arguments, *redis, env=env)

    def pid(self) -> int:
        return int((self.root / f"run/ikada-dp@{self.service}.service.pid").read_text().split()[0])

    def pids(self) -> list[int]:
        """Returns the ids of Envoy and of ikada-dp."""
        return [*children(self.pid()), self.pid()]

    def kill(self) -> None:
        for pid in self.pids():
            os.kill(pid, signal.SIGKILL)

    def stats(self) -> str:
        return self.node.fetch(f"/meshes/default/dataplanes/{self.name}/stats")

    def stat(self, suffix: str, containing: str = "ratelimit") -> int:
        """Returns the sum of Envoy's statistics with such names."""
        pairs = (line.split(": ", 1) for line in self.stats().splitlines() if containing in line)
        return sum(int(value) for name, value in pairs if name.endswith(suffix))

    def uses_redis(self) -> bool:
        """Returns whether a limiter's last message about Redis since its start says so."""
        lines = (self.root / "var/log/ikada-dp@ratelimit.service.log").read_text().splitlines()
        events = [line for line in lines if "Redis" in line or "bootstrap configuration" in line]
        return bool(events) and events[-1].strip().endswith("counts in Redis")


def start_application(folder: Path) -> None:
    """Starts an Envoy that answers 200, since Python would be too slow for the benchmark."""
    types = "type.googleapis.com/envoy.extensions.filters"
    route = {"match": {"prefix": "/"}, "directResponse": {"status": 200}}
    router = {"name": "router", "typedConfig": {"@type": f"{types}.http.router.v3.Router"}}
    manager = {
        "@type": f"{types}.network.http_connection_manager.v3.HttpConnectionManager",
        "statPrefix": "app",
        "routeConfig": {"virtualHosts": [{"name": "app", "domains": ["*"], "routes": [route]}]},
        "httpFilters": [router],
    }
    listener = {
        "address": {"socketAddress": {"address": "127.0.0.1", "portValue": APP_PORT}},
        "filterChains": [{"filters": [{"name": "http", "typedConfig": manager}]}],
    }
    config = json.dumps({"staticResources": {"listeners": [listener]}})
    flags = ["--concurrency", "1", "--disable-hot-restart", "--config-yaml", config]
    Process(folder, "app", ENVOY, *flags).launch()


class Mesh:
    """The instances of the service `web` share one application."""

    def __init__(self, folder: Path, instances: int, limiters: int) -> None:
        self.folder = folder
        self.proxies: list[Proxy] = []
        self.node = Node(folder, XDS_SERVER_DATAPLANE_STATUS_FLUSH_INTERVAL="1s")
        self.node.use_memory_disk()
        self.node.start()
        self.node.apply(installed_mesh())
        # A test reaches one chosen instance with a request without mTLS.
        permissive = {
            "targetRef": {"kind": "Dataplane", "labels": {"app": "web"}},
            "rules": [{"default": {"mode": "Permissive"}}],
        }
        self.node.apply(allow_all(), resource("MeshTLS", "web", permissive))
        start_application(folder)
        token = self.enroll("ratelimit", "--port", LIMITER_PORT, "--protocol=grpc")
        self.limiters = [
            Proxy(self, "ratelimit", token, "--rate-limit-service") for _ in range(limiters)
        ]
        token = self.enroll("web", "--port=80/http")
        self.web = [Proxy(self, "web", token, "--service-port", APP_PORT) for _ in range(instances)]
        for proxy in self.proxies:
            proxy.join()

    def enroll(self, *arguments: object) -> str:
        address = f"--cp-address=https://127.0.0.1:{self.node.dp_port}"
        return self.node.ctl("enroll", *arguments, address).strip()

    def limit(self, http: Json, mode: str = "", **service: object) -> None:
        """Replaces the policy of all sidecars. `service` has fields of its `rateLimitService`."""
        # A busy machine must not make a call of the limiter time out.
        conf: Json = {"http": http, "backend": {"rateLimitService": {"timeout": "10s"} | service}}
        if mode:
            conf["mode"] = mode
        spec = {"from": [{"targetRef": {"kind": "Mesh"}, "default": conf}]}
        self.node.apply_and_wait(resource("MeshGlobalRateLimit", "all", spec))
        wait_until(
            lambda: all("total_listeners_warming: 0" in web.stats() for web in self.web),
            "the instances serve their new listeners",
        )

    def count_allowed(self, requests: int, headers: Headers = ()) -> int:
        """Sends requests to the instances in turn."""
        targets = itertools.islice(itertools.cycle(self.web), requests)
        statuses = [get(web.address, 80, headers).status for web in targets]
        assert set(statuses) <= {200, 429}
        return statuses.count(200)

    def wait_for_limiters(self) -> None:
        wait_until_equal(
            lambda: {web.stat(".membership_healthy") for web in self.web},
            {len(self.limiters)},
            "each instance reaches all limiters",
        )

    def count_findings(self, cause: str) -> int:
        """Counts the findings of `ikadactl check` about the instances of `web`."""
        return sum(one["id"] == cause and "web" in one["subject"] for one in self.node.findings())
