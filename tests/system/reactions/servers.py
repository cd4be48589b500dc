"""Applications that run in the test's process, and listen on a machine."""

import collections
import contextlib
import socket
import struct
import threading
import time
from collections.abc import Callable

from tests.system.harness import apps

from .mesh import PORT, Instance

PROBE_AGENT = "ikada-dp-watch"
# An application reads and answers nothing for this long before it has closed an idle connection.
# That widens a race which is otherwise a millisecond long.
CLOSING_SECONDS = 0.3

HTTP2_PREFACE_BYTES = 24
DATA = 0
HEADERS = 1
SETTINGS = 4
PING = 6
END_STREAM = 1
ACK = 1
END_HEADERS = 4


class TcpApp:
    """Greets each connection with the name of its instance."""

    def __init__(self, instance: Instance) -> None:
        self.instance = instance
        self.sockets: set[socket.socket] = set()
        self.start()

    def start(self) -> None:
        with self.instance.network():
            listener = socket.create_server(("", PORT))
        self.sockets.add(listener)
        threading.Thread(target=self._accept, args=(listener,), daemon=True).start()

    def stop(self) -> None:
        """Closes the port and all connections."""
        for stream in list(self.sockets):
            with contextlib.suppress(OSError):
                stream.shutdown(socket.SHUT_RDWR)
        self.sockets.clear()

    def restart(self) -> None:
        self.stop()
        time.sleep(1)
        self.start()

    def _accept(self, listener: socket.socket) -> None:
        with listener, contextlib.suppress(OSError):
            while True:
                stream = listener.accept()[0]
                self.sockets.add(stream)
                threading.Thread(target=self._handle, args=(stream,), daemon=True).start()

    def _handle(self, stream: socket.socket) -> None:
        with stream, contextlib.suppress(OSError):
            self.serve(stream)
        self.sockets.discard(stream)

    def serve(self, stream: socket.socket) -> None:
        stream.sendall(self.instance.name.encode())
        stream.recv(1)


# Returns the status for a request, or None to leave it unanswered.
Responder = Callable[[apps.Message], int | None]


def path_of(request: apps.Message) -> str:
    return request.first_line.split()[1]


def is_probe(request: apps.Message) -> bool:
    return request.headers.get("user-agent") == PROBE_AGENT


class HttpApp(TcpApp):
    """Answers with the name of its instance, and counts the requests for each path."""

    def __init__(
        self,
        instance: Instance,
        respond: Responder = lambda _: 200,
        idle_seconds: float | None = None,
    ) -> None:
        self.respond = respond
        self.idle_seconds = idle_seconds
        self.requests: collections.Counter[str] = collections.Counter()
        super().__init__(instance)

    def serve(self, stream: socket.socket) -> None:
        stream.settimeout(self.idle_seconds)
        with stream.makefile("rb") as reader:
            try:
                while True:
                    self._answer(apps.read(reader), stream)
            except TimeoutError:
                time.sleep(CLOSING_SECONDS)

    def _answer(self, request: apps.Message, stream: socket.socket) -> None:
        self.requests[path_of(request)] += 1
        if "expect" in request.headers:
            stream.sendall(b"HTTP/1.1 100 Continue\r\n\r\n")

        if status := self.respond(request):
            name = self.instance.name
            head = f"HTTP/1.1 {status} X\r\ncontent-length: {len(name)}\r\n\r\n"
            stream.sendall((head + name).encode())


class GrpcApp(TcpApp):
    """A bare HTTP/2 server that ends each call with `status` after `delay` seconds."""

    def __init__(self, instance: Instance, status: int = 0) -> None:
        self.status = status
        self.delay = 0.0
        self.pings = 0
        # The calls are counted by their bodies, because the headers are not decoded.
        self.calls: collections.Counter[bytes] = collections.Counter()
        super().__init__(instance)

    def serve(self, stream: socket.socket) -> None:
        stream.sendall(_frame(SETTINGS, 0, 0))
        with stream.makefile("rb") as reader:
            reader.read(HTTP2_PREFACE_BYTES)
            while head := reader.read(9):
                length, kind, flags, stream_id = struct.unpack(">IBBI", b"\0" + head)
                payload = reader.read(length)
                if kind == SETTINGS and not flags & ACK:
                    stream.sendall(_frame(SETTINGS, ACK, 0))
                elif kind == PING:
                    self.pings += 1
                    stream.sendall(_frame(PING, ACK, 0, payload))
                elif kind == DATA:
                    self.calls[payload] += 1
                    if flags & END_STREAM:
                        threading.Timer(self.delay, self._end_call, (stream, stream_id)).start()

    def _end_call(self, stream: socket.socket, stream_id: int) -> None:
        fields = {":status": 200, "content-type": "application/grpc", "grpc-status": self.status}
        block = b"".join(
            b"\0" + _literal(name) + _literal(str(value)) for name, value in fields.items()
        )
        with contextlib.suppress(OSError):
            stream.sendall(_frame(HEADERS, END_HEADERS | END_STREAM, stream_id, block))


def _frame(kind: int, flags: int, stream_id: int, payload: bytes = b"") -> bytes:
    return struct.pack(">IBBI", len(payload), kind, flags, stream_id)[1:] + payload


def _literal(text: str) -> bytes:
    return bytes([len(text)]) + text.encode()


class Database:
    """A dependency of HTTP applications. Only the path `/orders` needs it."""

    def __init__(self) -> None:
        self.is_up = True

    def responder(self, probe_status: int | None) -> Responder:
        """The application always gives the sidecar's probes `probe_status`."""

        def respond(request: apps.Message) -> int | None:
            if is_probe(request):
                return probe_status
            return 500 if path_of(request) == "/orders" and not self.is_up else 200

        return respond
