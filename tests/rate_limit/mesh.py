"""A mesh with rate limit services, which join as a user's would. It runs in the namespaces of the
fault matrix, and has its helpers.
"""

import http.client
import json
import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

sys.path.append(str(Path(__file__).parent.parent / "faults"))

from bed import ENVOY, PORTS, PROGRAMS, Json, Node, Process, resource, run, until
from bed import http as fetch

APP_PORT = 8000
GATEWAY_PORT = 8080
LIMITER_PORT = 10003
Headers = Sequence[tuple[str, str | bytes]]


def get(host: str, port: int, headers: Headers = (), source: str = "") -> http.client.HTTPResponse:
    connection = http.client.HTTPConnection(
        host, port, timeout=60, source_address=(source, 0) if source else None
    )
    connection.putrequest("GET", "/")
    for name, value in headers:
        connection.putheader(name, value)
    connection.endheaders()
    response = connection.getresponse()
    response.read()
    connection.close()
    return response


class Proxy:
    """A machine on which `ikada-dp join` has run."""

    def __init__(self, mesh: "Mesh", service: str, token: str, *flags: object) -> None:
        number = len(mesh.proxies) + 2
        self.service = service
        self.token = token
        self.name = f"{service}-{number}"
        self.address = f"127.0.0.{number}"
        self.node = mesh.node
        self.root = mesh.folder / self.name
        self.flags = [*flags, "--readiness-port", next(PORTS), "--admin-port", next(PORTS)]
        self.root.mkdir()
        mesh.proxies.append(self)

    def join(self, *more: object) -> None:
        env = {"KUMA_DATAPLANE_RUNTIME_CONCURRENCY": "1", "KUMA_DATAPLANE_DRAIN_TIME": "0s"}
        flags = [
            "--root",
            self.root,
            "--name",
            self.name,
            "--address",
            self.address,
            "--binary-path",
            ENVOY,
            *self.flags,
            *more,
        ]
        run(PROGRAMS / "ikada-dp", "join", self.token, *flags, env=env)

    def pids(self) -> list[int]:
        """Those of ikada-dp and of its Envoy."""
        pid = (self.root / f"run/ikada-dp@{self.service}.service.pid").read_text().split()[0]
        return [int(pid), *map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())]

    def kill(self) -> None:
        for pid in reversed(self.pids()):
            os.kill(pid, signal.SIGKILL)

    def stat(self, suffix: str) -> int:
        """The sum of the statistics with this ending, of the clusters of rate limit services."""
        page = fetch(f"{self.node.api}/meshes/default/dataplanes/{self.name}/stats")
        pairs = (line.split(": ", 1) for line in page.splitlines() if "ratelimit" in line)
        return sum(int(value) for name, value in pairs if name.endswith(suffix))


class Mesh:
    """The instances of `web` share one application, which is an Envoy. The client `a` has an
    outbound to `web`, at its own address.
    """

    def __init__(self, folder: Path, instances: int, limiters: int) -> None:
        self.folder = folder
        self.node = Node(folder, "cp", XDS_SERVER_DATAPLANE_STATUS_FLUSH_INTERVAL="1s")
        self.proxies: list[Proxy] = []
        self.node.start()
        mtls = {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]}
        self.node.apply(
            {"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"}, "mtls": mtls}
        )
        allow = {"allow": [{"spiffeID": {"type": "Prefix", "value": "spiffe://default"}}]}
        # Requests without mTLS reach one chosen instance.
        plain = {
            "targetRef": {"kind": "Dataplane", "labels": {"app": "web"}},
            "rules": [{"default": {"mode": "Permissive"}}],
        }
        self.node.apply(
            resource("MeshTrafficPermission", "all", {"rules": [{"default": allow}]}),
            resource("MeshTLS", "web", plain),
        )
        self.start_application()
        token = self.enroll("ratelimit", "--port", LIMITER_PORT, "--protocol=grpc")
        self.limiters = [
            Proxy(self, "ratelimit", token, "--rate-limit-service") for _ in range(limiters)
        ]
        token = self.enroll("web", "--port=80")
        self.web = [Proxy(self, "web", token, "--service-port", APP_PORT) for _ in range(instances)]
        for proxy in self.proxies:
            proxy.join()

    def enroll(self, *arguments: object) -> str:
        return self.node.ctl(
            "enroll", *arguments, f"--cp-address=https://127.0.0.1:{self.node.dp_port}"
        ).strip()

    def start_application(self) -> None:
        host = {
            "name": "app",
            "domains": ["*"],
            "routes": [{"match": {"prefix": "/"}, "directResponse": {"status": 200}}],
        }
        types = "type.googleapis.com/envoy.extensions.filters."
        manager = {
            "@type": f"{types}network.http_connection_manager.v3.HttpConnectionManager",
            "statPrefix": "app",
        }
        filters = [{"name": "router", "typedConfig": {"@type": f"{types}http.router.v3.Router"}}]
        chain = {
            "filters": [
                {
                    "name": "http",
                    "typedConfig": manager
                    | {"routeConfig": {"virtualHosts": [host]}, "httpFilters": filters},
                }
            ]
        }
        listener = {
            "address": {"socketAddress": {"address": "127.0.0.1", "portValue": APP_PORT}},
            "filterChains": [chain],
        }
        config = json.dumps({"staticResources": {"listeners": [listener]}})
        Process(
            self.folder,
            "app",
            ENVOY,
            "--concurrency",
            1,
            "--disable-hot-restart",
            "--config-yaml",
            config,
        ).launch()

    def limit(self, conf: Json) -> None:
        """Replaces the policy of all sidecars, and waits until they have it. A busy machine must
        not make their questions time out.
        """
        conf.setdefault("backend", {}).setdefault("rateLimitService", {}).setdefault(
            "timeout", "10s"
        )
        file = self.folder / "limit.json"
        file.write_text(
            json.dumps(
                resource(
                    "MeshGlobalRateLimit",
                    "all",
                    {"from": [{"targetRef": {"kind": "Mesh"}, "default": conf}]},
                )
            )
        )
        self.node.ctl("apply", "--wait", "-f", file)
        until(
            "the instances serve their new listeners",
            lambda: [web.name for web in self.web if self.is_warming(web)],
        )

    def is_warming(self, proxy: Proxy) -> bool:
        return "total_listeners_warming: 0" not in fetch(
            f"{self.node.api}/meshes/default/dataplanes/{proxy.name}/stats"
        )

    def wait_for_limiters(self, count: int) -> None:
        until(
            f"each instance reaches {count} limiters",
            lambda: [web.name for web in self.web if web.stat(".membership_healthy") != count],
        )

    def findings(self) -> list[Json]:
        report = json.loads(self.node.ctl("check", "-o", "json", check=False))
        return [finding for check in report["checks"] for finding in check["findings"]]
