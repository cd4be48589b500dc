"""Direct backends, TLS to them, and the listeners that forward connections or datagrams."""

import socket
import socketserver
import ssl
import threading
from collections import Counter
from http.server import ThreadingHTTPServer

import pytest

from tests.system.harness import (
    IS_CA,
    Json,
    KeyPair,
    Sidecar,
    dataplane,
    free_port,
    inbound,
    mesh_gateway,
    new_certificate,
    resource,
    secret,
    wait_until_equal,
)

from .backends import ECHO_PORT, GRPC_PORT, Echo
from .edge import GATEWAY, TLS, Edge, listener, route, rule, set_header

pytestmark = pytest.mark.sandbox
ECHO = f"127.0.0.1:{ECHO_PORT}"
TRUST_SITE = {"hostname": "shop.test", "caCertificateRefs": [{"secret": "site"}]}


class TlsEcho(Echo):
    """Adds what it knows of the connection to the request's headers."""

    def do_GET(self) -> None:
        self.headers["alpn"] = str(self.connection.selected_alpn_protocol())
        self.headers["client"] = str(self.connection.getpeercert())
        super().do_GET()


class Greeter(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        self.request.sendall(b"hello")


class UdpEcho(socketserver.BaseRequestHandler):
    """Answers with its own port and the datagram."""

    def handle(self) -> None:
        datagram, own = self.request
        own.sendto(b"%d %s" % (own.getsockname()[1], datagram), self.client_address)


def start(server: socketserver.TCPServer) -> int:
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server.server_address[1]


def start_tls(own: KeyPair, clients: KeyPair | None = None) -> int:
    """The server accepts only an SNI that ends in `.test`."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(own.cert, own.key)
    context.set_alpn_protocols(["h2", "http/1.1"])
    context.set_servername_callback(
        lambda _, name, __: (
            None if str(name).endswith(".test") else ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
        )
    )
    if clients:
        context.load_verify_locations(clients.cert)
        context.verify_mode = ssl.CERT_OPTIONAL
    server = ThreadingHTTPServer(("127.0.0.1", 0), TlsEcho)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    return start(server)


def direct(name: str, port: int, /, **fields: object) -> Json:
    return {"name": name, "endpoints": [f"127.0.0.1:{port}"]} | fields


def reference(name: str, **fields: object) -> Json:
    return {"kind": "MeshService", "name": name} | fields


def tcp_route(to: Json, *backends: str) -> Json:
    rules = [{"default": {"backendRefs": [reference(name) for name in backends]}}]
    spec = {
        "targetRef": GATEWAY | {"tags": to["tags"]},
        "to": [{"targetRef": {"kind": "Mesh"}, "rules": rules}],
    }
    return resource("MeshTCPRoute", to["tags"]["host"], spec)


def serve_by_path(edge: Edge, to: Json, *backends: Json, **conf: object) -> str:
    """Routes the path /NAME to each backend."""
    rules = [rule(f"/{one['name']}", backend=reference(one["name"])) for one in backends]
    return edge.serve([to], route(*rules), conf={"directBackends": backends} | conf)


def ask_udp(port: int, datagram: bytes = b"ping", timeout: float = 10) -> int | None:
    """Returns the port of the backend that answers a new client."""
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(timeout)
        client.sendto(datagram, ("127.0.0.1", port))
        try:
            backend, echoed = client.recv(65536).split()
        except TimeoutError:
            return None
    assert echoed == datagram
    return int(backend)


@pytest.mark.short
def test_a_backend_needs_no_sidecar(edge):
    plain = listener("HTTP", grpcWeb=True)
    place = {"namespace": "shop", "port": 80}
    backends = [
        direct("cart", ECHO_PORT, **place),
        direct("grpc", GRPC_PORT, http2=True),
        {"name": "empty"},
    ]
    routes = route(
        rule("/", backend=reference("cart", **place)),
        rule("/other", backend=reference("cart", namespace="other", port=80)),
        rule("/grpc", backend=reference("grpc")),
        rule("/empty", backend=reference("empty")),
    )
    warnings = edge.serve([plain], routes, conf={"directBackends": backends})
    assert warnings.count("Its share of the traffic fails") == 1
    assert edge.request(plain).seen("x-kuma-tags") is None
    assert [edge.request(plain, path).status for path in ("/other", "/empty")] == [500, 503]
    message = b"\0\0\0\0\2hi"
    headers = {"content-type": "application/grpc-web"}
    assert edge.request(plain, "POST /grpc/Echo", headers, body=message).body.startswith(message)
    why = edge.node.ctl("why", "edge", "cart")
    assert "ALLOWED" in why
    assert ECHO in why


@pytest.mark.short
def test_a_backend_must_have_the_ca_and_one_of_the_names(edge):
    ca = new_certificate(edge.folder, "servers", IS_CA)
    names = "subjectAltName=DNS:api.test,URI:spiffe://api.test/a"
    port = start_tls(new_certificate(edge.folder, "api", names, issuer=ca))
    good = {"hostname": "api.test", "caCertificateRefs": [{"secret": "servers"}]}
    alias = good | {"hostname": "alias.test"}
    accepted = {
        "host": good,
        "dns": alias | {"subjectAltNames": ["other.test", "api.test"]},
        "uri": alias | {"subjectAltNames": ["spiffe://api.test/a"]},
    }
    rejected = {
        "wrong-host": alias,
        "wrong-uri": good | {"subjectAltNames": ["spiffe://api.test/b"]},
        "wrong-ca": TRUST_SITE | {"hostname": "api.test"},
        "system": {"hostname": "api.test", "systemCaCertificates": True},
    }
    plain = listener("HTTP")
    backends = [direct(name, port, tls=tls) for name, tls in (accepted | rejected).items()]
    backends.append(direct("plain-text", ECHO_PORT, tls=good))

    def failing() -> set[str]:
        names = (backend["name"] for backend in backends)
        return {name for name in names if edge.request(plain, f"/{name}").status == 503}

    assert 'there is no Secret "servers"' in serve_by_path(edge, plain, *backends)
    assert len(failing()) == len(backends)
    assert "tls.caCertificateRefs" in edge.why(plain, "--path=/host")
    # The bundle of an operating system has about as many certificates.
    edge.apply(secret("servers", ca.cert.read_text() * 140))
    wait_until_equal(failing, {*rejected, "plain-text"}, "the gateway has the CA")
    assert edge.request(plain, "/host").seen("alpn") == "http/1.1"
    edge.apply(secret("servers", edge.site.cert.read_text()))
    wait_until_equal(lambda: len(failing()), len(backends), "the gateway has another CA")


def test_the_gateway_presents_its_certificate_and_never_shows_the_key(edge):
    own = new_certificate(edge.folder, "of-edge", IS_CA)
    backend = direct("api", start_tls(edge.site, clients=own), tls=TRUST_SITE)
    plain = listener("HTTP")
    warnings = serve_by_path(edge, plain, backend, backendClientCertificate={"secret": "own"})
    assert "conf.backendClientCertificate" in warnings
    assert edge.request(plain, "/api").status == 503
    edge.apply(secret("own", own.text()))
    wait_until_equal(lambda: edge.request(plain, "/api").status, 200, "the gateway has its key")
    assert "of-edge" in edge.request(plain, "/api").seen("client")
    config = edge.node.get("/meshes/default/dataplanes/edge/_config")["xds"]
    clusters = str(config["type.googleapis.com/envoy.config.cluster.v3.Cluster"])
    assert "'privateKey': {'inlineString': '[redacted]'}" in clusters


def test_a_new_endpoint_changes_no_cluster(edge):
    backend = direct("api", start_tls(edge.site), tls=TRUST_SITE)
    plain = listener("HTTP")
    serve_by_path(edge, plain, backend)
    counters = ("cluster_modified", "cluster_added", "listener_modified")
    before = [edge.stat(counter) for counter in counters]
    members = edge.stat("membership_total")
    backend["endpoints"].append(f"127.0.0.1:{start_tls(edge.site)}")
    serve_by_path(edge, plain, backend)
    assert edge.stat("membership_total") == members + 1
    assert [edge.stat(counter) for counter in counters] == before


def test_tls_passes_a_sidecar_only_if_that_is_permissive(edge):
    port = free_port()
    served = inbound("vault", port, servicePort=start_tls(edge.site))
    served["tags"]["kuma.io/protocol"] = "tcp"
    vault = dataplane("vault", "127.0.0.1", [served], admin={"port": free_port()})
    Sidecar(edge.node, vault).start()
    plain = listener("HTTP")
    serve_by_path(edge, plain, direct("vault", port, tls=TRUST_SITE))
    assert edge.request(plain, "/vault").status == 503
    assert "DENIED" in edge.why(plain, "--path=/vault")
    target = {"kind": "Dataplane", "name": "vault"}
    rules = [{"default": {"mode": "Permissive"}}]
    edge.apply(resource("MeshTLS", "vault", {"targetRef": target, "rules": rules}))
    wait_until_equal(lambda: edge.request(plain, "/vault").status, 200, "the sidecar passes TLS")
    assert "ALLOWED" in edge.why(plain, "--path=/vault")


@pytest.mark.short
def test_https_termination_and_passthrough_share_a_port(edge):
    https = listener("HTTPS")
    port = https["port"]
    ends = listener("TLS", port, hostname="ends.shop.test", tls=TLS)
    passes = listener("TLS", port, hostname="passes.shop.test", tls={"mode": "PASSTHROUGH"})
    closes = listener("TLS", port, hostname="closes.shop.test", tls={"mode": "PASSTHROUGH"})
    client = new_certificate(edge.folder, "visitor", IS_CA)
    backend = direct("api", start_tls(edge.site, clients=client), tls=TRUST_SITE)
    routes = (tcp_route(ends, "api"), tcp_route(passes, "api"), tcp_route(closes, "missing"))
    named = route(hostnames=(ends["hostname"],))
    edge.serve(
        [passes, https, ends, closes],
        route(),
        named,
        also=routes,
        conf={"directBackends": [backend]},
    )
    assert edge.request(https).seen("x-forwarded-proto") == "https"
    assert edge.request(https, "/", {"Host": ends["hostname"]}).status == 421
    assert edge.request(ends, name=ends["hostname"], client=client).seen("client") == "None"
    assert "visitor" in edge.request(passes, name=passes["hostname"], client=client).seen("client")
    assert edge.request(closes, name=closes["hostname"]).status == 0
    assert "MeshTCPRoute" in edge.why(https, "--header=host: ends.shop.test")


def test_insecure_fallback_asks_for_a_certificate_and_accepts_any(edge):
    known = new_certificate(edge.folder, "known", IS_CA)
    stranger = new_certificate(edge.folder, "stranger", IS_CA)
    validation = {"caCertificateRefs": [{"secret": "known"}], "mode": "ALLOW_INSECURE_FALLBACK"}
    lax = listener("HTTPS", tls=TLS | {"frontendValidation": validation})
    edge.serve([lax], route(rule("/", set_header("x-subject", "%DOWNSTREAM_PEER_SUBJECT%"))))
    assert edge.request(lax).status == 200
    edge.apply(secret("known", known.cert.read_text()))
    wait_until_equal(
        lambda: [
            edge.request(lax, client=one).seen("x-subject") for one in (known, stranger, None)
        ],
        ["CN=known", "CN=stranger", None],
        "the gateway has the CA",
    )
    assert "ALLOWED" in edge.why(lax)


@pytest.mark.short
def test_udp_follows_weights_beside_a_tcp_server_that_speaks_first(edge):
    tcp = listener("TCP", serverFirst=True)
    port = tcp["port"]
    greeter = direct("greeter", start(socketserver.TCPServer(("127.0.0.1", 0), Greeter)))
    ports = [start(socketserver.UDPServer(("127.0.0.1", 0), UdpEcho)) for _ in range(3)]

    def serve(*weights: int, missing: int = 0) -> None:
        backends: list[Json] = [{"weight": missing}]
        for weight, one in zip(weights, ports, strict=True):
            backends.append({"weight": weight, "endpoints": [f"127.0.0.1:{one}"]})
        conf = {"directBackends": [greeter], "udpListeners": [{"port": port, "backends": backends}]}
        edge.serve([tcp], also=(tcp_route(tcp, "greeter"),), conf=conf)

    serve(3, 1, 0)
    assert edge.connect(tcp).recv(5) == b"hello"
    answers = Counter(ask_udp(port) for _ in range(200))
    assert set(answers) == set(ports[:2])
    assert 120 < answers[ports[0]] < 180
    assert ask_udp(port, b"x" * 4096)
    serve(0, 0, 1, missing=1)
    wait_until_equal(
        lambda: {ask_udp(port, timeout=0.2) for _ in range(6)},
        {ports[2], None},
        "the share of the backend without endpoints is dropped",
    )


def test_a_gateway_needs_only_a_udp_listener(edge):
    backend = start(socketserver.UDPServer(("127.0.0.1", 0), UdpEcho))
    udp: Json = {"port": free_port(), "backends": [{"endpoints": [f"127.0.0.1:{backend}"]}]}
    edge.serve([], conf={"udpListeners": [udp]})
    assert ask_udp(udp["port"]) == backend
    assert "UNKNOWN\nThe listener forwards UDP" in edge.why(udp)


def test_listeners_from_gateway_api_do_not_disturb_each_other(edge):
    first = listener("TLS", hostname="first.shop.test", tls=TLS)
    https = listener("HTTPS", first["port"])
    missing = TLS | {"certificates": [{"secret": "late"}]}
    late = listener("HTTPS", first["port"], hostname="late.shop.test", tls=missing)
    owned = {"labels": {"gateways.kuma.io/gateway.networking.k8s.io-owner": "shop_edge"}}
    edge.serve([listener("HTTP")])
    edge.apply(mesh_gateway("edge", first) | owned, tcp_route(first, "web"))
    added = edge.stat("listener_added")
    edge.apply(mesh_gateway("edge", first, https, late) | owned)
    assert edge.stat("listener_added") == added

    def statuses() -> list[int]:
        hosts = ("first", "other", "late")
        return [edge.request(https, name=f"{host}.shop.test").status for host in hosts]

    assert statuses() == [200, 200, 0]
    edge.apply(secret("late", edge.site.text()))
    wait_until_equal(statuses, [200, 200, 200], "the gateway has the certificate")
