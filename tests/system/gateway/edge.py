"""A gateway for the service `web`, in a mesh whose certificates come from a MeshIdentity."""

import socket
import ssl
from pathlib import Path

from tests.system.harness import (
    Json,
    KeyPair,
    Node,
    Response,
    Sidecar,
    allow_all,
    dataplane,
    fetch,
    free_port,
    inbound,
    mesh_gateway,
    new_certificate,
    plain_mesh,
    request,
    resource,
    secret,
    wait_until_equal,
)

from . import backends

GATEWAY = {"kind": "MeshGateway", "name": "edge"}
TLS = {"mode": "TERMINATE", "certificates": [{"secret": "site"}]}
# A reference without a port names the service by its tag.
WEB = {"kind": "MeshService", "name": "web"}


def listener(protocol: str, port: int = 0, **fields: object) -> Json:
    """Its tag `host` has its host name, with `any` for a wildcard."""
    tags = {"host": str(fields.get("hostname", "*")).replace("*", "any")}
    return (
        {"port": port or free_port(), "protocol": protocol, "tags": tags}
        | ({"tls": TLS} if protocol == "HTTPS" else {})
        | fields
    )


def rule(prefix: str, *filters: Json, backend: Json = WEB, **match: object) -> Json:
    default = {"filters": filters} | (
        {} if any("requestRedirect" in one for one in filters) else {"backendRefs": [backend]}
    )
    return {
        "matches": [{"path": {"type": "PathPrefix", "value": prefix}} | match],
        "default": default,
    }


def route(*rules: Json, hostnames: tuple[str, ...] = (), **tags: str) -> Json:
    """The spec of a MeshHTTPRoute for the listeners with these tags."""
    return {
        "targetRef": GATEWAY | {"tags": tags},
        "to": [
            {"targetRef": {"kind": "Mesh"}, "hostnames": hostnames, "rules": rules or [rule("/")]}
        ],
    }


def set_header(name: str, value: str) -> Json:
    return {
        "type": "RequestHeaderModifier",
        "requestHeaderModifier": {"set": [{"name": name, "value": value}]},
    }


def exclusive_mesh(**fields: object) -> Json:
    return plain_mesh(meshServices={"mode": "Exclusive"}) | fields


def identity() -> Json:
    bundled = {
        "autogenerate": {"enabled": True},
        "insecureAllowSelfSigned": True,
        "meshTrustCreation": "Enabled",
    }
    spec = {
        "selector": {"dataplane": {"matchLabels": {}}},
        "spiffeID": {"trustDomain": "apps.test", "path": "/app"},
        "provider": {"type": "Bundled", "bundled": bundled},
    }
    return resource("MeshIdentity", "apps", spec)


def long_timeouts() -> list[Json]:
    """A busy machine must not make a request time out."""
    rules = [{"default": {"http": {"requestHeadersTimeout": "60s", "streamIdleTimeout": "60s"}}}]
    to = [{"targetRef": {"kind": "Mesh"}, "default": {"http": {"streamIdleTimeout": "60s"}}}]
    return [
        resource("MeshTimeout", "edge", {"targetRef": GATEWAY, "rules": rules}),
        resource("MeshTimeout", "edge-routes", {"targetRef": GATEWAY, "to": to}),
    ]


class EchoResponse(Response):
    """Its status is 0 if the gateway has closed the connection."""

    def seen(self, name: str) -> str | None:
        """Returns a header of the request, as the application has received it."""
        assert self.status == 200
        found: str | None = self.json().get(name)
        return found


class Edge:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.routes: list[Json] = []
        self.admin_port = free_port()
        self.site = new_certificate(folder, "site", "subjectAltName=DNS:shop.test,DNS:*.shop.test")
        self.context = ssl.create_default_context(cafile=self.site.cert)
        self.context.check_hostname = False
        self.node = Node(folder, BOOTSTRAP_SERVER_PARAMS_ENVOY_ADMIN_UNIX_SOCKET="false")
        self.node.use_memory_disk()
        self.node.start()
        self.node.apply(
            exclusive_mesh(),
            secret("site", self.site.text()),
            identity(),
            allow_all(trust_domain="apps.test"),
            *long_timeouts(),
        )
        backends.start()
        self.launch_proxies()
        first = listener("HTTP")
        self.node.apply(mesh_gateway("edge", first), resource("MeshHTTPRoute", "route-0", route()))
        wait_until_equal(lambda: self.request(first).status, 200, "the gateway reaches web")

    def launch_proxies(self) -> None:
        served = inbound("web", free_port(), servicePort=backends.ECHO_PORT)
        web = dataplane("web", "127.0.0.1", [served], admin={"port": free_port()})
        builtin = {"type": "BUILTIN", "tags": {"kuma.io/service": "edge"}}
        edge = dataplane("edge", "127.0.0.1", [], gateway=builtin, admin={"port": self.admin_port})
        Sidecar(self.node, web).launch()
        Sidecar(self.node, edge).launch()

    def apply(self, *resources: Json) -> str:
        """Waits until the proxies serve the resources, and returns the warnings."""
        output = self.node.apply_and_wait(*resources)
        wait_until_equal(
            lambda: self.stat("total_listeners_warming") + self.stat("warming_clusters"),
            0,
            "the gateway has warmed up",
        )
        return output

    def serve(
        self,
        listeners: list[Json],
        *specs: Json,
        also: tuple[Json, ...] = (),
        conf: Json | None = None,
    ) -> str:
        """Replaces the listeners and the routes. `conf` has further fields of the MeshGateway."""
        routes = [
            resource("MeshHTTPRoute", f"route-{at}", spec)
            for at, spec in enumerate(specs or [route()])
        ]
        self.node.delete(*self.routes[len(routes) :])
        self.routes = routes
        gateway = mesh_gateway("edge", *listeners)
        gateway["conf"] |= conf or {}
        return self.apply(gateway, *routes, *also)

    def stat(self, suffix: str) -> int:
        lines = fetch(f"http://127.0.0.1:{self.admin_port}/stats").splitlines()
        return sum(int(line.split(": ")[1]) for line in lines if f"{suffix}: " in line)

    def why(self, to: Json, *flags: object) -> str:
        return self.node.ctl("why", "edge", "edge", "--listener", to["port"], *flags, check=False)

    def connect(
        self, to: Json, name: str = "shop.test", preface: bytes = b"", client: KeyPair | None = None
    ) -> socket.socket:
        connection = socket.create_connection(("127.0.0.1", to["port"]), timeout=60)
        connection.sendall(preface)
        context = self.context
        if client:
            context = ssl.create_default_context(cafile=self.site.cert)
            context.load_cert_chain(client.cert, client.key)
        return context.wrap_socket(connection, server_hostname=name) if "tls" in to else connection

    def request(
        self,
        to: Json,
        target: str = "/",
        headers: dict[str, str] | None = None,
        name: str = "shop.test",
        preface: bytes = b"",
        client: KeyPair | None = None,
        body: bytes | None = None,
    ) -> EchoResponse:
        """`target` may begin with a method. `name` is the SNI, and the default of the host."""
        method, _, path = target.rpartition(" ")
        # The URL gives only the host header and the path, since the connection is already open.
        url = f"http://{name}:{to['port']}{path}"
        try:
            stream = self.connect(to, name, preface, client)
            response = request(url, method or "GET", body, headers=headers, stream=stream)
        except ConnectionError, ssl.SSLError:
            return EchoResponse(0, {}, b"")
        return EchoResponse(response.status, response.headers, response.body)
