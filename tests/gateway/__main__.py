"""A builtin gateway with a real Envoy. Each case is a function, and all share one mesh."""

import argparse
import base64
import socket
import sys
import time
import traceback
from collections.abc import Callable

import browser
from backends import ECHO_PORT, GRPC_PORT, OWN_HSTS, Echo
from edge import GATEWAY, TLS, WEB, Edge, expect, listener, route, rule, set_header

# isort: split
from bed import Failure, Json, enter_namespaces, resource, secret, until


def contains(text: str, *parts: str) -> None:
    if missing := [part for part in parts if part not in text]:
        raise Failure(f"expected {missing} in {text}")


def outside(name: str, port: int, protocol: str) -> tuple[Json, Json]:
    """A service that the gateway calls without another proxy, and the reference to it."""
    spec = {
        "direct": True,
        "match": {"port": 80, "protocol": protocol},
        "endpoints": [{"address": "127.0.0.1", "port": port}],
    }
    return resource("MeshExternalService", name, spec), {
        "kind": "MeshExternalService",
        "name": name,
        "port": 80,
    }


def each_listener_keeps_its_host_names(edge: Edge) -> None:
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
        expect([edge.ask(shop, "/", {"Host": host}, name).status for host in hosts], statuses)
    expect(
        [edge.ask(plain, name=name).status for name in ("shop.test", "new.shop.test")], [200, 404]
    )


def partial_wildcards_are_routed(edge: Edge) -> None:
    plain = listener("HTTP")
    secure = listener("HTTPS", hostname="*.shop.test")
    names = ["*-dev.shop.test", "*.shop.test", "admin.*", "shop.test:8080"]
    routes = [route(rule("/", set_header("x-name", name)), hostnames=(name,)) for name in names]
    contains(edge.serve([plain, secure], *routes), '"shop.test:8080" matches no request')
    expect(
        [
            edge.ask(to, name=name).seen("x-name")
            for to in (plain, secure)
            for name in ("a-dev.shop.test", "dev.shop.test")
        ],
        names[:2] * 2,
    )
    expect(edge.ask(plain, name="admin.other").seen("x-name"), "admin.*")
    contains(edge.why(plain, "--header=host: a-dev.shop.test"), "ALLOWED", "route-0")


