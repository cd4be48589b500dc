"""A mesh with `mtls`, tags, `from` permissions and legacy policies, in two zones or in one.

`web` has a version in each zone, and its proxy in the west also serves `db`. Two versions of
`batch` list their outbounds. `client` is a transparent proxy that loads services on first use.
"""

import functools
import itertools
import re
import socket
from dataclasses import dataclass
from pathlib import Path

import yaml  # type: ignore[import-untyped]

from tests.system.harness import (
    HUB,
    HubSidecar,
    Json,
    Machine,
    Node,
    Sidecar,
    Zones,
    apps,
    dataplane,
    free_port,
    inbound,
    ip,
    kuma_mesh,
    resource,
)
from tests.system.harness.hub import LOAD_ON_FIRST_USE

from .load import DENIED, Flow, answer

SERVICE = "kuma.io/service"
PORTS = {"web": 8080, "db": 5432, "batch": 8081}
INGRESS_PORTS = {"east": 10001, "west": 10002}
SETTINGS = {
    "DEFAULTS_SKIP_MESH_CREATION": "true",
    "XDS_SERVER_DATAPLANE_STATUS_FLUSH_INTERVAL": "1s",
}
_host_numbers = itertools.count(100)


def legacy(kind: str, name: str, source: str, destination: str, **fields: object) -> Json:
    ends = {
        "sources": [{"match": {SERVICE: source}}],
        "destinations": [{"match": {SERVICE: destination}}],
    }
    return {"type": kind, "mesh": "default", "name": name, **ends, **fields}


def permission(name: str, service: str, *allowed: Json) -> Json:
    items = [
        {"targetRef": {"kind": "MeshSubset", "tags": tags}, "default": {"action": "Allow"}}
        for tags in allowed
    ]
    target = {"kind": "MeshSubset", "tags": {SERVICE: service}}
    return resource("MeshTrafficPermission", name, {"targetRef": target, "from": items})


def policies() -> list[Json]:
    canary = {
        "match": {"path": {"prefix": "/v2"}},
        "destination": {SERVICE: "web", "version": "v2"},
    }
    route = {"http": [canary], "destination": {SERVICE: "web"}}
    return [
        legacy("TrafficRoute", "all", "*", "*", conf={"destination": {SERVICE: "*"}}),
        legacy("TrafficRoute", "canary", "*", "web", conf=route),
        legacy("CircuitBreaker", "web", "*", "web", conf={"thresholds": {"maxRequests": 500}}),
        legacy("TrafficPermission", "db", "client", "db"),
        permission("web", "web", {SERVICE: "client"}, {SERVICE: "batch", "version": "v1"}),
    ]


def sidecar(node: Node, version: str, *services: str, **networking: object) -> HubSidecar:
    name = f"{services[0]}-{version}"
    address = f"10.77.0.{next(_host_numbers)}"
    ip(f"address add {address}/24 dev hub")
    served: Json = {"serviceAddress": "127.0.0.1", "servicePort": apps.serve(name, answer)}
    inbounds = [
        inbound(service, PORTS[service], "tcp" if service == "db" else "http") | served
        for service in services
    ]
    for one in inbounds:
        one["tags"]["version"] = version
    definition = dataplane(name, address, inbounds, admin={"port": free_port()}, **networking)
    return HubSidecar(node, definition, "--dns-enabled=false")


def outbounds() -> list[Json]:
    return [{"port": free_port(), "tags": {SERVICE: service}} for service in ("web", "db")]


@dataclass(frozen=True)
class Step:
    """A step as `ikadactl convert` prints it."""

    title: str
    lines: dict[str, str]


def parse_steps(printed: str) -> list[Step]:
    blocks = [block for block in printed.split("\n\n") if block.startswith("Step ")]
    return [
        Step(block.splitlines()[0], dict(re.findall(r"^  (\w+): +(.*)$", block, re.MULTILINE)))
        for block in blocks
    ]


