"""A client in the zone `east`, and two servers behind the ingress of `west`."""

import contextlib
import json
import socket
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from tests.system.harness import (
    Cluster,
    Failure,
    Json,
    Node,
    Request,
    Server,
    Sidecar,
    Zones,
    allow_all,
    apps,
    attempt,
    dataplane,
    free_port,
    inbound,
    installed_mesh,
    run,
    wait_for_success,
)

SECRET = "a-secret-of-the-response"
CLIENT = "127.0.0.2"
INGRESS = "127.0.0.3"
EGRESS = "127.0.0.4"
PORTS = {"web": 8080, "db": 5432, "near": 8081}


class App:
    """An HTTP application that keeps its requests."""

    def __init__(self) -> None:
        self.status = 200
        self.delay = 0.0
        self.padding = 0
        self.dependency: Callable[[], object] | None = None
        self.requests: list[Request] = []
        server = Server(self.respond)
        server.cut_path = "/cut"
        self.port = server.port

    def respond(self, request: Request) -> tuple[int, str]:
        self.requests.append(request)
        time.sleep(4 if request.path == "/slow" else self.delay)
        if request.path == "/relayed":
            return 503, "no healthy upstream"
        if request.path == "/crash":
            raise ConnectionAbortedError
        if self.dependency:
            try:
                self.dependency()
            except OSError, Failure:
                return 500, SECRET
        return self.status, SECRET + " " * self.padding


class Database:
    """Answers a `?`, unless it hangs. It closes the connection after any other byte."""

    def __init__(self) -> None:
        self.hangs = False

    def serve(self, _: str, stream: socket.socket) -> None:
        while stream.recv(1) == b"?":
            if not self.hangs:
                stream.sendall(b"!")


def served(service: str, port: int, protocol: str = "http") -> Json:
    return inbound(service, PORTS[service], protocol, serviceAddress="127.0.0.1", servicePort=port)


def outbound(service: str, zone: str) -> Json:
    labels = {"kuma.io/display-name": service, "kuma.io/zone": zone}
    backend = {"kind": "MeshService", "labels": labels, "port": PORTS[service]}
    return {"port": free_port(), "backendRef": backend}


def mesh(**fields: object) -> Json:
    # Retries would hide a bad instance.
    return (
        installed_mesh(
            meshServices={"mode": "Everywhere"}, skipCreatingInitialPolicies=["MeshRetry"]
        )
        | fields
    )


def sidecar(node: Node, name: str, address: str, inbounds: list[Json], **more: object) -> Sidecar:
    definition = dataplane(name, address, inbounds, admin={"port": free_port()}, **more)
    # A bad instance must keep its calls until a command has named it.
    return Sidecar(node, definition, "--dns-enabled=false", "--watch-application=false")


def send(node: Node, *arguments: str) -> Json:
    """Sends from the client. It raises a `Failure` if nothing could be sent."""
    done = attempt(*node.ctl_command("why", "client", *arguments, "--send", "-o", "json"))
    if not done.stdout:
        raise Failure(done.stderr)
    assert SECRET not in done.stdout
    answer = dict(json.loads(done.stdout))
    assert done.returncode == {"reached": 0, "failed": 2, "unknown": 3}[answer["outcome"]]
    return answer


def ends(node: Node, *arguments: str, **expected: str | None) -> Json:
    """Sends until the outcome, the cause and the hop's fields are as expected."""
    answers = []

    def check() -> None:
        answers.append(send(node, *arguments))
        found = answers[-1] | answers[-1].get("hop", {})
        if any(found.get(field) != value for field, value in expected.items()):
            raise Failure(json.dumps(answers[-1] | {"prediction": None}, indent=1))

    wait_for_success(check, f"the call ends with {expected}", timeout=60)
    return answers[-1]


