"""The mesh of a generated company: long names, many labels, and services of uneven size.

The seed decides the names, the sizes, the clients and who has which policies. The shape repeats
after every hundred services, so ten times the services are ten times the resources.
"""

import ipaddress
import random
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import batched

from tests.system.harness import (
    Json,
    Node,
    dataplane,
    inbound,
    installed_mesh,
    mesh_gateway,
    resource,
    wait_until,
)

MESH = "/meshes/default"
PORT = 8080
GATEWAY = "edge"
# Every resource has this label, so that `--prune` can select them all.
REPOSITORY = {"repo": "platform"}
MIN_SERVICES = 30
SHAPE_PERIOD = 100
# The first services are hubs, which a share of all others may call.
HUBS = 3
MAX_HUB_CLIENTS = 4000
HUB_INSTANCES = 200
# The service that stands for an ordinary one. It has a timeout, and no route.
TYPICAL = 7
# Whatever dials an instance stays on this machine.
FIRST_ADDRESS = ipaddress.ip_address("127.9.0.1")
BATCH_SIZE = 500
FILL_SECONDS = 1800

DIVISIONS = ("payments", "logistics", "identity", "storefront", "analytics", "marketplace")
SUBJECTS = ("invoice", "shipment", "inventory", "subscription", "recommendation", "settlement")
ROLES = ("reconciler", "aggregator", "frontend", "scheduler", "validator", "public-api")
REGIONS = ("eu-central-1", "us-east-2", "ap-southeast-1")


@dataclass(frozen=True)
class ServiceShape:
    instances: int
    clients: int
    has_retry: bool
    has_circuit_breaker: bool
    # Its timeout applies to the calls to it, and not to those that it makes.
    times_its_clients: bool


@dataclass(frozen=True)
class CompanyService:
    number: int
    name: str
    team: str
    shape: ServiceShape
    instances: int
    first_address: int

    def instance_name(self, number: int) -> str:
        return f"{self.name}-{number}"

    def selector(self) -> Json:
        return {"kind": "Dataplane", "labels": {"app": self.name}}


def to_mesh(conf: Json) -> list[Json]:
    return [{"targetRef": {"kind": "Mesh"}, "default": conf}]


def spiffe_id(service: CompanyService) -> Json:
    return {"spiffeID": {"type": "Exact", "value": f"spiffe://default/{service.name}"}}


def policy(kind: str, name: str, spec: Json, team: str = "platform") -> Json:
    labels = REPOSITORY | {"team": team, "example.org/reviewed-by": f"{team}-maintainers"}
    return resource(kind, name, spec) | {"labels": labels}


def random_shapes(chance: random.Random) -> list[ServiceShape]:
    instances = [chance.choice((1, 1, 2, 2, 3, 3, 4)) for _ in range(SHAPE_PERIOD)]
    medium, large = chance.sample(range(TYPICAL + 1, SHAPE_PERIOD), 2)
    instances[medium] = chance.randint(10, 25)
    instances[large] = chance.randint(40, 80)
    instances[TYPICAL] = 3
    return [
        ServiceShape(
            instances=count,
            clients=chance.choice((2, 3, 5, 8, 20)),
            has_retry=chance.random() < 0.3,
            has_circuit_breaker=chance.random() < 0.2,
            times_its_clients=position == TYPICAL or chance.random() < 0.7,
        )
        for position, count in enumerate(instances)
    ]


