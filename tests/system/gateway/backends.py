"""The applications behind the gateway."""

import json
import socketserver
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

ECHO_PORT = 8000
GRPC_PORT = 8001
OWN_HSTS = "max-age=1"
DATA = 0
HEADERS = 1
SETTINGS = 4
END_STREAM = 1
ACK = 1
END_HEADERS = 4


class Echo(BaseHTTPRequestHandler):
    """Answers with the request, accepts every upgrade, and allows every origin. A path with `fail`
    gets 503, `/page` gets the page, and `/download/N` gets one byte a second for N seconds.
    """

    protocol_version = "HTTP/1.1"
    page = ""
    failures = 0

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("content-length", 0)))
        if self.headers.get("upgrade"):
            self.wfile.write(
                b"HTTP/1.1 101 Switching Protocols\r\n"
                b"Connection: upgrade\r\nUpgrade: websocket\r\n\r\n"
            )
            self.wfile.write(self.rfile.readline())
            self.close_connection = True
            return
        if self.path.startswith("/download/"):
            self.send_slowly(int(self.path.rpartition("/")[2]))
            return
        Echo.failures += "fail" in self.path
        seen = {name.lower(): value for name, value in self.headers.items()} | {":path": self.path}
        body = (self.page if self.path == "/page" else json.dumps(seen)).encode()
        self.send_response_only(503 if "fail" in self.path else 200)
        headers = {
            "Content-Type": "text/html",
            "Content-Length": str(len(body)),
            "Strict-Transport-Security": OWN_HSTS,
            "X-Total": "7",
        }
        for name, value in (headers | {"Access-Control-Allow-Origin": "*"}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def send_slowly(self, seconds: int) -> None:
        self.send_response_only(200)
        self.send_header("Content-Length", str(seconds))
        self.end_headers()
        for _ in range(seconds):
            time.sleep(1)
            self.wfile.write(b"x")

    do_PUT = do_DELETE = do_OPTIONS = do_GET


class GrpcEcho(socketserver.StreamRequestHandler):
    """Speaks enough HTTP/2 to answer each call with its own message."""

    def send(self, kind: int, flags: int, stream: int, payload: bytes = b"") -> None:
        self.wfile.write(
            len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload
        )

    def send_headers(self, flags: int, stream: int, headers: dict[bytes, bytes]) -> None:
        literals = (
            bytes([0, len(name)]) + name + bytes([len(value)]) + value
            for name, value in headers.items()
        )
        self.send(HEADERS, END_HEADERS | flags, stream, b"".join(literals))

    def handle(self) -> None:
        self.rfile.read(len("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"))
        self.send(SETTINGS, 0, 0)
        message = b""
        while head := self.rfile.read(9):
            kind = head[3]
            flags = head[4]
            stream = int.from_bytes(head[5:])
            payload = self.rfile.read(int.from_bytes(head[:3]))
            message += payload if kind == DATA else b""
            if kind == SETTINGS and not flags & ACK:
                self.send(SETTINGS, ACK, 0)
            elif kind == DATA and flags & END_STREAM:
                self.send_headers(
                    0, stream, {b":status": b"200", b"content-type": b"application/grpc"}
                )
                self.send(DATA, 0, stream, message)
                self.send_headers(END_STREAM, stream, {b"grpc-status": b"0"})
                message = b""


def start() -> None:
    for port, handler in ((ECHO_PORT, Echo), (GRPC_PORT, GrpcEcho)):
        threading.Thread(
            target=ThreadingHTTPServer(("127.0.0.1", port), handler).serve_forever, daemon=True
        ).start()