@contextlib.contextmanager
def dropped(port: int) -> Iterator[None]:
    """Drops the packets to a port of the sandbox, as a firewall does."""
    rule = ["OUTPUT", "-p", "tcp", "--dport", port, "-j", "DROP"]
    run("iptables", "-A", *rule)
    try:
        yield
    finally:
        run("iptables", "-D", *rule)


class Mesh:
    def __init__(self, folder: Path, *, has_chain: bool = False) -> None:
        """With `has_chain`, `near` can call `web`, and `web` can call `db`."""
        self.global_cp = Node(folder, "global", DEFAULTS_SKIP_MESH_CREATION="true")
        self.zones = Zones(self.global_cp)
        self.zones.start_global()
        self.global_cp.apply(mesh(), allow_all())
        # No zone is connected to this node.
        self.follower = Node(folder, "follower")
        Zones(self.follower)
        Cluster.join(self.global_cp, self.follower)
        self.east = self.add_zone("east")
        self.west = self.add_zone("west")
        self.apps = {name: App() for name in ("web-1", "web-2", "near")}
        self.database = Database()
        db = served("db", apps.serve("db", self.database.serve), "tcp")
        callees = {"near-1": "web", "web-1": "db", "web-2": "db"} if has_chain else {}
        self.links = {name: outbound(service, "west") for name, service in callees.items()}
        zone_of = {"web": "west", "db": "west", "near": "east"}
        outbounds = [outbound(service, zone) for service, zone in zone_of.items()]
        self.tag_port = free_port()
        outbounds.append({"port": self.tag_port, "tags": {"kuma.io/service": "web"}})
        self.ingress_port = free_port()
        advertised = {"advertisedAddress": INGRESS, "advertisedPort": self.ingress_port}
        self.ingress = self.zone_proxy("Ingress", INGRESS, self.ingress_port, advertised)
        proxies = [
            self.server(
                self.west, "web-1", "127.0.0.5", [served("web", self.apps["web-1"].port), db]
            ),
            self.server(self.west, "web-2", "127.0.0.6", [served("web", self.apps["web-2"].port)]),
            self.server(self.east, "near-1", "127.0.0.7", [served("near", self.apps["near"].port)]),
            sidecar(self.east, "client", CLIENT, [inbound("client", 80)], outbound=outbounds),
            self.ingress,
        ]
        for proxy in proxies:
            proxy.launch()
        for proxy in proxies:
            proxy.wait_until_ready()

    def server(self, node: Node, name: str, address: str, inbounds: list[Json]) -> Sidecar:
        more = {"outbound": [self.links[name]]} if name in self.links else {}
        return sidecar(node, name, address, inbounds, **more)

    def add_zone(self, name: str) -> Node:
        node = self.zones.add(
            name,
            DEFAULTS_SKIP_MESH_CREATION="true",
            XDS_SERVER_DATAPLANE_STATUS_FLUSH_INTERVAL="1s",
            XDS_DATAPLANE_DEREGISTRATION_DELAY="100ms",
        )
        self.zones.wait_for_sync(
            name, "/meshes/default/secrets/dataplane-token-signing-key-default-1"
        )
        return node

    def zone_proxy(self, kind: str, address: str, port: int, more: Json) -> Sidecar:
        """Returns the ingress of `west` or the egress of `east`."""
        node = self.west if kind == "Ingress" else self.east
        scope = kind.lower()
        networking = {"address": address, "port": port, "admin": {"port": free_port()}} | more
        definition = {"type": f"Zone{kind}", "name": scope, "networking": networking}
        flags = [f"--proxy-type={scope}", "--dataplane-token-file=token"]
        proxy = Sidecar(node, definition, *flags, with_token=False)
        claims = ["--zone", node.name, f"--scope={scope}", "--valid-for=24h"]
        proxy.token.write_text(self.global_cp.ctl("generate", "zone-token", *claims))
        return proxy

    @contextlib.contextmanager
    def applied(self, policy: Json) -> Iterator[None]:
        self.global_cp.apply(policy)
        try:
            yield
        finally:
            self.global_cp.delete(policy)
