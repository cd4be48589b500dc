"""Requests to the echo backends of `gateways.py`, on connections that must stay open."""

import socket
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Self

from tests.system.harness import Failure, wait_until
from tests.system.harness.http import REQUEST_TIMEOUT, Response
from tests.system.harness.kubernetes import ApiClient

from .objects import CORE
from .traffic import enter_network, network_of


class Caller:
    """One connection to port 80, from the sandbox or from the network namespace of a Pod."""

    def __init__(self, address: str, network: Path | None = None) -> None:
        self.address = address
        self.network = network
        self.connection = HTTPConnection(address)

    def get(self, path: str = "/", **headers: str) -> Response:
        """Raises an error if the connection closes. The next call then opens another."""
        if not self.connection.sock:
            # A thread of its own enters the namespace, so that the caller's stays where it is.
            with ThreadPoolExecutor(1) as pool:
                self.connection.sock = pool.submit(self._connect).result()
        try:
            self.connection.request("GET", path, headers=headers)
            response = self.connection.getresponse()
            body = response.read()
        except OSError, HTTPException:
            self.connection.close()
            raise
        if response.will_close:
            raise Failure(f"the connection was closed after the status {response.status}")
        received = {name.lower(): value for name, value in response.getheaders()}
        return Response(response.status, received, body)

    def backend(self, path: str = "/", **headers: str) -> str:
        """Returns the POD_NAME of the backend that answers."""
        response = self.get(path, **headers)
        if not response.ok:
            raise Failure(f"{response.status} {response.text}")
        return str(response.json()["pod"])

    def _connect(self) -> socket.socket:
        if self.network:
            enter_network(self.network)
        return socket.create_connection((self.address, 80), REQUEST_TIMEOUT)


def caller_in_client(api: ApiClient, namespace: str, service: str) -> Caller:
    """Calls a Service through the sidecar of the Pod `client`."""
    address = api.get(f"{CORE}/namespaces/{namespace}/services/{service}")["spec"]["clusterIP"]
    return Caller(address, network_of("client"))


class EchoTraffic:
    """Repeats a request during a `with` block, from its first success on."""

    def __init__(self, caller: Caller, path: str = "/", pause: float = 0.02) -> None:
        self.caller = Caller(caller.address, caller.network)
        self.path = path
        self.pause = pause
        self.answers = Counter[str]()
        # A closed connection counts too.
        self.failures = Counter[str]()
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self._send)

    def __enter__(self) -> Self:
        wait_until(lambda: self.caller.backend(self.path), f"{self.caller.address} answers")
        self.thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stopping.set()
        self.thread.join()
        self.caller.connection.close()

    def _send(self) -> None:
        while not self.stopping.wait(self.pause):
            try:
                self.answers[self.caller.backend(self.path)] += 1
            except (OSError, HTTPException, Failure, ValueError) as error:
                self.failures[repr(error)] += 1
