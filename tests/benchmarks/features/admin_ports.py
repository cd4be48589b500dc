"""Answers for the admin ports of simulated proxies, with mutual TLS and small pages."""

import asyncio
import base64
import json
import socket
import ssl
import threading
import time
from itertools import batched

from tests.system.harness import IS_NOT_CA, Json, KeyPair, Node, new_certificate

from ..company import MESH

ADMIN_PORT = 9901
# A certificate with many more would exceed the size of a handshake.
ADDRESSES_PER_CERTIFICATE = 1000
CALLS_PER_SECOND = 10
# `tune` trusts only an Envoy that has run for a while.
UPTIME_SECONDS = 7 * 86400
COUNTERS = ("rq_completed", "cx_rx_bytes_total", "cx_tx_bytes_total")
QUANTILES = " ".join(f"P{p}(2,2)" for p in (0, 25, 50, 75, 90, 95, 99, 99.5, 99.9, 100))


def statistics(proxy: Json) -> str:
    inbound = proxy["networking"]["inbound"][0]
    calls = int(time.monotonic() * CALLS_PER_SECOND)
    uptime = UPTIME_SECONDS + int(time.monotonic())
    # Without a concurrency, an Envoy counts as one whose statistics are switched off.
    lines = ["server.concurrency: 2", "server.live: 1", f"server.uptime: {uptime}"]
    called = (f"default_svc-{number}__default_msvc_{inbound['port']}" for number in range(2))
    for cluster in (f"localhost_{inbound.get('servicePort', inbound['port'])}", *called):
        lines += [f"cluster.{cluster}.upstream_{counter}: {calls}" for counter in COUNTERS]
        lines.append(f"cluster.{cluster}.upstream_rq_time: {QUANTILES}")
    return "\n".join(lines) + "\n"


def page(proxy: Json, target: bytes) -> str:
    if target.startswith(b"/server_info"):
        return json.dumps({"node": {"id": f"default.{proxy['name']}"}})
    if target.startswith(b"/stats"):
        return statistics(proxy)
    return json.dumps({"configs": [], "cluster_statuses": [], "listener_statuses": []})


def tls_context(node: Node, addresses: tuple[str, ...]) -> ssl.SSLContext:
    """The certificate names no proxy, so the node also asks for that."""
    bundle = node.folder / "admin-ca.pem"
    bundle.write_bytes(base64.b64decode(node.get("/global-secrets/envoy-admin-ca")["data"]))
    names = "subjectAltName=" + ",".join(f"IP:{address}" for address in addresses)
    pair = new_certificate(node.folder, "admin", IS_NOT_CA, names, issuer=KeyPair(bundle, bundle))

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pair.cert, pair.key)
    context.load_verify_locations(bundle)
    context.verify_mode = ssl.CERT_REQUIRED
    return context


class AdminPort(asyncio.Protocol):
    """One connection of the node to a proxy."""

    def __init__(self, proxy: Json) -> None:
        self.proxy = proxy
        self.received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        *heads, self.received = (self.received + data).split(b"\r\n\r\n")
        for head in heads:
            body = page(self.proxy, head.split()[1])
            headers = f"server: envoy\r\ncontent-length: {len(body)}"
            self.transport.write(f"HTTP/1.1 200 OK\r\n{headers}\r\n\r\n{body}".encode())


class AdminPorts:
    """Serves all Dataplanes that the node has. Their addresses must be local."""

    def __init__(self, node: Node) -> None:
        self.proxies: dict[str, Json] = {}
        while items := node.get(f"{MESH}/dataplanes?size=1000&offset={len(self.proxies)}")["items"]:
            self.proxies |= {item["networking"]["address"]: item for item in items}

        self.contexts: dict[str, ssl.SSLContext] = {}
        for addresses in batched(self.proxies, ADDRESSES_PER_CERTIFICATE, strict=False):
            self.contexts |= dict.fromkeys(addresses, tls_context(node, addresses))

        self.listener = socket.create_server(("0.0.0.0", ADMIN_PORT), backlog=1024)
        self.listener.setblocking(False)
        self.loop = asyncio.new_event_loop()
        # A handshake that the node gives up is no error.
        self.loop.set_exception_handler(lambda *_: None)
        self.loop.add_reader(self.listener, self.accept)
        self.thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self.thread.start()

    def accept(self) -> None:
        stream = self.listener.accept()[0]
        address = stream.getsockname()[0]
        port = AdminPort(self.proxies[address])
        self.loop.create_task(
            self.loop.connect_accepted_socket(lambda: port, stream, ssl=self.contexts[address])
        )

    def close(self) -> None:
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join()
        self.loop.close()
        self.listener.close()
