"""A server sees the addresses of its clients, and no client affects the calls of another."""

import contextlib
import http.client
import http.server
import select
import socket
import socketserver
import ssl
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.system.harness import (
    HUB,
    GuardedMachine,
    HubSidecar,
    Json,
    Machine,
    dataplane,
    inbound,
    resource,
    run,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.certificates import new_certificate
from tests.system.harness.http import REQUEST_TIMEOUT
from tests.system.harness.hub import HUB_IPV6
from tests.system.harness.process import memory_bytes
from tests.system.harness.waiting import Failure

from .mesh import Mesh
from .servers import in_background

pytestmark = pytest.mark.sandbox

HTTP_PORT = 7000
TCP_PORT = 7001
LOOPBACK_PORT = 7002
OWN_TLS_PORT = 7003
# With Envoy's own windows, two of them stop a connection between sidecars.
SLOW_CALLS = 24
MIB = 1 << 20
# A stream has 1 MiB of window and as much of buffer. The rest is for the allocator.
BYTES_PER_SLOW_CALL = 4 * MIB
ENDLESS_UPLOAD = b"POST / HTTP/1.1\r\nhost: test\r\ncontent-length: 9999999999\r\n\r\n"

Dial = Callable[[], socket.socket]


def ends(stream: socket.socket) -> str:
    """Describes a server's connection."""
    source, dialled = (
        str(end[0]).removeprefix("::ffff:") for end in (stream.getpeername(), stream.getsockname())
    )
    return f"{source} calls {dialled}"


class Greeter(socketserver.BaseRequestHandler):
    """Speaks first, as MariaDB and SSH do."""

    def handle(self) -> None:
        self.request.sendall(ends(self.request).encode())


class Site(http.server.BaseHTTPRequestHandler):
    """As with NTLM, a login holds for the rest of its connection."""

    protocol_version = "HTTP/1.1"
    user = "nobody"

    def do_GET(self) -> None:
        self.user = self.headers.get("authorization", "").removeprefix("NTLM ") or self.user
        if self.path == "/endless":
            self.begin(1 << 40)
            with contextlib.suppress(ConnectionError):
                while True:
                    self.wfile.write(bytes(MIB))
            self.close_connection = True
            return

        pages = {
            "/": ends(self.connection),
            "/user": self.user,
            "/port": str(self.client_address[1]),
        }
        self.begin(len(pages[self.path]))
        self.wfile.write(pages[self.path].encode())

    def do_POST(self) -> None:
        """Never reads the body."""
        threading.Event().wait()

    def do_PUT(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"]))
        self.begin(len(body))
        self.wfile.write(body)

    def handle_expect_100(self) -> bool:
        """Rejects an upload by its headers, and closes the connection."""
        self.send_error(413)
        return False

    def begin(self, length: int) -> None:
        self.send_response(200)
        self.send_header("content-length", str(length))
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


def serve(listener: socket.socket, handler: Callable[..., object]) -> None:
    def handle(stream: socket.socket, peer: object) -> None:
        with stream:
            handler(stream, peer, None)

    def accept() -> None:
        while True:
            in_background(handle, *listener.accept())

    in_background(accept)


def listen_everywhere(port: int) -> socket.socket:
    return socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)


def tls_mode(mode: str) -> Json:
    return resource("MeshTLS", "mode", {"rules": [{"default": {"mode": mode}}]})


@pytest.fixture(scope="module")
def mesh(hub: None, folder: Path) -> Mesh:
    """The server `four` has an IPv4 address in its Dataplane, and `six` an IPv6 address."""
    mesh = Mesh(folder, "four", "six")
    four, six = mesh.servers
    six.dataplane["networking"]["address"] = six.ipv6_address

    for server in mesh.servers:
        server.dataplane["networking"]["inbound"] = [
            inbound(f"web-{server.name}", HTTP_PORT, "http"),
            inbound(f"db-{server.name}", TCP_PORT, "tcp"),
        ]
        with server.network():
            serve(listen_everywhere(HTTP_PORT), Site)
            serve(listen_everywhere(TCP_PORT), Greeter)

    four.dataplane["networking"]["inbound"] += [
        inbound("local", LOOPBACK_PORT, "tcp", serviceAddress="127.0.0.1"),
        inbound("secure", OWN_TLS_PORT, "tcp"),
    ]
    pair = new_certificate(folder, "secure", "subjectAltName=DNS:secure")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pair.cert, pair.key)
    with four.network():
        serve(socket.create_server(("127.0.0.1", LOOPBACK_PORT)), Greeter)
        serve(context.wrap_socket(listen_everywhere(OWN_TLS_PORT), server_side=True), Greeter)

    mesh.write([server.dataplane for server in mesh.servers])
    mesh.start()
    wait_until(
        lambda: (four.ipv6_address, TCP_PORT) in four.listeners(),
        "four has inbounds on its second address",
    )
    return mesh


