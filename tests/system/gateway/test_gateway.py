"""Listeners, routes and filters."""

import base64
import socket

import pytest

from tests.system.harness import (
    IS_CA,
    Json,
    dataplane,
    inbound,
    new_certificate,
    resource,
    secret,
    wait_until_equal,
)

from .backends import ECHO_PORT, GRPC_PORT, OWN_HSTS, Echo
from .edge import GATEWAY, TLS, WEB, exclusive_mesh, listener, route, rule, set_header

pytestmark = [pytest.mark.sandbox, pytest.mark.short]
PROXY_V1 = b"PROXY TCP4 192.0.2.8 192.0.2.1 1024 443\r\n"


def external_service(name: str, port: int, protocol: str) -> tuple[Json, Json]:
    """Returns a service that the gateway calls without another proxy, and the reference to it."""
    spec = {
        "direct": True,
        "match": {"port": 80, "protocol": protocol},
        "endpoints": [{"address": "127.0.0.1", "port": port}],
    }
    reference = {"kind": "MeshExternalService", "name": name, "port": 80}
    return resource("MeshExternalService", name, spec), reference


def cors_for(origin: str) -> Json:
    return {"type": "CORS", "cors": {"allowOrigins": [origin], "allowCredentials": True}}


def test_each_listener_keeps_its_host_names(edge):
    shop = listener("HTTPS", hostname="shop.test")
    plain = listener("HTTP")
    others = [
        listener("HTTPS", shop["port"], hostname=name)
        for name in ("*.shop.test", "api.shop.test", "new.shop.test")
    ]
    unready = listener(
        "HTTPS",
        shop["port"],
        hostname="later.test",
        tls=TLS | {"certificates": [{"secret": "later"}]},
    )
    routes = [route(host=name) for name in ("shop.test", "any.shop.test", "api.shop.test", "any")]
    edge.serve(
        [shop, *others, unready, plain, listener("HTTP", plain["port"], hostname="new.shop.test")],
        *routes,
    )
    hosts = ["shop.test", "www.shop.test", "API.shop.test:443", "new.shop.test", "other.test"]
    for name, statuses in {
        "shop.test": [200, 421, 421, 421, 404],
        "cdn.shop.test": [421, 200, 421, 421, 404],
        "api.shop.test": [421, 421, 200, 421, 404],
        "new.shop.test": [421, 421, 421, 404, 404],
    }.items():
        assert [edge.request(shop, "/", {"Host": host}, name).status for host in hosts] == statuses
    found = [edge.request(plain, name=name).status for name in ("shop.test", "new.shop.test")]
    assert found == [200, 404]


def test_partial_wildcards_are_routed(edge):
    plain = listener("HTTP")
    secure = listener("HTTPS", hostname="*.shop.test")
    names = ["*-dev.shop.test", "*.shop.test", "admin.*", "shop.test:8080"]
    routes = [route(rule("/", set_header("x-name", name)), hostnames=(name,)) for name in names]
    warnings = edge.serve([plain, secure], *routes)
    assert '"shop.test:8080" matches no request' in warnings
    found = [
        edge.request(to, name=name).seen("x-name")
        for to in (plain, secure)
        for name in ("a-dev.shop.test", "dev.shop.test")
    ]
    assert found == names[:2] * 2
    assert edge.request(plain, name="admin.other").seen("x-name") == "admin.*"
    why = edge.why(plain, "--header=host: a-dev.shop.test")
    assert "ALLOWED" in why
    assert "route-0" in why


def test_redirects_take_the_port_of_their_scheme(edge):
    plain = listener("HTTP")
    whole = {"type": "ReplaceFullPath", "replaceFullPath": "/new"}
    locations: list[tuple[Json, str]] = [
        ({"scheme": "https"}, "https://shop.test:443/0?order=7"),
        ({"scheme": "https", "keepQuery": False}, "https://shop.test:443/1"),
        (
            {"scheme": "https", "hostname": "new.test", "path": whole},
            "https://new.test/new?order=7",
        ),
        ({"scheme": "https", "port": 8443}, "https://shop.test:8443/3?order=7"),
        ({"hostname": "new.test"}, f"http://new.test:{plain['port']}/4?order=7"),
    ]
    edge.serve(
        [plain],
        route(
            *(
                rule(f"/{at}", {"type": "RequestRedirect", "requestRedirect": conf})
                for at, (conf, _) in enumerate(locations)
            )
        ),
    )
    found = [
        edge.request(plain, f"/{at}?order=7").headers.get("location")
        for at in range(len(locations))
    ]
    assert found == [to for _, to in locations]


