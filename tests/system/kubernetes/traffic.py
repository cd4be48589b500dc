"""Steady requests between the Pods of the example."""

import contextlib
import threading
from collections import Counter
from collections.abc import Iterator
from http.client import HTTPConnection, HTTPException
from pathlib import Path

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


@contextlib.contextmanager
def lossless_traffic(
    api: ApiClient, namespace: str = "shop", pause: float = 0.03
) -> Iterator[Counter[str]]:
    """Calls `web` from the Pod `client`, and fails if any request does. Counts answers by Pod."""
    address = api.get(f"{CORE}/namespaces/{namespace}/services/web")["spec"]["clusterIP"]
    network = network_of(pods_of(api, "client", namespace)[0]["metadata"]["name"])
    answers = Counter[str]()
    failures = Counter[str]()
    stopping = threading.Event()

    def send(keeps_connection: bool) -> None:
        with network.open() as file:
            assert LIBC.setns(file.fileno(), CLONE_NEWNET) == 0
        connection = HTTPConnection(address, 8080, timeout=60)
        while not stopping.wait(pause):
            try:
                connection.request("GET", "/")
                response = connection.getresponse()
                body = response.read().decode()
                if response.status == 200 and " answers spiffe://" in body:
                    answers[body.split()[0]] += 1
                else:
                    failures[f"{response.status} {body}"] += 1
            except (OSError, HTTPException) as error:
                failures[repr(error)] += 1
                connection.close()
            if not keeps_connection:
                connection.close()

    threads = [threading.Thread(target=send, args=(keeps,)) for keeps in (True, False)]
    for thread in threads:
        thread.start()
    try:
        wait_until(lambda: answers or failures, "the traffic runs")
        yield answers
        before = answers.total()
        wait_until(lambda: answers.total() > before + 20 or failures, "more requests were made")
    finally:
        stopping.set()
        for thread in threads:
            thread.join()
    assert not failures, f"{answers.total()} requests succeeded, and these failed: {failures}"