def redirects_take_the_port_of_their_scheme(edge: Edge) -> None:
    plain = listener("HTTP")
    whole = {"type": "ReplaceFullPath", "replaceFullPath": "/new"}
    locations: list[tuple[Json, str]] = [
        ({"scheme": "https"}, "https://shop.test:443/0"),
        ({"scheme": "https", "keepQuery": True}, "https://shop.test:443/1?order=7"),
        (
            {"scheme": "https", "hostname": "new.test", "path": whole, "keepQuery": True},
            "https://new.test/new?order=7",
        ),
        ({"scheme": "https", "port": 8443}, "https://shop.test:8443/3"),
        ({"hostname": "new.test"}, f"http://new.test:{plain['port']}/4"),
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
    expect(
        [edge.ask(plain, f"/{at}?order=7").headers.get("location") for at in range(len(locations))],
        [to for _, to in locations],
    )


def only_internal_clients_steer_envoy(edge: Edge) -> None:
    closed = listener("HTTP")
    trusting = listener("HTTP", internalCidrs=["127.0.0.0/8"])
    edge.serve([closed, trusting])

    def tries(to: Json, headers: dict[str, str]) -> int:
        Echo.failures = 0
        expect(edge.ask(to, "/fail", headers).status, 503)
        return Echo.failures

    steering = {"x-envoy-max-retries": "0", "x-envoy-retry-on": "5xx"}
    usual = tries(closed, {})
    expect(
        [
            usual > 1,
            tries(closed, steering),
            tries(closed, steering | {"x-forwarded-for": "10.0.0.1"}),
            tries(trusting, steering),
        ],
        [True, usual, usual, 1],
    )
    expect(
        edge.ask(closed, "/", {"x-envoy-upstream-stream-duration-ms": "60000"}).seen(
            "x-envoy-upstream-stream-duration-ms"
        ),
        None,
    )


def the_client_address_comes_from_trusted_proxies(edge: Edge) -> None:
    direct = listener("HTTP")
    behind = listener("HTTP", numTrustedHops=1)
    proxied = [listener(protocol, proxyProtocol=True) for protocol in ("HTTP", "HTTPS")]
    edge.serve(
        [direct, behind, *proxied],
        route(rule("/", set_header("x-client", "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%"))),
    )
    forwarded = {"x-forwarded-for": "198.51.100.1, 192.0.2.7", "x-forwarded-proto": "https"}
    answers = [edge.ask(to, "/", forwarded) for to in (direct, behind)]
    expect(
        [(answer.seen("x-client"), answer.seen("x-forwarded-proto")) for answer in answers],
        [("127.0.0.1", "http"), ("192.0.2.7", "https")],
    )
    binary = (
        b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c"
        + socket.inet_aton("192.0.2.9")
        + socket.inet_aton("192.0.2.1")
        + b"\x04\0\x01\xbb"
    )
    for to in proxied:
        found = [
            edge.ask(to, preface=preface).seen("x-client")
            for preface in (b"PROXY TCP4 192.0.2.8 192.0.2.1 1024 443\r\n", binary)
        ]
        expect((found, edge.ask(to).status), (["192.0.2.8", "192.0.2.9"], 0))
    contains(edge.why(proxied[0]), "PROXY protocol")


def clients_need_a_certificate_of_the_ca(edge: Edge) -> None:
    cas = [edge.certificate(name) for name in ("partners", "strangers")]
    partner, stranger = (
        edge.certificate(f"of-{ca.cert.stem}", "extendedKeyUsage=clientAuth", ca) for ca in cas
    )
    anyone = listener("HTTPS")
    strict = listener(
        "HTTPS",
        anyone["port"],
        hostname="shop.test",
        tls=TLS | {"frontendValidation": {"caCertificateRefs": [{"secret": "clients"}]}},
    )

    def statuses() -> list[int]:
        return [edge.ask(strict, client=client).status for client in (None, partner, stranger)]

    contains(
        edge.serve(
            [anyone, strict], route(rule("/", set_header("x-subject", "%DOWNSTREAM_PEER_SUBJECT%")))
        ),
        "reject the clients of a CA",
    )
    expect(statuses(), [0, 0, 0])
    for ca, wanted in ((cas[1], [0, 0, 200]), (cas[0], [0, 200, 0])):
        edge.apply(secret("clients", ca.text()))
        until("the gateway has the CA", lambda wanted=wanted: statuses() != wanted)  # type: ignore[misc]
    expect(
        edge.ask(strict, "/", {"x-subject": "CN=admin"}, client=partner).seen("x-subject"),
        "CN=of-partners",
    )
    expect(
        [
            edge.ask(anyone, "/", {"Host": host}, "www.shop.test").status
            for host in ("www.shop.test", "shop.test")
        ],
        [200, 421],
    )
    expect(
        cas[0].key.read_text().splitlines()[1]
        in str(edge.node.get("/meshes/default/dataplanes/edge/_config")),
        False,
    )
    contains(edge.why(strict, "--header=host: shop.test"), "UNKNOWN", "client certificate")


def listeners_choose_slashes_underscores_and_hsts(edge: Edge) -> None:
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
    expect([edge.ask(to, "/a%2Fb").status for to in (default, strict)], [307, 400])
    expect([edge.ask(to, "/a%2Fb").seen(":path") for to in (lax, tidy)], ["/a%2Fb", "/a/b"])
    expect(
        [
            edge.ask(default, "/", {"a_b": "1"}).status,
            *(edge.ask(to, "/", {"a_b": "1"}).seen("a_b") for to in (lax, tidy)),
        ],
        [400, "1", None],
    )
    year = "max-age=31536000; includeSubDomains"
    found = [
        edge.ask(to).headers.get("strict-transport-security") for to in (default, lax, tidy, strict)
    ]
    expect(found, [year, OWN_HSTS, f"{year}; preload", "max-age=3600"])


def the_gateway_decides_about_origins(edge: Edge) -> None:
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
            edge.ask(plain, "/items", {"origin": origin}),
            *(
                edge.ask(plain, f"OPTIONS {path}", preflight | {"origin": origin})
                for path in ("/items", "/put")
            ),
        ]
        expect(
            [(one.status, one.headers.get("access-control-allow-origin")) for one in answers],
            [(200, origin if is_allowed else None)] * 3,
        )
        expect([bool(one.body) for one in answers], [True, False, False])
    headers = edge.ask(plain, "OPTIONS /put", preflight | {"origin": "https://app.test"}).headers
    expect(
        [
            headers.get(f"access-control-{name}")
            for name in ("allow-methods", "allow-headers", "allow-credentials", "max-age")
        ],
        ["PUT", "x-token", "true", "60"],
    )
    expect(edge.ask(plain, "OPTIONS /put", preflight | {"origin": ""}).status, 404)
    contains(edge.why(plain, "--path=/items", "--header=origin: https://app.test"), "ALLOWED")
    asked = [
        f"--header={name}: {value}"
        for name, value in (preflight | {"origin": "https://app.test"}).items()
    ]
    contains(edge.why(plain, "--path=/put", "--method=OPTIONS", *asked), "preflight")


