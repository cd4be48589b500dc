"""What the client and the server of one connection do and see.

The test plays both in turn: one acts, and the other waits for the effect. So what they see does not
depend on timing. A conversation knows nothing about the mesh, and its seed decides what it does.
"""

import contextlib
import select
import socket
import time
from collections.abc import Callable, Iterator
from enum import StrEnum
from http.client import HTTPResponse, IncompleteRead
from queue import Empty
from random import Random

from tests.system.harness import Failure
from tests.system.harness.http import REQUEST_TIMEOUT

from .servers import Application, Arrival, End

# What the applications have seen in one step, such as {"client": "a reset"}.
Seen = dict[str, str]
DATA = "the data"
END = "a normal end"
RESET = "a reset"
NOTHING = "nothing"
COMPLETE = "a complete response"
INCOMPLETE = "an incomplete response"
CLIENT_ADDRESS = "the client's address"
# The kernel buffers this much, so a writer does not wait for its reader.
SIZES = (1, 100, 1500, 20_000, 70_000)


class Step(StrEnum):
    CONNECT = "the client connects"
    SEND_AND_LEAVE = "the client connects, sends and closes"
    SEND = "each side that has not half-closed sends"
    HALF_CLOSE = "one side half-closes"
    CLOSE = "one side closes"
    RESET = "one side resets"
    RESET_HALF_CLOSED = "the other side resets"
    REQUEST = "the client sends a request"
    CRASH = "the client sends a request, and the server resets"
    PIECE = "the server sends a piece of the response"
    FINISH = "the server finishes the response"
    CUT = "the server cuts the response"
    CANCEL = "the client leaves during the response"


class Framing(StrEnum):
    LENGTH = "a length"
    CHUNKS = "chunks"
    CLOSE = "the end of the connection"


class Over(Exception):
    """An application has seen something after which it cannot go on."""