@pytest.fixture
def permissive(mesh: Mesh) -> Iterator[None]:
    mesh.change([tls_mode("Permissive")])
    yield
    mesh.change(deleted=[tls_mode("Permissive")])


def from_outside(address: str, port: int) -> socket.socket:
    return socket.create_connection((address, port), REQUEST_TIMEOUT)


def by_name(mesh: Mesh, client: Machine, service: str, port: int) -> Dial:
    return partial(client.connect, mesh.virtual_ip("meshservices", service), port)


def greeting(dial: Dial) -> str:
    try:
        with dial() as stream:
            return stream.recv(200).decode()
    except ConnectionError:
        return ""


def page(dial: Dial, path: str = "/", body: bytes | None = None, **headers: str) -> str:
    connection = http.client.HTTPConnection("test")
    with contextlib.closing(connection):
        connection.sock = dial()
        connection.request("PUT" if body else "GET", path, body, headers)
        return connection.getresponse().read().decode()


def test_a_server_sees_a_client_that_calls_by_name_or_by_address(mesh: Mesh):
    four, six = mesh.servers
    for client in mesh.clients:
        for server, source, address in [
            (four, client.address, four.address),
            (six, client.ipv6_address, six.ipv6_address),
        ]:
            expected = f"{source} calls {address}"

            assert greeting(by_name(mesh, client, f"db-{server.name}", TCP_PORT)) == expected
            assert page(by_name(mesh, client, f"web-{server.name}", HTTP_PORT)) == expected
            assert greeting(partial(client.connect, address, TCP_PORT)) == expected
            assert page(partial(client.connect, address, HTTP_PORT)) == expected


def test_a_server_that_calls_its_own_service_sees_its_own_address(mesh: Mesh):
    four = mesh.servers[0]

    seen = greeting(by_name(mesh, four, "db-four", TCP_PORT))

    assert seen == f"{four.address} calls {four.address}"


def test_a_strict_port_takes_plain_text_on_no_address(mesh: Mesh):
    for server in mesh.servers:
        for address in (server.address, server.ipv6_address):
            with from_outside(address, TCP_PORT) as stream, contextlib.suppress(ConnectionError):
                # Envoy waits for a handshake, well after a permissive port would have greeted.
                assert select.select([stream], [], [], 1)[0] == []
                stream.sendall(b"plain text\n")
                assert b"calls" not in stream.makefile("rb").read()


def test_a_permissive_port_sees_a_client_in_plain_text_on_each_address(
    mesh: Mesh, permissive: None
):
    for server in mesh.servers:
        for source, address in [(HUB, server.address), (HUB_IPV6, server.ipv6_address)]:
            expected = f"{source} calls {address}"

            assert greeting(partial(from_outside, address, TCP_PORT)) == expected
            assert page(partial(from_outside, address, HTTP_PORT)) == expected


def test_no_client_of_a_loopback_application_looks_local(mesh: Mesh, permissive: None):
    four = mesh.servers[0]

    with_mtls = greeting(by_name(mesh, mesh.lazy, "local", LOOPBACK_PORT))
    over_ipv6 = greeting(partial(from_outside, four.ipv6_address, LOOPBACK_PORT))

    assert with_mtls == f"{mesh.lazy.address} calls 127.0.0.1"
    assert over_ipv6 == "192.0.0.8 calls 127.0.0.1"


def test_the_tls_of_an_application_passes_untouched(mesh: Mesh, permissive: None, folder: Path):
    four = mesh.servers[0]
    client_context = ssl.create_default_context(cafile=folder / "secure.crt")
    client_context.set_alpn_protocols(["h2", "http/1.1"])

    def dial(connect: Callable[[str, int], socket.socket]) -> socket.socket:
        stream = connect(four.address, OWN_TLS_PORT)
        return client_context.wrap_socket(stream, server_hostname="secure")

    for source, connect in [(HUB, from_outside), (mesh.lazy.address, mesh.lazy.connect)]:
        assert greeting(partial(dial, connect)) == f"{source} calls {four.address}"


