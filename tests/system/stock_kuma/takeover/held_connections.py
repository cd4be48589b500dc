"""Connections that stay open throughout the takeover. An end, a gap or a stall is a failure."""

import itertools
import socket
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from tests.system.kubernetes.traffic import Traffic, enter_network


class HeldConnection(Traffic, ABC):
    """Expects the lines 1, 2, 3 and so on. After a failure, it connects again."""

    def __init__(self, network: Path, host: str, port: int, pause: float, timeout: float) -> None:
        super().__init__(host, self._hold)
        self.network = network
        self.port = port
        self.pause = pause
        self.timeout = timeout

    @abstractmethod
    def lines(self) -> Iterator[bytes]:
        """Connects, and yields what arrives."""

    def _hold(self) -> None:
        enter_network(self.network)
        while not self.stopping.wait(self.pause):
            try:
                self._count_lines()
            except (OSError, HTTPException) as error:
                self.record_failure(repr(error))

    def _count_lines(self) -> None:
        for number, line in enumerate(self.lines(), start=1):
            if line != b"%d\n" % number:
                self.record_failure(f"line {number} is {line!r}")
                return

            self.answers["line"] += 1
            if self.stopping.is_set():
                return


class HeldTcpConnection(HeldConnection):
    """Its server repeats each line."""

    def lines(self) -> Iterator[bytes]:
        address = (self.host, self.port)
        with socket.create_connection(address, self.timeout) as peer, peer.makefile("rb") as reader:
            for number in itertools.count(1):
                peer.sendall(b"%d\n" % number)
                yield reader.readline()
                self.stopping.wait(self.pause)


class HeldStream(HeldConnection):
    """Its server answers one request with a line each second."""

    def lines(self) -> Iterator[bytes]:
        with closing(HTTPConnection(self.host, self.port, timeout=self.timeout)) as connection:
            connection.request("GET", "/")
            response = connection.getresponse()
            while True:
                yield response.readline()
