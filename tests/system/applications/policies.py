"""The policies that the tests change. The name of each is made of its service and its purpose."""

from dataclasses import dataclass
from random import Random

from tests.system.harness import HUB, Json, resource

CLIENTS = {"kind": "Dataplane", "labels": {"role": "client"}}
SERVERS = {"kind": "Dataplane", "labels": {"role": "server"}}
ABORT_STATUS = 418
ROUTE_HEADER = "x-routed"
HEALTH_PATH = "/health"


def identity(client: str) -> Json:
    return {"spiffeID": {"type": "Exact", "value": f"spiffe://default/{client}"}}


def prefix(path: str) -> Json:
    return {"path": {"type": "PathPrefix", "value": path}}


def passthrough(inspected_port: int) -> Json:
    """Allows all connections to the hub, and TLS to another address."""
    matches = [
        {"type": "IP", "value": HUB, "protocol": "tcp"},
        {"type": "IP", "value": "10.77.0.250", "protocol": "tls", "port": inspected_port},
    ]
    default = {"passthroughMode": "Matched", "appendMatch": matches}
    return resource("MeshPassthrough", "outside", {"targetRef": CLIENTS, "default": default})


@dataclass(frozen=True)
class Policies:
    """Builds the policies of one MeshService."""

    service: str
    is_http: bool

    def _inbound(self, kind: str, purpose: str, **rule: object) -> Json:
        spec = {"targetRef": SERVERS | {"sectionName": self.service}, "rules": [rule]}
        return resource(kind, f"{self.service}-{purpose}", spec)

    def _outbound(self, kind: str, purpose: str, **item: object) -> Json:
        to = {"targetRef": {"kind": "MeshService", "name": self.service}} | item
        return resource(kind, f"{self.service}-{purpose}", {"targetRef": CLIENTS, "to": [to]})

    def _route(self, purpose: str, path: str, value: str) -> Json:
        modifier = {"set": [{"name": ROUTE_HEADER, "value": value}]}
        filters = [{"type": "RequestHeaderModifier", "requestHeaderModifier": modifier}]
        rule = {"matches": [prefix(path)], "default": {"filters": filters}}
        return self._outbound("MeshHTTPRoute", purpose, rules=[rule])

    def _abort(self, purpose: str, **rule: object) -> Json:
        faults = [{"abort": {"httpStatus": ABORT_STATUS, "percentage": 100}}]
        return self._inbound("MeshFaultInjection", purpose, default={"http": faults}, **rule)

    def denial(self, *clients: str) -> Json:
        default = {"deny": [identity(client) for client in clients]}
        return self._inbound("MeshTrafficPermission", "deny", default=default)

    def abort(self) -> Json:
        return self._abort("abort")

    def route(self) -> Json:
        """Tells the server from which address the client's Envoy has accepted the connection."""
        return self._route("route", "/call", "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT%")

    def health_check(self) -> Json:
        default = {"interval": "10m", "timeout": "10m", "http": {"path": HEALTH_PATH}}
        return self._outbound("MeshHealthCheck", "health", default=default)

    def harmless(self, random: Random) -> list[Json]:
        """Returns policies with random values, none of which concerns the tests' own calls."""
        number = random.randrange(2000, 1_000_000)
        other = identity(f"stranger-{number}")
        wide = {"num": number, "interval": "1s"}
        narrow = {"http": {"requestRate": {"num": 1, "interval": "10s"}}}
        balancer = {"type": random.choice(["Random", "LeastRequest", "RoundRobin"])}
        breaker = {"connectionLimits": {"maxConnections": number}}
        limit = (
            {"http": {"requestRate": wide}} if self.is_http else {"tcp": {"connectionRate": wide}}
        )
        line = {"type": "Plain", "plain": str(number)}
        log = {"type": "File", "file": {"path": "/dev/null", "format": line}}
        duration = f"{number}s"
        common = [
            self._inbound("MeshAccessLog", "log", default={"backends": [log]}),
            self._inbound("MeshTimeout", "idle", default={"idleTimeout": duration}),
            self._inbound("MeshTrafficPermission", "allow-other", default={"allow": [other]}),
            self._inbound("MeshRateLimit", "wide-limit", default={"local": limit}),
            self._outbound("MeshLoadBalancingStrategy", "lb", default={"loadBalancer": balancer}),
            self._outbound("MeshCircuitBreaker", "breaker", default=breaker),
        ]
        if not self.is_http:
            attempts = {"tcp": {"maxConnectAttempt": 6 + number % 10}}
            return [*common, self._outbound("MeshRetry", "retry", default=attempts)]
        by_path = {"allow": [other | prefix(f"/other/{number}")]}
        return [
            *common,
            self._inbound("MeshTrafficPermission", "allow-other-path", default=by_path),
            self._inbound(
                "MeshRateLimit", "limit-other", matches=[other], default={"local": narrow}
            ),
            self._abort("abort-other", matches=[other]),
            self._route("route-other", f"/other/{number}", "other"),
            self._outbound("MeshRetry", "retry", default={"http": {"perTryTimeout": duration}}),
            self._outbound(
                "MeshTimeout", "timeout", default={"http": {"requestTimeout": duration}}
            ),
        ]