def each_rule_answers_its_own_preflights(edge: Edge) -> None:
    plain = listener("HTTP")
    redirect = {"type": "RequestRedirect", "requestRedirect": {"hostname": "new.test"}}
    admin, app = (
        {
            "type": "CORS",
            "cors": {"allowOrigins": [f"https://{name}.test"], "allowCredentials": True},
        }
        for name in ("admin", "app")
    )
    token = [{"type": "Present", "name": "x-token"}]
    edge.serve(
        [plain],
        route(rule("/", admin, headers=token), rule("/", app), rule("/moved", redirect, app)),
    )

    def answers(target: str, headers: dict[str, str]) -> list[tuple[int, str | None]]:
        found = [
            edge.ask(plain, target, headers | {"origin": f"https://{name}.test"})
            for name in ("admin", "app")
        ]
        return [(one.status, one.headers.get("access-control-allow-origin")) for one in found]

    preflight = {"access-control-request-method": "GET"}
    for_app = [(200, None), (200, "https://app.test")]
    expect(
        answers("OPTIONS /", preflight | {"access-control-request-headers": "accept,x-token"}),
        [(200, "https://admin.test"), (200, None)],
    )
    expect(
        answers("OPTIONS /", preflight | {"access-control-request-headers": "x-token-id"}), for_app
    )
    expect([answers(f"OPTIONS {path}", preflight) for path in ("/", "/moved")], [for_app, for_app])
    expect(answers("/moved", {}), [(302, None), (302, "https://app.test")])
    expect(
        edge.ask(plain, "/moved", {"origin": "https://app.test"}).headers.get(
            "access-control-allow-credentials"
        ),
        "true",
    )
    contains(edge.why(plain, "--path=/other"), "ALLOWED", "route-0")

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
    expect(
        answers("OPTIONS /cookie", preflight),
        [(200, "https://admin.test"), (200, "https://app.test")],
    )
    expect(answers("OPTIONS /open", preflight), [(200, "https://admin.test"), (200, None)])
    expect(
        answers("OPTIONS /open", preflight | {"access-control-request-headers": "x-token"}), for_app
    )
    expect(
        answers("/open", {"access-control-request-headers": "x-token"}),
        [(200, "https://admin.test"), (200, None)],
    )


def grpc_web_is_translated(edge: Edge) -> None:
    service, backend = outside("grpc", GRPC_PORT, "grpc")
    off = listener("HTTP")
    on = listener("HTTP", grpcWeb=True)
    edge.serve([off, on], route(rule("/", backend=backend)), also=(service,))
    message = b"\0\0\0\0\3abc"
    trailers = b"\x80\0\0\0\x0fgrpc-status:0\r\n"
    answers = [
        edge.ask(to, "POST /Echo/Say", {"content-type": "application/grpc-web"}, body=message).body
        for to in (off, on)
    ]
    expect(answers, [message, message + trailers])
    text = {name: "application/grpc-web-text" for name in ("content-type", "accept")}
    expect(
        edge.ask(on, "POST /Echo/Say", text, body=base64.b64encode(message)).body,
        base64.b64encode(message) + base64.b64encode(trailers),
    )


