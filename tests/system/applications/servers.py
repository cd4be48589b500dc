"""Servers that hand each connection or request to the test, and a name server."""

import contextlib
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from http.client import parse_headers
from queue import SimpleQueue

from tests.system.harness import HUB
from tests.system.harness.dns import A_RECORD
from tests.system.harness.http import REQUEST_TIMEOUT

from .policies import HEALTH_PATH


def in_background(action: Callable[..., object], *arguments: object) -> None:
    threading.Thread(target=action, args=arguments, daemon=True).start()


class End:
    """One application's end of a connection."""

    def __init__(self, side: str, stream: socket.socket) -> None:
        self.side = side
        self.stream = stream
        self.reader = stream.makefile("rb")
        stream.settimeout(REQUEST_TIMEOUT)
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def close(self) -> None:
        self.reader.close()
        self.stream.close()

    def reset(self) -> None:
        self.stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.close()


@dataclass
class Arrival:
    """A TCP connection, or the head of an HTTP request."""

    end: End
    instance: str
    source: str
    request_line: str = ""
    headers: dict[str, str] = field(default_factory=dict)


class Application:
    """The instances of one service."""

    def __init__(self, is_http: bool) -> None:
        self.is_http = is_http
        self.arrivals: SimpleQueue[Arrival] = SimpleQueue()
        self.was_checked = threading.Event()
        self.may_answer_checks = threading.Event()

    def listen(self, instance: str, port: int) -> None:
        """Starts an instance in the calling thread's network namespace."""
        in_background(self._accept, instance, socket.create_server(("", port)))

    def _accept(self, instance: str, listener: socket.socket) -> None:
        while True:
            stream, (source, _) = listener.accept()
            arrival = Arrival(End("server", stream), instance, source)
            if self.is_http:
                self.await_request(arrival)
            else:
                self.arrivals.put(arrival)

    def await_request(self, previous: Arrival) -> None:
        """Takes over an idle HTTP connection. A proxy may reuse it for another of its clients."""
        in_background(self._read_request, previous)

    def _read_request(self, previous: Arrival) -> None:
        end = previous.end
        end.stream.settimeout(None)
        with contextlib.suppress(OSError):
            while line := end.reader.readline().decode().strip():
                headers = dict(parse_headers(end.reader))
                if line.split()[1] != HEALTH_PATH:
                    end.stream.settimeout(REQUEST_TIMEOUT)
                    self.arrivals.put(
                        Arrival(end, previous.instance, previous.source, line, headers)
                    )
                    return
                self.was_checked.set()
                self.may_answer_checks.wait()
                end.stream.sendall(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")
        end.close()


class NameServer:
    """Gives every name below `test` the hub's address."""

    def __init__(self) -> None:
        self.stream = socket.socket(type=socket.SOCK_DGRAM)
        self.stream.bind((HUB, 53))
        self.silences: dict[bytes, threading.Event] = {}
        in_background(self._serve)

    @contextlib.contextmanager
    def silent_about(self, label: str) -> Iterator[None]:
        """Holds back the answers for names that begin with this label."""
        is_over = self.silences.setdefault(label.encode(), threading.Event())
        try:
            yield
        finally:
            is_over.set()

    def _serve(self) -> None:
        while True:
            in_background(self._answer, *self.stream.recvfrom(2000))

    def _answer(self, query: bytes, client: tuple[str, int]) -> None:
        question = query[12 : query.index(0, 12) + 5]
        name = question[:-4].lower()
        if is_over := self.silences.get(name[1 : 1 + name[0]]):
            is_over.wait()
        exists = name.endswith(b"\x04test\0")
        record = b""
        if exists and int.from_bytes(question[-4:-2]) == A_RECORD:
            record = struct.pack("!HHHIH", 0xC00C, A_RECORD, 1, 30, 4) + socket.inet_aton(HUB)
        header = struct.pack("!HHHI", 0x8180 if exists else 0x8183, 1, bool(record), 0)
        self.stream.sendto(query[:2] + header + question + record, client)