@pytest.mark.parametrize(
    ("replacement", "paths"),
    [
        ("/new", ["/new", "/new?n=/1", "/new/", "/new/c/d?n=1"]),
        ("/new/", ["/new", "/new?n=/1", "/new/", "/new/c/d?n=1"]),
        ("/", ["/", "/?n=/1", "/", "/c/d?n=1"]),
    ],
)
def test_a_prefix_is_replaced_by_whole_segments(edge, replacement, paths):
    plain = listener("HTTP")
    conf = {"path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": replacement}}
    forwarded = rule("/a/b", {"type": "URLRewrite", "urlRewrite": conf})
    redirected = rule("/moved", {"type": "RequestRedirect", "requestRedirect": conf})
    edge.serve([plain], route(forwarded, redirected))

    rests = ["", "?n=/1", "/", "/c/d?n=1"]
    seen = [edge.request(plain, f"/a/b{rest}").seen(":path") for rest in rests]
    locations = [edge.request(plain, f"/moved{rest}").headers["location"] for rest in rests]

    assert seen == paths
    assert locations == [f"http://shop.test:{plain['port']}{path}" for path in paths]
    assert edge.request(plain, "/a/bc").status == 404


def test_a_rate_limit_counts_a_prefix_with_the_paths_below_it(edge):
    plain = listener("HTTP")
    removal = {"path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": "/"}}
    rules = [rule("/a"), rule("/b", {"type": "URLRewrite", "urlRewrite": removal})]
    conf = {"local": {"http": {"requestRate": {"num": 2, "interval": "1h"}}}}
    to = [{"targetRef": {"kind": "Mesh"}, "default": conf}]
    limit = resource("MeshRateLimit", "edge", {"targetRef": GATEWAY, "to": to})
    edge.serve([plain], route(*rules), also=(limit,))

    paths = ["/a", "/a/1", "/a", "/a/2", "/b", "/b/1", "/b", "/b/2"]
    statuses = [edge.request(plain, path).status for path in paths]
    edge.node.delete(limit)

    assert statuses == [200, 200, 429, 429] * 2


def test_only_internal_clients_steer_envoy(edge):
    closed = listener("HTTP")
    trusting = listener("HTTP", internalCidrs=["127.0.0.0/8"])
    edge.serve([closed, trusting])

    def tries(to: Json, headers: dict[str, str]) -> int:
        Echo.failures = 0
        assert edge.request(to, "/fail", headers).status == 503
        return Echo.failures

    steering = {"x-envoy-max-retries": "0", "x-envoy-retry-on": "5xx"}
    usual = tries(closed, {})
    assert usual > 1
    assert tries(closed, steering) == usual
    assert tries(closed, steering | {"x-forwarded-for": "10.0.0.1"}) == usual
    assert tries(trusting, steering) == 1
    duration = "x-envoy-upstream-stream-duration-ms"
    assert edge.request(closed, "/", {duration: "60000"}).seen(duration) is None


def test_the_client_address_comes_from_trusted_proxies(edge):
    direct = listener("HTTP")
    behind = listener("HTTP", numTrustedHops=1)
    proxied = [listener(protocol, proxyProtocol=True) for protocol in ("HTTP", "HTTPS")]
    edge.serve(
        [direct, behind, *proxied],
        route(rule("/", set_header("x-client", "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%"))),
    )
    forwarded = {"x-forwarded-for": "198.51.100.1, 192.0.2.7", "x-forwarded-proto": "https"}
    answers = [edge.request(to, "/", forwarded) for to in (direct, behind)]
    found = [(answer.seen("x-client"), answer.seen("x-forwarded-proto")) for answer in answers]
    assert found == [("127.0.0.1", "http"), ("192.0.2.7", "https")]
    binary = (
        b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c"
        + socket.inet_aton("192.0.2.9")
        + socket.inet_aton("192.0.2.1")
        + b"\x04\0\x01\xbb"
    )
    for to in proxied:
        assert edge.request(to, preface=PROXY_V1).seen("x-client") == "192.0.2.8"
        assert edge.request(to, preface=binary).seen("x-client") == "192.0.2.9"
        assert edge.request(to).status == 0
    assert "PROXY protocol" in edge.why(proxied[0])


