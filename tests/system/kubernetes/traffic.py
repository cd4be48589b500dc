"""Steady requests from Pods and VMs."""

import contextlib
import itertools
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Self

from tests.system.harness import wait_until
from tests.system.harness.kubernetes import ApiClient

from .objects import CORE, pods_of


def network_of(pod: str) -> Path:
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if f"HOSTNAME={pod}".encode() in (process / "environ").read_bytes().split(b"\0"):
                return process / "ns/net"
    raise LookupError(f"the Pod {pod} has no process")


def enter_network(network: Path) -> None:
    """Moves the calling thread into a network namespace."""
    with network.open() as file:
        os.setns(file, os.CLONE_NEWNET)


class Traffic:
    """Runs each client on a thread of its own during a `with` block, and tallies the results."""

    def __init__(self, host: str, *clients: Callable[[], None]) -> None:
        self.host = host
        # The keys are the first words of the answers, which name the servers.
        self.answers = Counter[str]()
        self.failures: list[str] = []
        self.stopping = threading.Event()
        self.threads = [threading.Thread(target=client) for client in clients]

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self) -> None:
        for thread in self.threads:
            thread.start()

    def stop(self) -> None:
        self.stopping.set()
        for thread in self.threads:
            thread.join()

    def wait_for_answers(self, more: int) -> None:
        """Returns early if a request has failed."""
        goal = self.answers.total() + more
        wait_until(lambda: self.answers.total() >= goal or self.failures, f"{self.host} answers")

    def record_failure(self, result: str) -> None:
        self.failures.append(f"{time.strftime('%T')} {result}")


class Flow(Traffic):
    """Calls a host from a network namespace.

    One thread keeps its connection, and another opens one for each request. Neither retries. A
    response is a failure unless it has the status and contains the text. With a `body`, every
    second request is a POST, which the server must repeat in its answer.
    """

    def __init__(
        self,
        network: Path,
        host: str,
        text: str,
        pause: float,
        status: int = 200,
        port: int = 8080,
        *,
        timeout: float = 60,
        body: str | None = None,
    ) -> None:
        super().__init__(host, lambda: self._send(True), lambda: self._send(False))
        self.network = network
        self.port = port
        self.text = text
        self.pause = pause
        self.status = status
        self.timeout = timeout
        self.bodies = (None, body)

    def _send(self, keeps_connection: bool) -> None:
        enter_network(self.network)
        connection = HTTPConnection(self.host, self.port, timeout=self.timeout)
        for sent in itertools.cycle(self.bodies):
            if self.stopping.wait(self.pause):
                break
            try:
                connection.request("POST" if sent else "GET", "/", sent)
                response = connection.getresponse()
                body = response.read().decode()
                has_arrived = not sent or sent in body or response.status != 200
                if response.status == self.status and self.text in body and has_arrived:
                    self.answers[body.split()[0]] += 1
                else:
                    self.record_failure(f"{response.status} {body}")
            except (OSError, HTTPException) as error:
                self.record_failure(repr(error))
                connection.close()
            if not keeps_connection:
                connection.close()
        connection.close()


@contextlib.contextmanager
def lossless_traffic(
    api: ApiClient, namespace: str = "shop", pause: float = 0.03
) -> Iterator[Counter[str]]:
    """Calls `web` from the Pod `client`, and fails if any request does. Counts answers by Pod."""
    address = api.get(f"{CORE}/namespaces/{namespace}/services/web")["spec"]["clusterIP"]
    network = network_of(pods_of(api, "client", namespace)[0]["metadata"]["name"])
    with Flow(network, address, " answers spiffe://", pause) as flow:
        flow.wait_for_answers(1)
        yield flow.answers
        flow.wait_for_answers(21)
    succeeded = flow.answers.total()
    assert not flow.failures, f"{succeeded} requests succeeded, and these failed: {flow.failures}"
