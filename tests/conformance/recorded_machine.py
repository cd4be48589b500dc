"""What the recorded requests found on their machine: applications, collectors, host names and
redirection. All of it ends with the namespace.
"""

import contextlib
import dataclasses
import http.server
import pathlib
import re
import socket
import socketserver
import ssl
import struct
import threading
import time
from typing import Any

from tests.system.harness import ip, run

DNS_PORT = 15053
REDIRECT = (
    "table ip replay { chain out { type nat hook output priority -100; "
    "ip daddr 240.0.0.0/4 meta l4proto tcp redirect to :15001; }; }"
)


@dataclasses.dataclass
class Seen:
    """A request that reached an application."""

    app: str
    method: str
    path: str
    headers: list[tuple[str, str]]
    tls: str


class Application(http.server.BaseHTTPRequestHandler):
    """Answers `/status/N` with N, and `/sleep/N` after N seconds. The header `x-seen` is the index
    of the request in the machine's list.
    """

    protocol_version = "HTTP/1.1"
    machine: Machine
    app: str
    tls: ssl.SSLContext | None

    def setup(self) -> None:
        if self.tls:
            self.request = self.tls.wrap_socket(self.request, server_side=True)
        super().setup()

    def answer(self) -> None:
        self.rfile.read(int(self.headers.get("content-length", 0)))
        tls = ""
        if self.tls:
            names = [
                value
                for part in (self.request.getpeercert() or {}).get("subject", ())
                for _, value in part
            ]
            sni = getattr(self.request, "sni", None)
            tls = f" SNI {sni}, client certificate {names[0] if names else 'none'}"
        with self.machine.lock:
            index = len(self.machine.seen)
            self.machine.seen.append(
                Seen(
                    self.app,
                    self.command,
                    self.path,
                    [(k.lower(), v) for k, v in self.headers.items()],
                    tls,
                )
            )
        asked = re.match(r"/(status|sleep)/(\d+)", self.path)
        time.sleep(int(asked[2]) if asked and asked[1] == "sleep" else 0)
        body = b"{}" + b" " * 200
        self.send_response_only(int(asked[2]) if asked and asked[1] == "status" else 200)
        for name, value in {
            "content-type": "application/json",
            "content-length": len(body),
            "x-app-secret": 1,
            "x-seen": index,
        }.items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_POST = do_PUT = do_DELETE = answer


class Server(socketserver.ThreadingTCPServer):
    daemon_threads = True

    def handle_error(self, *_: Any) -> None:
        """Clients break off on purpose, for example after a timeout."""


class Machine:
    def __init__(self, pki: Any, work: pathlib.Path, documents: list[dict[str, Any]]) -> None:
        self.pki = pki
        self.lock = threading.Lock()
        self.seen: list[Seen] = []
        self.collected: list[str] = []
        names = sorted(set(re.findall(r"[a-z0-9]+\.example\.test", str(documents))))
        (work / "hosts").write_text(f"127.0.0.1 localhost {' '.join(names)}\n")
        ip("link set lo up", "route add local 240.0.0.0/4 dev lo")
        run("mount", "--bind", work / "hosts", "/etc/hosts")
        run("nft", REDIRECT)
        for port in (9000, 9001, 9002):
            self.serve(f"external:{port}", "127.0.0.1", port)
        self.serve("external:9443", "127.0.0.1", 9443, self.tls("api.example.test", ssl.CERT_NONE))
        self.serve(
            "external:9444", "127.0.0.1", 9444, self.tls("api.example.test", ssl.CERT_REQUIRED)
        )
        self.serve("zipkin", "127.0.0.1", 9411)
        self.serve("datadog", "127.0.0.1", 8126)
        self.collect_lines(9500)
        for dataplane in (d for d in documents if d["type"] == "Dataplane"):
            self.serve_inbounds(dataplane)

    def serve_inbounds(self, dataplane: dict[str, Any]) -> None:
        inbounds = dataplane["networking"].get("inbound", [])
        for inbound in (inbound for inbound in inbounds if "servicePort" in inbound):
            parts = (
                [inbound["tags"].get(tag) for tag in ("kuma.io/service", "role")]
                if len(inbounds) > 1
                else []
            )
            tls = (
                self.tls("pass.example.test", ssl.CERT_NONE)
                if inbound["servicePort"] == 8443
                else None
            )
            self.serve(
                "/".join(filter(None, [dataplane["name"], *parts])),
                dataplane["networking"]["address"],
                inbound["servicePort"],
                tls,
            )

    def tls(self, host: str, clients: ssl.VerifyMode) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*self.pki.files(host))
        context.load_verify_locations(self.pki.files("ca")[0])
        context.verify_mode = clients
        context.sni_callback = lambda connection, name, _: setattr(connection, "sni", name)
        return context

    def serve(self, app: str, address: str, port: int, tls: ssl.SSLContext | None = None) -> None:
        handler = type("Handler", (Application,), {"machine": self, "app": app, "tls": tls})
        threading.Thread(target=Server((address, port), handler).serve_forever, daemon=True).start()

    def collect_lines(self, port: int) -> None:
        collected = self.collected

        class Lines(socketserver.StreamRequestHandler):
            def handle(self) -> None:
                for line in self.rfile:
                    collected.append(line.decode().strip())

        threading.Thread(
            target=Server(("127.0.0.1", port), Lines).serve_forever, daemon=True
        ).start()


def address_of(host: str) -> str:
    """Returns an address as it is, and asks the transparent proxy for that of a name."""
    with contextlib.suppress(OSError):
        return socket.inet_ntoa(socket.inet_aton(host))
    name = b"".join(bytes([len(label)]) + label.encode() for label in host.split("."))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as dns:
        dns.settimeout(5)
        dns.sendto(
            struct.pack(">6H", 1, 0x100, 1, 0, 0, 0) + name + b"\0\0\1\0\1", ("127.0.0.1", DNS_PORT)
        )
        answer = dns.recv(512)
    if answer[6:8] != b"\0\1":
        raise LookupError(f"the proxy has no address for {host}")
    return socket.inet_ntoa(answer[-4:])