def test_clients_need_a_certificate_of_the_ca(edge):
    partners = new_certificate(edge.folder, "partners", IS_CA)
    strangers = new_certificate(edge.folder, "strangers", IS_CA)
    usage = "extendedKeyUsage=clientAuth"
    partner = new_certificate(edge.folder, "of-partners", usage, issuer=partners)
    stranger = new_certificate(edge.folder, "of-strangers", usage, issuer=strangers)
    anyone = listener("HTTPS")
    strict = listener(
        "HTTPS",
        anyone["port"],
        hostname="shop.test",
        tls=TLS | {"frontendValidation": {"caCertificateRefs": [{"secret": "clients"}]}},
    )

    def statuses() -> list[int]:
        return [edge.request(strict, client=client).status for client in (None, partner, stranger)]

    warnings = edge.serve(
        [anyone, strict], route(rule("/", set_header("x-subject", "%DOWNSTREAM_PEER_SUBJECT%")))
    )
    assert "reject the clients of a CA" in warnings
    assert statuses() == [0, 0, 0]
    edge.apply(secret("clients", strangers.text()))
    wait_until_equal(statuses, [0, 0, 200], "the gateway has the first CA")
    edge.apply(secret("clients", partners.text()))
    wait_until_equal(statuses, [0, 200, 0], "the gateway has the second CA")
    response = edge.request(strict, "/", {"x-subject": "CN=admin"}, client=partner)
    assert response.seen("x-subject") == "CN=of-partners"
    found = [
        edge.request(anyone, "/", {"Host": host}, "www.shop.test").status
        for host in ("www.shop.test", "shop.test")
    ]
    assert found == [200, 421]
    config = str(edge.node.get("/meshes/default/dataplanes/edge/_config"))
    assert partners.key.read_text().splitlines()[1] not in config
    why = edge.why(strict, "--header=host: shop.test")
    assert "UNKNOWN" in why
    assert "client certificate" in why


def test_listeners_choose_slashes_underscores_and_hsts(edge):
    default = listener("HTTPS")
    lax = listener(
        "HTTPS",
        escapedSlashesAction="KEEP_UNCHANGED",
        headersWithUnderscoresAction="ALLOW",
        hsts={"disabled": True},
    )
    tidy = listener(
        "HTTPS",
        escapedSlashesAction="UNESCAPE_AND_FORWARD",
        headersWithUnderscoresAction="DROP_HEADER",
        hsts={"preload": True},
    )
    strict = listener(
        "HTTPS",
        escapedSlashesAction="REJECT_REQUEST",
        hsts={"maxAge": "1h", "includeSubDomains": False},
    )
    edge.serve([default, lax, tidy, strict])
    assert [edge.request(to, "/a%2Fb").status for to in (default, strict)] == [307, 400]
    assert [edge.request(to, "/a%2Fb").seen(":path") for to in (lax, tidy)] == ["/a%2Fb", "/a/b"]
    assert edge.request(default, "/", {"a_b": "1"}).status == 400
    assert edge.request(lax, "/", {"a_b": "1"}).seen("a_b") == "1"
    assert edge.request(tidy, "/", {"a_b": "1"}).seen("a_b") is None
    year = "max-age=31536000; includeSubDomains"
    found = [
        edge.request(to).headers.get("strict-transport-security")
        for to in (default, lax, tidy, strict)
    ]
    assert found == [OWN_HSTS, OWN_HSTS, f"{year}; preload", "max-age=3600"]
    without_own = edge.request(default, "/download/0").headers.get("strict-transport-security")
    assert without_own == "max-age=31536000"


def test_a_long_download_and_an_old_client_pass(edge):
    plain = listener("HTTP")
    edge.serve([plain])

    with edge.connect(plain) as connection, connection.makefile("rb") as answer:
        connection.sendall(b"GET /download/17 HTTP/1.0\r\n\r\n")
        status = answer.readline()
        rest = answer.read()

    assert status.startswith(b"HTTP/1.0 200")
    assert rest.endswith(b"\r\n\r\n" + b"x" * 17)


