"""Servers and an HTTP client on bare sockets, for tests that control each connection."""

import collections
import contextlib
import hashlib
import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import BinaryIO

from .resources import Json, inbound

GREETING = b"hello\n"
# How often each service has seen each value of the header `x-key`.
seen: collections.Counter[tuple[str, str]] = collections.Counter()


@dataclass(frozen=True)
class Message:
    first_line: str
    headers: dict[str, str]
    body: bytes


def read(stream: BinaryIO) -> Message:
    first_line = stream.readline().decode().strip()
    headers = {}
    if not first_line:
        raise ConnectionResetError("the connection was closed")
    while line := stream.readline().decode().strip():
        name, _, value = line.partition(":")
        headers[name.lower()] = value.strip()
    return Message(first_line, headers, stream.read(int(headers.get("content-length", 0))))


def describe_request(service: str, stream: socket.socket) -> None:
    """Answers with the service's name and the request. `/hang` gets no answer, and `/conflict` gets
    409 for the first two attempts.
    """
    reader = stream.makefile("rb")
    while request := read(reader):
        path = request.first_line.split()[1]
        key = request.headers.pop("x-key", "")
        request.headers.pop("x-request-id", None)
        # Each proxy has its own certificate, so only the identities are compared.
        if certificate := request.headers.get("x-forwarded-client-cert"):
            request.headers["x-forwarded-client-cert"] = certificate[certificate.index("URI=") :]
        seen[service, key] += 1
        if path == "/hang":
            continue
        status = 409 if path == "/conflict" and seen[service, key] <= 2 else 200
        lines = [
            f"{service} answers {path}",
            *sorted(f"{name}: {value}" for name, value in request.headers.items()),
        ]
        body = "\n".join([*lines, hashlib.sha256(request.body).hexdigest()])
        stream.sendall(f"HTTP/1.1 {status} X\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode())


def answer_briefly(_: str, stream: socket.socket) -> None:
    """Answers requests without a body, with little CPU time."""
    while received := stream.recv(4096):
        if received.endswith(b"\r\n\r\n"):
            stream.sendall(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok")


def greet_and_echo(_: str, stream: socket.socket) -> None:
    stream.sendall(GREETING)
    while received := stream.recv(65536):
        stream.sendall(received)


Handler = Callable[[str, socket.socket], None]


def serve(service: str, handler: Handler = describe_request) -> int:
    """Listens on all addresses of the hub, and returns the port."""
    listener = socket.create_server(("", 0), family=socket.AF_INET6, dualstack_ipv6=True)
    return serve_on(listener, service, handler)


def serve_on(listener: socket.socket, service: str, handler: Handler) -> int:
    def handle(stream: socket.socket) -> None:
        with stream, contextlib.suppress(OSError):
            handler(service, stream)

    def accept() -> None:
        while True:
            threading.Thread(target=handle, args=(listener.accept()[0],), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return int(listener.getsockname()[1])


def served_inbound(
    service: str, port: int, handler: Handler = describe_request, protocol: str = ""
) -> Json:
    protocol = protocol or ("tcp" if handler is greet_and_echo else "http")
    return inbound(service, port, protocol) | {
        "serviceAddress": "127.0.0.1",
        "servicePort": serve(service, handler),
    }


def send(stream: socket.socket, path: str = "/", key: str = "", body: bytes = b"") -> None:
    method = "POST" if body else "GET"
    head = (
        f"{method} {path} HTTP/1.1\r\nhost: service.test\r\n"
        f"x-key: {key}\r\ncontent-length: {len(body)}\r\n\r\n"
    )
    stream.sendall(head.encode() + body)


def receive(stream: socket.socket) -> str:
    """Returns the status and the body of a response."""
    with stream.makefile("rb") as reader:
        response = read(reader)
    return f"{response.first_line.split()[1]} {response.body.decode()}"


def call(stream: socket.socket, path: str = "/", key: str = "", body: bytes = b"") -> str:
    send(stream, path, key, body)
    return receive(stream)
