"""The installed mesh with stored Dataplanes and no proxies, on one node or in two zones."""

import ipaddress
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import islice
from pathlib import Path

from tests.system.harness import (
    Json,
    Node,
    Zones,
    dataplane,
    free_port,
    inbound,
    installed_mesh,
    resource,
    wait_until,
)

from .measured_nodes import Nodes

MESH = "/meshes/default"
ZONES = ("east", "west")
PORT = 8080
INSTANCES = 3
CLIENTS = 20
TEAM_SIZE = 10
BATCH_SIZE = 500
# Whatever dials an instance stays on this machine.
FIRST_ADDRESS = ipaddress.ip_address("127.9.0.1")
SETTLE_SECONDS = 600


def service_name(number: int) -> str:
    return f"service-{number}"


def to_mesh(conf: Json) -> list[Json]:
    return [{"targetRef": {"kind": "Mesh"}, "default": conf}]


def instance(service: int, number: int) -> Json:
    name = service_name(service)
    address = str(FIRST_ADDRESS + service * (INSTANCES + 1) + number)
    ports = {"redirectPortInbound": 15006, "redirectPortOutbound": 15001, "ipFamilyMode": "IPv4"}
    spec = dataplane(f"{name}-{number}", address, [inbound(name, PORT)], transparentProxying=ports)
    return spec | {"labels": {"app": name, "team": f"team-{service // TEAM_SIZE}"}}


def observability() -> Iterator[Json]:
    file = {"type": "File", "file": {"path": "/dev/stdout"}}
    yield resource("MeshAccessLog", "all", {"to": to_mesh({"backends": [file]})})
    collector = {"type": "OpenTelemetry", "openTelemetry": {"endpoint": "127.0.0.1:4317"}}
    yield resource("MeshTrace", "all", {"default": {"backends": [collector]}})
    prometheus = {"type": "Prometheus", "prometheus": {"port": 5670}}
    yield resource("MeshMetric", "all", {"default": {"backends": [prometheus]}})


def zone_ingress() -> Json:
    port = free_port()
    networking = {"address": "127.8.0.1", "port": port}
    advertised = {"advertisedAddress": "127.8.0.1", "advertisedPort": port}
    return {"type": "ZoneIngress", "name": "ingress", "networking": networking | advertised}


def store(node: Node, resources: Iterable[Json]) -> None:
    rest = iter(resources)
    while batch := list(islice(rest, BATCH_SIZE)):
        node.apply_batch(*batch)


class StoredMesh:
    """With zones, the services alternate between them, and the global has the policies."""

    def __init__(self, programs: Path, folder: Path, services: int, has_zones: bool) -> None:
        self.services = services
        self.has_zones = has_zones
        self.nodes = Nodes(programs, folder, 1 + len(ZONES) if has_zones else 1)
        # The node that answers, and those that own the Dataplanes.
        self.node = self.nodes[0]
        self.zones = self.nodes[1:] or [self.node]
        for node in self.nodes:
            node.set(RAFT_PROFILE="lan")

    def permission(self, service: int, clients: int = CLIENTS) -> Json:
        """Allows the services that follow this one."""
        name = service_name(service)
        names = (service_name((service + 1 + n) % self.services) for n in range(clients))
        allow = [{"spiffeID": {"type": "Exact", "value": f"spiffe://default/{it}"}} for it in names]
        target = {"kind": "Dataplane", "labels": {"app": name}}
        spec = {"targetRef": target, "rules": [{"default": {"allow": allow}}]}
        return resource("MeshTrafficPermission", name, spec)

    def route(self, service: int) -> Json:
        name = service_name(service)
        target: Json = {"kind": "MeshService"}
        target |= {"labels": {"kuma.io/display-name": name}} if self.has_zones else {"name": name}
        header = {"set": [{"name": "x-route", "value": name}]}
        rule = {
            "matches": [{"path": {"type": "PathPrefix", "value": "/api"}}],
            "default": {
                "filters": [{"type": "RequestHeaderModifier", "requestHeaderModifier": header}],
                "backendRefs": [target | {"port": PORT}],
            },
        }
        return resource("MeshHTTPRoute", name, {"to": [{"targetRef": target, "rules": [rule]}]})

    def policies(self) -> Iterator[Json]:
        yield from observability()
        for team, first in enumerate(range(0, self.services, TEAM_SIZE)):
            target = {"kind": "Dataplane", "labels": {"team": f"team-{team}"}}
            to = to_mesh({"http": {"requestTimeout": f"{16 + team}s"}})
            yield resource("MeshTimeout", f"team-{team}", {"targetRef": target, "to": to})
            yield self.route(first)
        yield from map(self.permission, range(self.services))

    def start(self) -> None:
        link = Zones(self.node) if self.has_zones else None
        if link:
            link.start_global()
        else:
            self.node.start()
        self.node.apply(installed_mesh())
        # A policy is admitted fastest while there are no proxies to check it against.
        store(self.node, self.policies())

        for position, zone in enumerate(self.zones):
            if link:
                link.connect(zone, ZONES[position])
                zone.start()
                link.wait_for_sync(ZONES[position], MESH)
                zone.apply(zone_ingress())
            services = range(position, self.services, len(self.zones))
            store(zone, (instance(it, n) for it in services for n in range(INSTANCES)))

        for node in self.nodes:
            has_all = partial(self.has_all_services, node)
            wait_until(has_all, f"{node.name} has all services", timeout=SETTLE_SECONDS)
        self.settle()

    def has_all_services(self, node: Node) -> bool:
        last = node.get(f"{MESH}/meshservices?size=1&offset={self.services - 1}")["items"]
        # Only zones give out addresses.
        return bool(last and (node not in self.zones or last[0].get("status", {}).get("vips")))

    def restart(self) -> None:
        """Empties the caches of the node that answers."""
        self.node.restart()
        if self.has_zones:
            wait_until(self.are_zones_current, "the zones are back", timeout=SETTLE_SECONDS)
        self.settle()

    def are_zones_current(self) -> bool:
        return not self.node.get("/_zone-proxy-health").get("staleZones")

    def settle(self) -> None:
        # A busy node can wait for its disk or a core for a moment.
        for _ in range(4):
            self.nodes.settle(SETTLE_SECONDS)

    def close(self) -> None:
        for node in self.nodes:
            node.kill()