def test_the_gateway_decides_about_origins(edge):
    plain = listener("HTTP")
    conf = {
        "allowOrigins": ["https://app.test:443", "https://*.shop.test"],
        "allowMethods": ["PUT"],
        "allowHeaders": ["*"],
        "maxAge": 60,
    }
    cors = {"type": "CORS", "cors": conf | {"allowCredentials": True}}
    edge.serve(
        [plain],
        route(
            rule("/items", cors),
            rule("/put", cors, method="PUT", headers=[{"name": "x-token", "value": "1"}]),
        ),
    )
    preflight = {
        "access-control-request-method": "PUT",
        "access-control-request-headers": "x-token",
    }
    origins = {
        "https://app.test": True,
        "https://a.b.shop.test": True,
        "https://a.shop.test.other": False,
        "https://a-shop.test": False,
    }
    for origin, is_allowed in origins.items():
        answers = [
            edge.request(plain, "/items", {"origin": origin}),
            *(
                edge.request(plain, f"OPTIONS {path}", preflight | {"origin": origin})
                for path in ("/items", "/put")
            ),
        ]
        found = [(one.status, one.headers.get("access-control-allow-origin")) for one in answers]
        assert found == [(200, origin if is_allowed else None)] * 3
        assert [bool(one.body) for one in answers] == [True, False, False]
    headers = edge.request(
        plain, "OPTIONS /put", preflight | {"origin": "https://app.test"}
    ).headers
    assert headers["access-control-allow-methods"] == "PUT"
    assert headers["access-control-allow-headers"] == "x-token"
    assert headers["access-control-allow-credentials"] == "true"
    assert headers["access-control-max-age"] == "60"
    assert edge.request(plain, "OPTIONS /put", preflight | {"origin": ""}).status == 404
    assert "ALLOWED" in edge.why(plain, "--path=/items", "--header=origin: https://app.test")
    asked = [
        f"--header={name}: {value}"
        for name, value in (preflight | {"origin": "https://app.test"}).items()
    ]
    assert "preflight" in edge.why(plain, "--path=/put", "--method=OPTIONS", *asked)


def test_each_rule_answers_its_own_preflights(edge):
    plain = listener("HTTP")
    redirect = {"type": "RequestRedirect", "requestRedirect": {"hostname": "new.test"}}
    admin = cors_for("https://admin.test")
    app = cors_for("https://app.test")
    token = [{"type": "Present", "name": "x-token"}]
    edge.serve(
        [plain],
        route(rule("/", admin, headers=token), rule("/", app), rule("/moved", redirect, app)),
    )

    def answers(target: str, headers: dict[str, str]) -> list[tuple[int, str | None]]:
        found = [
            edge.request(plain, target, headers | {"origin": f"https://{name}.test"})
            for name in ("admin", "app")
        ]
        return [(one.status, one.headers.get("access-control-allow-origin")) for one in found]

    preflight = {"access-control-request-method": "GET"}
    for_app = [(200, None), (200, "https://app.test")]
    for_admin = [(200, "https://admin.test"), (200, None)]
    for_both = [(200, "https://admin.test"), (200, "https://app.test")]
    announced = "access-control-request-headers"
    assert answers("OPTIONS /", preflight | {announced: "accept,x-token"}) == for_admin
    assert answers("OPTIONS /", preflight | {announced: "x-token-id"}) == for_app
    found = [answers(f"OPTIONS {path}", preflight) for path in ("/", "/moved")]
    assert found == [for_app, for_app]
    assert answers("/moved", {}) == [(302, None), (302, "https://app.test")]
    moved = edge.request(plain, "/moved", {"origin": "https://app.test"})
    assert moved.headers.get("access-control-allow-credentials") == "true"
    why = edge.why(plain, "--path=/other")
    assert "ALLOWED" in why
    assert "route-0" in why

    cookie = [{"type": "Present", "name": "cookie"}]
    no_token = [{"type": "Absent", "name": "x-token"}]
    plain = listener("HTTP")
    edge.serve(
        [plain],
        route(
            rule("/cookie", admin, headers=cookie),
            rule("/open", admin, headers=no_token),
            rule("/", app),
        ),
    )
    assert answers("OPTIONS /cookie", preflight) == for_both
    assert answers("OPTIONS /open", preflight) == for_admin
    assert answers("OPTIONS /open", preflight | {announced: "x-token"}) == for_app
    assert answers("/open", {announced: "x-token"}) == for_admin


