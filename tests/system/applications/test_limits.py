"""Tries Envoy's limits without a mesh, with all services loaded, and on first use."""

import asyncio
import contextlib
import socket
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from tests.system.gateway import edge
from tests.system.harness import (
    HUB,
    Sidecar,
    dataplane,
    inbound,
    mesh_gateway,
    resource,
    wait_until_equal,
)

from .differences import quoted, tolerate
from .mesh import Mesh, concurrently
from .messages import CHUNKED, EXCHANGES, INTACT, outcome, respond
from .servers import in_background

pytestmark = pytest.mark.short

HTTP_PORT = 7000
TCP_PORT = 7001
OUTBOUND_REDIRECT_PORT = 15001
# Envoy's own limit is 1,024.
CALLS = 1100
THROUGH_GATEWAYS = ["LIST", "BAN", "QUERY", "trailers", "hints", "continue", "offer-of-tls"]
REJECTED_BY_GATEWAYS = {"many-headers": "431", "underscore": "400", "offer-of-spdy": "403"}

Dial = Callable[[], socket.socket]


async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Answers an exchange. Any other request gets a response that never ends."""
    with contextlib.closing(writer), contextlib.suppress(EOFError, ConnectionError):
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        if "exchange: " in head:
            writer.write((await respond(head, reader)).encode())
        else:
            writer.write(f"HTTP/1.1 200 OK\r\n{CHUNKED}\r\n".encode())
            await reader.read()


async def serve(listener: socket.socket) -> None:
    server = await asyncio.start_server(answer, sock=listener, limit=1 << 20)
    await server.serve_forever()


def listen(port: int) -> None:
    in_background(asyncio.run, serve(socket.create_server(("", port))))


def compare_exchange(direct: Dial, through_mesh: list[Dial], name: str) -> None:
    with direct() as stream:
        assert outcome(stream, name) == INTACT, name

    expected = INTACT
    if listed := EXCHANGES[name].difference:
        difference, expected = listed
        tolerate(difference)
        assert not expected.isdigit() or expected in quoted(difference), name
    for dial in through_mesh:
        with dial() as stream:
            assert outcome(stream, name) == expected, name


def keep_calls_open(dial: Dial) -> None:
    with contextlib.ExitStack() as streams:
        for number in range(CALLS):
            stream = streams.enter_context(dial())
            stream.sendall(b"GET / HTTP/1.1\r\nhost: test\r\n\r\n")
            assert stream.recv(1000).startswith(b"HTTP/1.1 200"), f"call {number} of {dial}"


def try_gateway(mesh: Mesh) -> None:
    port = edge.listener("HTTP")
    route = edge.route(edge.rule("/", backend=edge.WEB | {"port": HTTP_PORT}))
    mesh.node.apply(
        mesh_gateway("edge", port), resource("MeshHTTPRoute", "edge", route), *edge.long_timeouts()
    )
    builtin = {"type": "BUILTIN", "tags": {"kuma.io/service": "edge"}}
    gateway = Sidecar(mesh.node, dataplane("edge", "127.0.0.1", [], gateway=builtin))
    gateway.start()
    dial = partial(gateway.connect, "127.0.0.1", port["port"])

    def send(name: str) -> str:
        with dial() as stream:
            return outcome(stream, name)

    wait_until_equal(partial(send, "LIST"), INTACT, "the gateway reaches web")
    expected = dict.fromkeys(THROUGH_GATEWAYS, INTACT) | REJECTED_BY_GATEWAYS
    assert {name: send(name) for name in expected} == expected
    keep_calls_open(dial)


@pytest.mark.sandbox(each=True)
def test_applications_meet_only_the_listed_limits(hub: None, folder: Path):
    mesh = Mesh(folder, "blue")
    (server,) = mesh.servers
    mesh.add_inbound(inbound("web", HTTP_PORT, "http"))
    mesh.add_inbound(inbound("cache", TCP_PORT, "tcp"))
    listen(TCP_PORT)
    with server.network():
        listen(HTTP_PORT)
        listen(TCP_PORT)
    mesh.write([server.dataplane])
    web = mesh.virtual_ip("meshservices", "web")
    cache = mesh.virtual_ip("meshservices", "cache")
    mesh.start()

    direct = partial(server.connect, server.address, HTTP_PORT)
    to_web: list[Dial] = [partial(client.connect, web, HTTP_PORT) for client in mesh.clients]
    concurrently(partial(compare_exchange, direct, to_web), EXCHANGES)

    keep_calls_open(direct)
    for client in mesh.clients:
        for address, port in [(web, HTTP_PORT), (cache, TCP_PORT), (HUB, TCP_PORT)]:
            keep_calls_open(partial(client.connect, address, port))

        # This connection would loop until passthrough is full.
        with pytest.raises(ConnectionRefusedError):
            client.connect("127.0.0.1", OUTBOUND_REDIRECT_PORT)

    try_gateway(mesh)