def routes_allow_or_reject_web_sockets(edge: Edge) -> None:
    plain = listener("HTTP")
    (service, direct) = outside("echo", ECHO_PORT, "http")
    on, off = (
        {"type": "WebSocket", "webSocket": {"enabled": enabled}} for enabled in (True, False)
    )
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
            connection.sendall(
                f"GET {path} HTTP/1.1\r\nHost: shop.test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n".encode()
            )
            status = int(lines.readline()[9:12] or 0)
            if status == 101:
                connection.sendall(b"ping\n")
                expect(b"ping\n" in lines, True)
            return status

    contains(edge.serve([plain], route(*rules.values()), also=(service,)), "networking.webSockets")
    expect([upgrade(path) for path in ("/direct", "/off", "/")], [101, 403, 403])
    asked = ["--header=connection: upgrade", "--header=upgrade: websocket"]
    contains(edge.why(plain, "--path=/direct", *asked), "ALLOWED")
    edge.apply(edge.mesh(networking={"webSockets": True}))
    until("the mesh carries WebSockets", lambda: upgrade("/") - 101)
    expect([upgrade(path) for path in ("/on", "/off", "/old")], [101, 403, 200])
    contains(edge.why(plain, "--path=/off", *asked), "WebSocket filter")


def connections_reach_a_service_under_an_identity(edge: Edge) -> None:
    client = edge.certificate("client")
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
    expect(
        edge.ask(tcp, "/a", preface=b"PROXY TCP4 192.0.2.8 192.0.2.1 1024 443\r\n").seen(":path"),
        "/a",
    )
    expect([edge.ask(tls, client=one).status for one in (client, None)], [200, 0])
    inbound = {"port": 80, "tags": {"kuma.io/service": "no_label", "kuma.io/protocol": "http"}}
    edge.node.apply(
        {
            "type": "Dataplane",
            "mesh": "default",
            "name": "odd",
            "networking": {"address": "127.0.0.9", "inbound": [inbound]},
        }
    )
    contains(
        edge.serve([listener("HTTP")], route(rule("/", backend=WEB | {"name": "no_label"}))),
        "only through a MeshService",
    )


Case = Callable[[Edge], None]
SHORT: list[Case] = [
    each_listener_keeps_its_host_names,
    partial_wildcards_are_routed,
    redirects_take_the_port_of_their_scheme,
    only_internal_clients_steer_envoy,
    the_client_address_comes_from_trusted_proxies,
    clients_need_a_certificate_of_the_ca,
    listeners_choose_slashes_underscores_and_hsts,
    the_gateway_decides_about_origins,
    each_rule_answers_its_own_preflights,
    grpc_web_is_translated,
    routes_allow_or_reject_web_sockets,
    connections_reach_a_service_under_an_identity,
]
FULL: list[Case] = [
    *SHORT,
    browser.a_browser_reaches_each_listener_of_a_certificate,
    browser.a_browser_obeys_cors,
]


def main() -> None:
    cases = {case.__name__: case for case in FULL}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help=f"run only these cases: {', '.join(cases)}")
    parser.add_argument(
        "--short", action="store_true", help="leave out the cases that need Chromium"
    )
    options = parser.parse_args()
    if unknown := set(options.names) - set(cases):
        parser.error(f"there is no case {', '.join(sorted(unknown))}")
    edge = Edge(enter_namespaces())
    failed = False
    for case in [cases[name] for name in options.names] or (SHORT if options.short else FULL):
        began = time.monotonic()
        try:
            case(edge)
            print(f"ok {time.monotonic() - began:5.1f} s  {case.__name__}", flush=True)
        except (Failure, OSError):
            failed = True
            print(f"FAILED {case.__name__}\n{traceback.format_exc(limit=2)}", flush=True)
    sys.exit(failed)


if __name__ == "__main__":
    main()
