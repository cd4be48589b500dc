"""Clients that never retry, and a tap that reads what passes between the proxies."""

import collections
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Self

from tests.system.harness import Failure, apps, run

# A client keeps a DNS answer and its connection for this many requests.
REQUESTS_PER_CONNECTION = 40
DENIED = "denied"
PLAIN_TEXT = "host: service.test"
TLS_DATA = "|170303|"
# How many requests with each path the applications have received.
received: collections.Counter[str] = collections.Counter()


def answer(instance: str, stream: socket.socket) -> None:
    """Answers with the name of the instance."""
    response = f"HTTP/1.1 200 OK\r\ncontent-length: {len(instance)}\r\n\r\n{instance}".encode()
    reader = stream.makefile("rb")
    while request := apps.read(reader):
        received[request.first_line.split()[1]] += 1
        stream.sendall(response)


@dataclass
class Flow:
    """Requests with one path. `expected` has the instances that answer them, or `DENIED`."""

    path: str
    connect: Callable[[], socket.socket]
    expected: set[str]
    per_connection: int = REQUESTS_PER_CONNECTION
    ends: collections.Counter[str] = field(default_factory=collections.Counter)

    def use_connection(self, pause: float) -> None:
        try:
            with self.connect() as stream, stream.makefile("rb") as reader:
                stream.settimeout(60)
                for _ in range(self.per_connection):
                    apps.send(stream, self.path)
                    response = apps.read(reader)
                    self.record(response.first_line.split()[1], response.body.decode())
                    time.sleep(pause)
                    if response.headers.get("connection") == "close":
                        return
        except (OSError, Failure) as error:
            self.record("no answer", repr(error))
            time.sleep(pause)

    def record(self, status: str, body: str) -> None:
        if status == "200":
            self.ends[body] += 1
        else:
            # A TrafficPermission closes the connection, and its successor answers 403.
            self.ends[DENIED if DENIED in self.expected else f"{status}: {body}"] += 1


class Load:
    """Runs each flow in a thread, with a pause after each request."""

    def __init__(self, flows: list[Flow], pause: float) -> None:
        self.flows = flows
        self.pause = pause
        self.stopped = threading.Event()
        self.threads = [threading.Thread(target=self.run, args=[flow]) for flow in flows]

    def run(self, flow: Flow) -> None:
        # A connection costs a handshake, and so does a denial that closes it.
        is_costly = flow.per_connection == 1 or DENIED in flow.expected
        while not self.stopped.is_set():
            flow.use_connection(self.pause * (10 if is_costly else 1))

    def __enter__(self) -> Self:
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stopped.set()
        for thread in self.threads:
            thread.join()

    def answered(self) -> int:
        return sum(flow.ends[end] for flow in self.flows for end in flow.expected - {DENIED})

    def has_result(self, requests: float) -> bool:
        return self.answered() >= requests or bool(self.surprises())

    def surprises(self) -> list[str]:
        return [
            f"{flow.path}: {count} times {end}"
            for flow in self.flows
            for end, count in list(flow.ends.items())
            if end not in flow.expected
        ]


class Tap:
    """Has the sandbox's kernel count the packets to some ports that have a request or TLS data."""

    def __init__(self, *ports: int) -> None:
        to_ports = ["-p", "tcp", "-m", "multiport", "--dports", ",".join(map(str, ports))]
        for pattern in (["--string", PLAIN_TEXT], ["--hex-string", TLS_DATA]):
            run("iptables", "-A", "INPUT", *to_ports, "-m", "string", "--algo=kmp", *pattern)

    def packets(self, rule: int) -> int:
        return int(run("iptables", "-nvxL", "INPUT", rule).split()[0])

    def plain_packets(self) -> int:
        return self.packets(1)

    def encrypted_packets(self) -> int:
        return self.packets(2)