class Mesh:
    def __init__(self, folder: Path, has_zones: bool) -> None:
        self.home = Node(folder, "home", **SETTINGS)
        # A retry would hide a failed request.
        mesh = kuma_mesh(skipCreatingInitialPolicies=["MeshRetry", "MeshCircuitBreaker"])
        mesh["labels"] = {"ikada.io/defaults": "kuma"}
        zones = Zones(self.home) if has_zones else None
        if zones:
            zones.start_global()
        else:
            self.home.start()
        self.home.apply(mesh, *policies())
        self.places = {"the global" if zones else "zone default": self.home}
        east = self.add_zone(zones, "east") if zones else self.home
        west = self.add_zone(zones, "west") if zones else self.home
        self.client = Machine(east, "client")
        self.client.load_services(LOAD_ON_FIRST_USE)
        proxies = [
            sidecar(east, "v1", "web"),
            sidecar(west, "v2", "web", "db"),
            sidecar(west, "v1", "batch", outbound=outbounds()),
            sidecar(west, "v2", "batch", outbound=outbounds()),
            self.client,
        ]
        self.proxies = {proxy.name: proxy for proxy in proxies}
        for proxy in proxies:
            del proxy.env["KUMA_DATAPLANE_DRAIN_TIME"]
            proxy.command.append("--hot-restart")
            proxy.launch()
        for proxy in proxies:
            proxy.wait_until_ready()

    def add_zone(self, zones: Zones, name: str) -> Node:
        node = zones.add(name, **SETTINGS)
        zones.wait_for_sync(name, "/meshes/default/secrets/dataplane-token-signing-key-default-1")
        self.places[f"zone {name}"] = node
        networking = {
            "address": HUB,
            "port": INGRESS_PORTS[name],
            "advertisedAddress": HUB,
            "advertisedPort": INGRESS_PORTS[name],
            "admin": {"port": free_port()},
        }
        definition = {"type": "ZoneIngress", "name": f"ingress-{name}", "networking": networking}
        flags = ["--proxy-type=ingress", "--dataplane-token-file=token", "--drain-time=30s"]
        ingress = Sidecar(node, definition, *flags, with_token=False)
        claims = ["--zone", name, "--scope=ingress", "--valid-for=24h"]
        ingress.token.write_text(self.home.ctl("generate", "zone-token", *claims))
        ingress.start()
        return node

    def connect(self, client: str, service: str) -> socket.socket:
        if client == "client":
            return self.client.connect(self.client.resolve(f"{service}.mesh"), 80)
        proxy = self.proxies[client]
        outbound = proxy.dataplane["networking"]["outbound"][["web", "db"].index(service)]
        return proxy.connect("127.0.0.1", outbound["port"])

    def flows(self) -> list[Flow]:
        flows = []
        for client, service, path, expected in [
            ("client", "web", "/any", {"web-v1", "web-v2"}),
            ("client", "web", "/v2", {"web-v2"}),
            ("client", "db", "/db", {"web-v2"}),
            ("batch-v1", "web", "/any", {"web-v1", "web-v2"}),
            ("batch-v1", "web", "/v2", {"web-v2"}),
            ("batch-v1", "db", "/db", {DENIED}),
            ("batch-v2", "web", "/any", {DENIED}),
        ]:
            connect = functools.partial(self.connect, client, service)
            flows.append(Flow(f"{path}/{client}", connect, expected))
            if service == "db":
                flows[-1].per_connection = 1
        return flows

    def prepare_proxy(self, file: Path, instruction: str, is_undo: bool) -> None:
        definition = yaml.safe_load(file.read_text())
        proxy = self.proxies[definition["name"]]
        if instruction.startswith("give each proxy its file"):
            (proxy.home / "dataplane.json").write_text(file.read_text())
        elif is_undo:
            proxy.renew_token()
        else:
            workload = definition["labels"]["kuma.io/workload"]
            claims = ["--name", proxy.name, "--workload", workload, "--valid-for=24h"]
            services = [one["tags"][SERVICE] for one in definition["networking"]["inbound"]]
            claims += ["--tag", f"{SERVICE}={','.join(services)}"]
            proxy.token.write_text(proxy.node.ctl("generate", "dataplane-token", *claims))
        proxy.reload()

    def follow(self, step: Step, line: str) -> None:
        """Does what a step prints. `line` is `Run` or `Undo`."""
        _, *command = step.lines[line].split()
        if "First" in step.lines:
            *_, folder, flag, number = command
            for file in sorted(Path(folder, f"{flag.lstrip('-')}-{number}").iterdir()):
                self.prepare_proxy(file, step.lines["First"], line == "Undo")
        self.places[step.lines["Where"]].ctl(*command)
