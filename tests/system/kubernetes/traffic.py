"""Steady requests from Pods and VMs."""

import contextlib
import threading
import time
from collections import Counter
from collections.abc import Iterator
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Self

from tests.system.harness import wait_until
from tests.system.harness.kubernetes import ApiClient
from tests.system.harness.sandbox import CLONE_NEWNET, LIBC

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
        assert LIBC.setns(file.fileno(), CLONE_NEWNET) == 0


class Flow:
    """Calls a host from a network namespace, during a `with` block.

    One thread keeps its connection, and another opens one for each request. Neither retries. A
    response is a failure unless it has the status and contains the text.
    """

    def __init__(
        self, network: Path, host: str, text: str, pause: float, status: int = 200, port: int = 8080
    ) -> None:
        self.network = network
        self.host = host
        self.port = port
        self.text = text
        self.pause = pause
        self.status = status
        # The keys are the first words of the answers, which name the servers.
        self.answers = Counter[str]()
        self.failures: list[str] = []
        self.stopping = threading.Event()
        self.threads = [
            threading.Thread(target=self._send, args=(keeps,)) for keeps in (True, False)
        ]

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

    def _send(self, keeps_connection: bool) -> None:
        enter_network(self.network)
        connection = HTTPConnection(self.host, self.port, timeout=60)
        while not self.stopping.wait(self.pause):
            try:
                connection.request("GET", "/")
                response = connection.getresponse()
                body = response.read().decode()
                if response.status == self.status and self.text in body:
                    self.answers[body.split()[0]] += 1
                else:
                    self.failures.append(f"{time.strftime('%T')} {response.status} {body}")
            except (OSError, HTTPException) as error:
                self.failures.append(f"{time.strftime('%T')} {error!r}")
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