class Conversation:
    def __init__(self, seed: str, server: Application, dial: Callable[[], socket.socket]) -> None:
        self.random = Random(seed)
        self.application = server
        self.dial = dial
        self.seen: Seen = {}
        self.step = Step.CONNECT
        self.is_websocket = False
        self.version = "HTTP/1.1"
        self.framing = Framing.LENGTH
        self.client: End | None = None
        self.client_address = ""
        # This is None while an HTTP connection is idle.
        self.arrival: Arrival | None = None
        self.response: HTTPResponse | None = None
        self.is_over = False
        self._steps = self._http() if server.is_http else self._tcp()

    def advance(self) -> Seen:
        """Takes the next step."""
        self.seen = {}
        try:
            next(self._steps)
        except StopIteration, Over:
            self.close()
        return self.seen

    def close(self) -> None:
        self.is_over = True
        if self.response:
            self.response.close()
        for end in self._ends():
            end.close()

    def wait_for_hangup(self) -> bool:
        """Returns whether both applications learn that something else has closed the connection."""

        def hangs_up(end: End) -> bool:
            poll = select.poll()
            poll.register(end.stream, select.POLLRDHUP)
            return bool(poll.poll(REQUEST_TIMEOUT * 1000))

        return all(map(hangs_up, self._ends()))

    def _ends(self) -> list[End]:
        return [end for end in (self.client, self.arrival.end if self.arrival else None) if end]

    def _data(self) -> bytes:
        return self.random.randbytes(self.random.choice(SIZES))

    @contextlib.contextmanager
    def _as(self, side: str) -> Iterator[None]:
        """Records an error as what this side has seen."""
        try:
            yield
            return
        except IncompleteRead:
            self.seen[side] = INCOMPLETE
        except TimeoutError:
            self.seen[side] = NOTHING
        except (OSError, Failure) as error:
            self.seen[side] = RESET if type(error) is ConnectionResetError else repr(error)
        raise Over

    def _connect(self) -> End:
        with self._as("client"):
            self.client = End("client", self.dial())
        self.client_address = self.client.stream.getsockname()[0]
        return self.client

    def _write(self, end: End, data: bytes) -> None:
        # A write to a closed connection fails or not by chance. The next read shows what happened.
        with contextlib.suppress(OSError):
            end.stream.sendall(data)

    def _half_close(self, end: End) -> None:
        with contextlib.suppress(OSError):
            end.stream.shutdown(socket.SHUT_WR)

    def _read(self, side: str, read: Callable[[int], bytes], expected: bytes) -> None:
        """Reads what the other side has sent, or the end if it has sent nothing."""
        with self._as(side):
            found = read(len(expected) or 1)
        self.seen[side] = (DATA if found == expected else repr(found[:80])) if found else END
        if found != expected:
            raise Over

    def _receive(self, end: End, expected: bytes = b"") -> None:
        self._read(end.side, end.reader.read, expected)

    def _accept(self) -> Arrival | None:
        """Waits until the server gets the call, or the client an answer from something else."""
        answer = select.poll()
        if self.client:
            answer.register(self.client.stream, select.POLLIN)
        deadline = time.monotonic() + REQUEST_TIMEOUT
        while time.monotonic() < deadline:
            with contextlib.suppress(Empty):
                self.arrival = self.application.arrivals.get(timeout=0.05)
                self.seen["calls"] = str(int(self.seen.get("calls", 0)) + 1)
                self.seen["instance"] = self.arrival.instance
                self.seen["source"] = self._without_address(self.arrival.source)
                return self.arrival
            if answer.poll(0):
                return None
        self.seen["server"] = NOTHING
        raise Over

    def _without_address(self, text: str) -> str:
        return CLIENT_ADDRESS if text == self.client_address else text

    def _tcp(self) -> Iterator[None]:
        """The server speaks first, or the client does, and may half-close without waiting."""
        early = self.random.choice([b"", self._data(), self._data()])
        is_half_closed = bool(early) and self.random.random() < 0.3
        client = self._connect()
        self._write(client, early)
        if is_half_closed:
            self._half_close(client)
        arrival = self._accept()
        if not arrival:
            self._receive(client)
            return
        if early:
            self._receive(arrival.end, early)
        if is_half_closed:
            self._receive(arrival.end)
        self._send(arrival.end, client)
        yield
        if is_half_closed:
            yield from self._one_way(arrival.end, client)
        else:
            yield from self._both_ways(client, arrival.end)

    def _send(self, sender: End, receiver: End) -> None:
        data = self._data()
        self._write(sender, data)
        self._receive(receiver, data)

    def _both_ways(self, client: End, server: End) -> Iterator[None]:
        actor, peer = self.random.sample([client, server], 2)
        self.step = Step.SEND
        for _ in range(self.random.randrange(7)):
            self._send(actor, peer)
            self._send(peer, actor)
            yield
        if self.random.random() < 0.4:
            self.step = Step.HALF_CLOSE
            self._half_close(actor)
            self._receive(peer)
            yield
            yield from self._one_way(peer, actor)
        else:
            self._leave(actor, peer, Step.RESET)

    def _one_way(self, sender: End, receiver: End) -> Iterator[None]:
        self.step = Step.SEND
        for _ in range(self.random.randrange(1, 4)):
            self._send(sender, receiver)
            yield
        self._leave(sender, receiver, Step.RESET_HALF_CLOSED)

    def _leave(self, actor: End, peer: End, reset: Step) -> None:
        self.step = self.random.choice([Step.CLOSE, reset])
        if self.step is Step.CLOSE:
            last_words = self._data()
            self._write(actor, last_words)
            actor.close()
            self._receive(peer, last_words)
        else:
            actor.reset()
        self._receive(peer)

    def _http(self) -> Iterator[None]:
        self.step = Step.REQUEST
        self.is_websocket = self.random.random() < 0.2
        client = self._connect()
        if self.is_websocket:
            upgrade = "connection: upgrade\r\nupgrade: websocket\r\n"
            server = self._request(client, upgrade, b"").end
            self._write(server, f"HTTP/1.1 101 Switching Protocols\r\n{upgrade}\r\n".encode())
            self._read_head(client).close()
            yield
            yield from self._both_ways(client, server)
            return
        if self.random.random() < 0.2:
            self.version = "HTTP/1.0"
        for _ in range(self.random.randrange(1, 4)):
            yield from self._exchange(client)

    def _request(self, client: End, headers: str, body: bytes) -> Arrival:
        method = "POST" if body else "GET"
        length = f"content-length: {len(body)}\r\n" if body else ""
        target = f"/call/{self.random.randrange(10**9)}?text=a%20b"
        head = f"{method} {target} {self.version}\r\nhost: app.test\r\nX-Mixed-Case: Kept\r\n"
        self._write(client, f"{head}{headers}{length}\r\n".encode() + body)
        arrival = self._accept()
        if not arrival:
            self._read_head(client)
            self.seen = {"status": self.seen["status"]}
            raise Over
        self.seen["request"], _, self.seen["version"] = arrival.request_line.rpartition(" ")
        for name, value in arrival.headers.items():
            self.seen[f"request header {name}"] = self._without_address(value)
        if body:
            self._receive(arrival.end, body)
        return arrival

    def _read_head(self, client: End) -> HTTPResponse:
        self.response = HTTPResponse(client.stream)
        with self._as("client"):
            self.response.begin()
        self.seen["status"] = str(self.response.status)
        for name, value in self.response.getheaders():
            self.seen[f"response header {name}"] = value
        return self.response

    def _crash(self, client: End) -> None:
        self.step = Step.CRASH
        arrival: Arrival | None = self._request(client, "", b"order")
        while arrival:
            arrival.end.reset()
            arrival = self._accept()
        self.seen = {"calls": self.seen["calls"]}
        self._read_head(client)
        self.seen = {fact: self.seen[fact] for fact in ("calls", "status")}
        raise Over

    def _exchange(self, client: End) -> Iterator[None]:
        """Sends one request, whose response takes several steps."""
        if self.random.random() < 0.06:
            self._crash(client)
        self.step = Step.REQUEST
        is_old = self.version == "HTTP/1.0"
        self.framing = self.random.choice(
            [Framing.LENGTH, Framing.CLOSE, *([] if is_old else [Framing.CHUNKS] * 2)]
        )
        pieces = [self._data() for _ in range(self.random.randrange(1, 5))]
        header = {
            Framing.LENGTH: f"content-length: {sum(map(len, pieces))}",
            Framing.CHUNKS: "transfer-encoding: chunked",
            Framing.CLOSE: "connection: close",
        }[self.framing]
        arrival = self._request(client, "", self.random.choice([b"", self._data()]))
        server = arrival.end
        self._write(server, f"HTTP/1.1 200 OK\r\nserver: app\r\n{header}\r\n\r\n".encode())
        response = self._read_head(client)
        yield
        self.step = Step.PIECE
        for piece in pieces[:-1]:
            self._send_piece(server, response, piece)
            yield
        self.step = self.random.choice([Step.FINISH] * 3 + [Step.CUT, Step.CANCEL])
        if self.step is Step.CANCEL:
            response.close()
            self.random.choice([client.close, client.reset])()
            self._receive(server)
            raise Over
        if self.step is Step.CUT:
            self.random.choice([server.close, server.reset])()
        else:
            self._send_piece(server, response, pieces[-1])
            if self.framing is Framing.CHUNKS:
                self._write(server, b"0\r\n\r\n")
            elif self.framing is Framing.CLOSE:
                server.close()
        with self._as("client"):
            rest = response.read()
        self.seen["client"] = repr(rest[:80]) if rest else COMPLETE
        if self.step is Step.CUT or self.framing is Framing.CLOSE:
            raise Over
        self.arrival = None
        self.application.await_request(arrival)
        if is_old or response.will_close:
            raise Over
        yield

    def _send_piece(self, server: End, response: HTTPResponse, piece: bytes) -> None:
        is_chunk = self.framing is Framing.CHUNKS
        self._write(server, b"%x\r\n%s\r\n" % (len(piece), piece) if is_chunk else piece)
        self._read("client", response.read, piece)


class Notification(Conversation):
    """A TCP client that has closed before the server has accepted, as a sender of logs may."""

    def _tcp(self) -> Iterator[None]:
        self.step = Step.SEND_AND_LEAVE
        data = self._data()
        client = self._connect()
        self._write(client, data)
        client.close()
        self.client = None
        arrival = self._accept()
        assert arrival
        self._receive(arrival.end, data)
        self._receive(arrival.end)
        self.close()
        yield