def test_a_request_without_credentials_is_never_served_with_a_login(mesh: Mesh):
    """The second request of `eager` stands for another program on that machine."""
    eager, lazy = (by_name(mesh, client, "web-four", HTTP_PORT) for client in mesh.clients)

    for _ in range(10):
        assert page(eager, "/user", authorization="NTLM billing") == "billing"
        assert page(lazy, "/user") == "nobody"
        assert page(eager, "/user") == "nobody"


def test_two_proxies_on_one_address_share_no_connection_to_the_application(mesh: Mesh):
    """A server sees the same of the clients behind an ingress."""
    dials: list[Dial] = []
    for port, name in enumerate(["left", "right"], 7100):
        backend = {"kind": "MeshService", "name": "web-four", "port": HTTP_PORT}
        outbound = [{"port": port, "backendRef": backend}]
        twin = dataplane(name, HUB, [inbound("twin", port + 100)], outbound=outbound)
        HubSidecar(mesh.node, twin).start()
        dials.append(partial(from_outside, "127.0.0.1", port))
    for dial in dials:
        wait_until_equal(partial(page, dial), f"{HUB} calls {mesh.servers[0].address}", "the page")

    ports = [(page(dials[0], "/port"), page(dials[1], "/port")) for _ in range(20)]

    left, right = map(set, zip(*ports, strict=True))
    assert left.isdisjoint(right)
    assert len(left) < len(ports), "no connection is used again"


def test_a_rejected_upload_gets_its_status_if_the_client_asks_first(mesh: Mesh, folder: Path):
    """Without `Expect`, Envoy's write of the body can fail before it has read the answer."""
    upload = folder / "upload"
    upload.write_bytes(bytes(5 * MIB))
    url = f"http://{mesh.virtual_ip('meshservices', 'web-four')}:{HTTP_PORT}/"
    curl = ["curl", "-qs", "-o/dev/null", "-w%{http_code}", "--data-binary", f"@{upload}"]
    asks_first = ["-HExpect: 100-continue", "--expect100-timeout", REQUEST_TIMEOUT]

    with mesh.eager.network():
        statuses = {run(*curl, *asks_first, url) for _ in range(20)}

    assert statuses == {"413"}


def fill(stream: socket.socket) -> None:
    """Sends until nobody on the way takes more."""
    stream.settimeout(0.2)
    with contextlib.suppress(TimeoutError):
        while True:
            stream.sendall(bytes(MIB))


def wait_for_standstill(machine: Machine) -> None:
    def received() -> str:
        return machine.admin("/stats?usedonly&filter=web-four.*upstream_cx_rx_bytes_total")

    readings = [""]

    def stands_still() -> bool:
        readings.append(received())
        if len(set(readings[-5:])) > 1:
            raise Failure(readings[-1])
        return True

    wait_until(stands_still, "the downloads have filled all buffers")


@pytest.mark.parametrize("direction", ["download", "upload"])
def test_slow_calls_delay_no_other_and_take_bounded_memory(mesh: Mesh, direction: str):
    dial = by_name(mesh, mesh.lazy, "web-four", HTTP_PORT)
    page(dial)
    envoys = [f"/proc/{it.envoy_pid()}/status" for it in (mesh.lazy, mesh.servers[0])]
    before = [memory_bytes(envoy, "RssAnon") for envoy in envoys]

    with contextlib.ExitStack() as streams:
        for _ in range(SLOW_CALLS):
            stream = streams.enter_context(dial())
            if direction == "download":
                stream.sendall(b"GET /endless HTTP/1.1\r\nhost: test\r\n\r\n")
                assert stream.recv(12) == b"HTTP/1.1 200"
            else:
                stream.sendall(ENDLESS_UPLOAD)
                fill(stream)
        wait_for_standstill(mesh.lazy)

        # Each worker has a connection of its own. A body needs the windows of both directions.
        for _ in range(20):
            assert page(dial, body=b"small") == "small"
        for envoy, size in zip(envoys, before, strict=True):
            assert memory_bytes(envoy, "RssAnon") - size < SLOW_CALLS * BYTES_PER_SLOW_CALL


def test_envoy_has_one_capability_and_a_filter_for_raw_sockets(mesh: Mesh):
    status = Path(f"/proc/{mesh.lazy.envoy_pid()}/status").read_text().splitlines()

    assert "CapEff:\t0000000000002000" in status
    assert "Seccomp:\t2" in status


def test_a_sidecar_without_the_capability_names_it(mesh: Mesh):
    machine = GuardedMachine(mesh.node, "unprivileged")

    Machine.launch(machine)

    wait_until(lambda: not machine.is_running(), "the sidecar has given up")
    assert "AmbientCapabilities" in machine.last_lines()