class Company:
    def __init__(self, size: int, seed: int) -> None:
        self.size = size
        self.seed = seed
        chance = random.Random(seed)
        self.team_size = chance.randint(8, 12)
        self.hub_shares = [chance.uniform(0.2, 0.4) for _ in range(HUBS)]
        shapes = random_shapes(chance)

        self.services: list[CompanyService] = []
        addresses = 0
        for number in range(size):
            team = number // self.team_size
            division = DIVISIONS[(team + seed) % len(DIVISIONS)]
            name = f"{division}-{chance.choice(SUBJECTS)}-{chance.choice(ROLES)}-{number:05}"
            shape = shapes[number % SHAPE_PERIOD]
            instances = min(HUB_INSTANCES, size) if number == 0 else shape.instances
            team_name = f"{division}-engineering-{team:04}"
            self.services.append(
                CompanyService(number, name, team_name, shape, instances, addresses)
            )
            # One address stays free for a further instance.
            addresses += instances + 1

        self.hub = self.services[0]
        self.typical = self.services[TYPICAL]
        self.sidecars = sum(service.instances for service in self.services)

    def teams(self) -> Iterator[tuple[CompanyService, ...]]:
        return batched(self.services, self.team_size, strict=False)

    def clients(self, service: CompanyService) -> list[CompanyService]:
        """The first is always the next service."""
        count = service.shape.clients
        if service.number < HUBS:
            count = min(MAX_HUB_CLIENTS, int(self.hub_shares[service.number] * self.size))
        chance = random.Random(f"{self.seed} {service.number}")
        distances = [1, *chance.sample(range(2, self.size), count - 1)]
        return [self.services[(service.number + it) % self.size] for it in distances]

    def instance(self, service: CompanyService, number: int) -> Json:
        address = str(FIRST_ADDRESS + service.first_address + number)
        redirect = {"redirectPortInbound": 15006, "redirectPortOutbound": 15001}
        spec = dataplane(
            service.instance_name(number),
            address,
            [inbound(service.name, PORT)],
            transparentProxying=redirect | {"ipFamilyMode": "IPv4"},
        )
        region = REGIONS[number % len(REGIONS)]
        labels = {
            "app": service.name,
            "kuma.io/workload": service.name,
            "team": service.team,
            "version": f"v{1 + service.number % 7}.{number % 2}.0",
            "environment": "production",
            "example.org/cost-center": f"cost-center-{service.number // SHAPE_PERIOD:04}",
            "example.org/region": region,
            "example.org/host": f"vm-{service.first_address + number:06}.{region}.example.org",
        }
        return spec | {"labels": REPOSITORY | labels}

    def instances(self, services: Iterable[CompanyService]) -> Iterator[Json]:
        for service in services:
            for number in range(service.instances):
                yield self.instance(service, number)

    def gateway_instance(self) -> Json:
        gateway = {"type": "BUILTIN", "tags": {"kuma.io/service": GATEWAY}}
        networking = {"address": str(FIRST_ADDRESS - 2), "gateway": gateway}
        meta = {"type": "Dataplane", "mesh": "default", "name": GATEWAY, "labels": REPOSITORY}
        return meta | {"networking": networking}

    def dataplanes(self) -> Iterator[Json]:
        yield self.gateway_instance()
        yield from self.instances(self.services)

    def permission(self, service: CompanyService, is_narrowed: bool = False) -> Json:
        """A narrowed one lacks the last client."""
        allow = [spiffe_id(client) for client in self.clients(service)]
        rules = [{"default": {"allow": allow[:-1] if is_narrowed else allow}}]
        spec = {"targetRef": service.selector(), "rules": rules}
        return policy("MeshTrafficPermission", service.name, spec, service.team)

    def reference(self, service: CompanyService) -> Json:
        """Unlike a name, this label also finds the service of another zone."""
        return {"kind": "MeshService", "labels": {"kuma.io/display-name": service.name}}

    def timeout(self, service: CompanyService, seconds: int = 10) -> Json:
        conf = {"http": {"requestTimeout": f"{seconds + service.number % 7}s"}}
        spec: Json = {"targetRef": service.selector(), "to": to_mesh(conf)}
        if service.shape.times_its_clients:
            spec = {"to": [{"targetRef": self.reference(service), "default": conf}]}
        return policy("MeshTimeout", service.name, spec, service.team)

    def route_rule(self, service: CompanyService, prefix: str) -> Json:
        header = {"set": [{"name": "x-route", "value": service.name}]}
        return {
            "matches": [{"path": {"type": "PathPrefix", "value": prefix}}],
            "default": {
                "filters": [{"type": "RequestHeaderModifier", "requestHeaderModifier": header}],
                "backendRefs": [self.reference(service) | {"port": PORT}],
            },
        }

    def route(self, service: CompanyService) -> Json:
        to = [{"targetRef": self.reference(service), "rules": [self.route_rule(service, "/api")]}]
        return policy("MeshHTTPRoute", service.name, {"to": to}, service.team)

    def gateway_route(self, service: CompanyService) -> Json:
        rules = [self.route_rule(service, f"/{service.name}")]
        spec = {
            "targetRef": {"kind": "MeshGateway", "name": GATEWAY},
            "to": [{"targetRef": {"kind": "Mesh"}, "rules": rules}],
        }
        return policy("MeshHTTPRoute", f"{GATEWAY}-{service.team}", spec, service.team)

    def service_policies(self, service: CompanyService) -> Iterator[Json]:
        yield self.permission(service)
        yield self.timeout(service)

        if service.shape.has_retry:
            to = [{"targetRef": self.reference(service), "default": {"http": {"numRetries": 2}}}]
            yield policy("MeshRetry", service.name, {"to": to}, service.team)
        if service.shape.has_circuit_breaker:
            to = to_mesh({"connectionLimits": {"maxConnections": 512}})
            spec = {"targetRef": service.selector(), "to": to}
            yield policy("MeshCircuitBreaker", service.name, spec, service.team)

    def team_policies(self, services: tuple[CompanyService, ...]) -> Iterator[Json]:
        first = services[0]
        target = {"kind": "Dataplane", "labels": {"team": first.team}}
        spec = {"targetRef": target, "to": to_mesh({"idleTimeout": f"{600 + first.number}s"})}
        yield policy("MeshTimeout", first.team, spec, first.team)
        yield self.route(first)
        yield self.gateway_route(first)

        for service in services:
            yield from self.service_policies(service)

    def platform_policies(self) -> Iterator[Json]:
        file = {"type": "File", "file": {"path": "/dev/stdout"}}
        yield policy("MeshAccessLog", "all", {"to": to_mesh({"backends": [file]})})
        collector = {"type": "OpenTelemetry", "openTelemetry": {"endpoint": "127.0.0.1:4317"}}
        yield policy("MeshTrace", "all", {"default": {"backends": [collector]}})
        prometheus = {"type": "Prometheus", "prometheus": {"port": 5670}}
        yield policy("MeshMetric", "all", {"default": {"backends": [prometheus]}})
        yield policy("MeshRetry", "all", {"to": to_mesh({"http": {"numRetries": 3}})})
        yield mesh_gateway(GATEWAY, {"port": 8000, "protocol": "HTTP"}) | {"labels": REPOSITORY}

    def policies(self) -> Iterator[Json]:
        yield from self.platform_policies()
        for team in self.teams():
            yield from self.team_policies(team)

    def store_in(self, node: Node) -> None:
        node.apply(installed_mesh())
        # A policy is admitted fastest while there are no proxies to check it against.
        store(node, self.policies())
        store(node, self.dataplanes())
        self.wait_for_services(node)

    def wait_for_services(self, node: Node, needs_addresses: bool = True) -> None:
        """Only zones give out addresses."""

        def has_all() -> bool:
            last = node.get(f"{MESH}/meshservices?size=1&offset={self.size - 1}")["items"]
            return bool(last and (not needs_addresses or last[0].get("status", {}).get("vips")))

        wait_until(has_all, f"{node.name} has all services", timeout=FILL_SECONDS)


def store(node: Node, resources: Iterable[Json]) -> None:
    for batch in batched(resources, BATCH_SIZE, strict=False):
        node.apply_batch(*batch)
