"""A gateway in front of the service `web`, in a mesh whose certificates come from a MeshIdentity."""

import http.client
import json
import os
import socket
import ssl
import sys
from dataclasses import dataclass
from pathlib import Path

sys.path.append(str(Path(__file__).parent.parent / "faults"))

import backends
from bed import (
    ENVOY,
    PORTS,
    PROGRAMS,
    Failure,
    Json,
    Node,
    Pair,
    Process,
    resource,
    run,
    secret,
    until,
)
from bed import http as fetch

GATEWAY = {"kind": "MeshGateway", "name": "edge"}
TLS = {"mode": "TERMINATE", "certificates": [{"secret": "site"}]}
# A reference without a port names the service by its tag.
WEB = {"kind": "MeshService", "name": "web"}


def expect(found: object, wanted: object) -> None:
    if found != wanted:
        raise Failure(f"expected {wanted}, found {found}")


def listener(protocol: str, port: int = 0, **fields: object) -> Json:
    """Its tag `host` has its host name, with `any` for a wildcard."""
    tags = {"host": str(fields.get("hostname", "*")).replace("*", "any")}
    return (
        {"port": port or next(PORTS), "protocol": protocol, "tags": tags}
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


@dataclass(frozen=True)
class Answer:
    # 0 if the gateway has closed the connection.
    status: int
    headers: dict[str, str]
    body: bytes = b""

    def seen(self, name: str) -> str | None:
        """A header of the request, as the application has received it."""
        expect(self.status, 200)
        found: str | None = json.loads(self.body).get(name)
        return found


class Edge:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.node = Node(folder, "cp", BOOTSTRAP_SERVER_PARAMS_ENVOY_ADMIN_UNIX_SOCKET="false")
        self.routes: list[Json] = []
        self.admin_port = next(PORTS)
        self.node.start()
        backends.start()
        self.site = self.certificate("site", "subjectAltName=DNS:shop.test,DNS:*.shop.test")
        self.context = ssl.create_default_context(cafile=self.site.cert)
        self.context.check_hostname = False
        bundled = {
            "autogenerate": {"enabled": True},
            "insecureAllowSelfSigned": True,
            "meshTrustCreation": "Enabled",
        }
        identity = {
            "selector": {"dataplane": {"matchLabels": {}}},
            "spiffeID": {"trustDomain": "apps.test", "path": "/app"},
        }
        # A busy machine must not make a request time out.
        patient = {
            "default": {"http": {"requestHeadersTimeout": "60s", "streamIdleTimeout": "60s"}}
        }
        self.node.apply(
            self.mesh(),
            secret("site", self.site.text()),
            resource(
                "MeshIdentity",
                "apps",
                identity | {"provider": {"type": "Bundled", "bundled": bundled}},
            ),
            resource(
                "MeshTrafficPermission",
                "all",
                {
                    "rules": [
                        {
                            "default": {
                                "allow": [
                                    {"spiffeID": {"type": "Prefix", "value": "spiffe://apps.test"}}
                                ]
                            }
                        }
                    ]
                },
            ),
            resource("MeshTimeout", "edge", {"targetRef": GATEWAY, "rules": [patient]}),
            resource(
                "MeshTimeout",
                "edge-routes",
                {
                    "targetRef": GATEWAY,
                    "to": [
                        {
                            "targetRef": {"kind": "Mesh"},
                            "default": {"http": {"streamIdleTimeout": "60s"}},
                        }
                    ],
                },
            ),
        )
        inbound = {
            "port": next(PORTS),
            "servicePort": backends.ECHO_PORT,
            "tags": {"kuma.io/service": "web", "kuma.io/protocol": "http"},
        }
        self.start_proxy("web", {"inbound": [inbound], "admin": {"port": next(PORTS)}})
        self.start_proxy(
            "edge",
            {
                "gateway": {"type": "BUILTIN", "tags": {"kuma.io/service": "edge"}},
                "admin": {"port": self.admin_port},
            },
        )
        first = listener("HTTP")
        self.node.apply(self.gateway(first), resource("MeshHTTPRoute", "route-0", route()))
        until("the gateway reaches web", lambda: self.ask(first).status - 200)

    def start_proxy(self, name: str, networking: Json) -> None:
        flags = [
            "--binary-path",
            ENVOY,
            "--concurrency=1",
            "--drain-time=1s",
            "--readiness-port",
            next(PORTS),
            "--ca-cert-file",
            self.node.ca,
        ]
        files = ["--dataplane-file=dataplane.json", "--dataplane-token-file=token"]
        proxy = Process(
            self.folder,
            name,
            PROGRAMS / "ikada-dp",
            "run",
            f"--cp-address=https://127.0.0.1:{self.node.dp_port}",
            *flags,
            *files,
        )
        dataplane = {
            "type": "Dataplane",
            "mesh": "default",
            "name": name,
            "networking": {"address": "127.0.0.1"} | networking,
        }
        (proxy.home / "dataplane.json").write_text(json.dumps(dataplane))
        (proxy.home / "token").write_text(
            self.node.ctl("generate", "dataplane-token", "--name", name, "--valid-for=24h")
        )
        proxy.launch()

    def certificate(
        self,
        name: str,
        extension: str = "basicConstraints=critical,CA:TRUE",
        issuer: Pair | None = None,
    ) -> Pair:
        pair = Pair(self.folder / f"{name}.crt", self.folder / f"{name}.key")
        command = [
            "openssl",
            "req",
            "-config",
            os.devnull,
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:P-256",
            "-nodes",
            "-days",
            "30",
        ]
        signer = [f"-CA={issuer.cert}", f"-CAkey={issuer.key}"] if issuer else []
        run(
            *command,
            f"-subj=/CN={name}",
            f"-out={pair.cert}",
            f"-keyout={pair.key}",
            f"-addext={extension}",
            *signer,
        )
        return pair

    def mesh(self, **fields: object) -> Json:
        return {"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"}} | fields

    def gateway(self, *listeners: Json) -> Json:
        selectors = [{"match": {"kuma.io/service": "edge"}}]
        return {
            "type": "MeshGateway",
            "mesh": "default",
            "name": "edge",
            "selectors": selectors,
            "conf": {"listeners": listeners},
        }

    def apply(self, *resources: Json) -> str:
        """Waits until the proxies serve them, and returns the warnings."""
        file = self.folder / "applied.yaml"
        file.write_text("\n---\n".join(map(json.dumps, resources)))
        said = run(
            "sh",
            "-c",
            '"$@" 2>&1',
            "-",
            PROGRAMS / "ikadactl",
            "--no-config",
            "--address",
            self.node.api,
            "apply",
            "--wait",
            "-f",
            file,
        )
        until(
            "the gateway has warmed up",
            lambda: self.stat("total_listeners_warming") + self.stat("warming_clusters"),
        )
        return said

    def serve(self, listeners: list[Json], *specs: Json, also: tuple[Json, ...] = ()) -> str:
        """Replaces the listeners and the routes."""
        routes = [
            resource("MeshHTTPRoute", f"route-{at}", spec)
            for at, spec in enumerate(specs or [route()])
        ]
        self.node.delete(*self.routes[len(routes) :])
        self.routes = routes
        return self.apply(self.gateway(*listeners), *routes, *also)

    def stat(self, suffix: str) -> int:
        lines = fetch(f"http://127.0.0.1:{self.admin_port}/stats").splitlines()
        return sum(int(line.split(": ")[1]) for line in lines if f"{suffix}: " in line)

    def why(self, to: Json, *flags: object) -> str:
        return self.node.ctl("why", "edge", "edge", "--listener", to["port"], *flags, check=False)

    def connect(
        self, to: Json, name: str = "shop.test", preface: bytes = b"", client: Pair | None = None
    ) -> socket.socket:
        connection = socket.create_connection(("127.0.0.1", to["port"]), timeout=60)
        connection.sendall(preface)
        context = self.context
        if client:
            context = ssl.create_default_context(cafile=self.site.cert)
            context.load_cert_chain(client.cert, client.key)
        return context.wrap_socket(connection, server_hostname=name) if "tls" in to else connection

    def ask(
        self,
        to: Json,
        target: str = "/",
        headers: dict[str, str] | None = None,
        name: str = "shop.test",
        preface: bytes = b"",
        client: Pair | None = None,
        body: bytes | None = None,
    ) -> Answer:
        """`target` may begin with a method. `name` is the SNI, and the default of the host."""
        method, _, path = target.rpartition(" ")
        connection = http.client.HTTPConnection(name, to["port"])
        try:
            connection.sock = self.connect(to, name, preface, client)
            connection.request(method or "GET", path, body, headers or {})
            response = connection.getresponse()
            return Answer(
                response.status,
                {key.lower(): value for key, value in response.getheaders()},
                response.read(),
            )
        except (ConnectionError, ssl.SSLError):
            return Answer(0, {})
        finally:
            connection.close()