def test_grpc_web_is_translated(edge):
    service, backend = external_service("grpc", GRPC_PORT, "grpc")
    off = listener("HTTP")
    on = listener("HTTP", grpcWeb=True)
    edge.serve([off, on], route(rule("/", backend=backend)), also=(service,))
    message = b"\0\0\0\0\3abc"
    trailers = b"\x80\0\0\0\x0fgrpc-status:0\r\n"
    answers = [
        edge.request(
            to, "POST /Echo/Say", {"content-type": "application/grpc-web"}, body=message
        ).body
        for to in (off, on)
    ]
    assert answers == [message, message + trailers]
    text = {name: "application/grpc-web-text" for name in ("content-type", "accept")}
    response = edge.request(on, "POST /Echo/Say", text, body=base64.b64encode(message))
    assert response.body == base64.b64encode(message) + base64.b64encode(trailers)


def test_routes_allow_or_reject_web_sockets(edge):
    plain = listener("HTTP")
    service, direct = external_service("echo", ECHO_PORT, "http")
    on = {"type": "WebSocket", "webSocket": {"enabled": True}}
    off = {"type": "WebSocket", "webSocket": {"enabled": False}}
    # A zone that lacks the filter gets this one.
    stand_in = {"type": "RequestHeaderModifier", "requestHeaderModifier": {"remove": ["upgrade"]}}
    rules = {
        "/direct": rule("/direct", on, backend=direct),
        "/on": rule("/on", on),
        "/off": rule("/off", off),
        "/": rule("/"),
        "/old": rule("/old", stand_in),
    }

    def upgrade(path: str) -> int:
        with edge.connect(plain) as connection, connection.makefile("rb") as lines:
            headers = "Host: shop.test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
            connection.sendall(f"GET {path} HTTP/1.1\r\n{headers}\r\n".encode())
            status = int(lines.readline()[9:12] or 0)
            if status == 101:
                connection.sendall(b"ping\n")
                assert b"ping\n" in lines
            return status

    edge.apply(exclusive_mesh(networking={"webSockets": False}))
    warnings = edge.serve([plain], route(*rules.values()), also=(service,))
    assert "networking.webSockets" in warnings
    assert [upgrade(path) for path in ("/direct", "/off", "/")] == [101, 403, 403]
    asked = ["--header=connection: upgrade", "--header=upgrade: websocket"]
    assert "ALLOWED" in edge.why(plain, "--path=/direct", *asked)
    edge.apply(exclusive_mesh())
    wait_until_equal(lambda: upgrade("/"), 101, "the mesh carries WebSockets")
    assert [upgrade(path) for path in ("/on", "/off", "/old")] == [101, 403, 200]
    assert "WebSocket filter" in edge.why(plain, "--path=/off", *asked)


def test_connections_reach_a_service_under_an_identity(edge):
    client = new_certificate(edge.folder, "client", IS_CA)
    tcp = listener("TCP", proxyProtocol=True)
    tls = listener(
        "TLS",
        tls=TLS
        | {
            "frontendValidation": {"caCertificateRefs": [{"inlineString": client.cert.read_text()}]}
        },
    )
    to = [{"targetRef": {"kind": "Mesh"}, "rules": [{"default": {"backendRefs": [WEB]}}]}]
    edge.serve(
        [tcp, tls], also=(resource("MeshTCPRoute", "tcp", {"targetRef": GATEWAY, "to": to}),)
    )
    assert edge.request(tcp, "/a", preface=PROXY_V1).seen(":path") == "/a"
    assert [edge.request(tls, client=one).status for one in (client, None)] == [200, 0]


def test_a_backend_without_a_mesh_service_gets_a_warning(edge):
    edge.node.apply(dataplane("odd", "127.0.0.9", [inbound("no_label", 80)]))
    warnings = edge.serve([listener("HTTP")], route(rule("/", backend=WEB | {"name": "no_label"})))
    assert "only through a MeshService" in warnings
