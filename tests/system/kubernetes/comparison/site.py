"""A namespace with the ordinary workloads, and the calls of its Pods."""

import contextlib
import os
import socket
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from enum import StrEnum
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from tests.system.harness import Failure, Json, Kubernetes, attempt, run, wait_until
from tests.system.harness.kubernetes import manifest

from ..objects import CORE, add_namespace, pods_of, wait_until_injected

WORKLOADS = Path(__file__).with_name("workloads.yaml")


class Failed(StrEnum):
    """How a call ends without an answer."""

    REFUSED = "refused"
    CLOSED = "closed"
    UNAVAILABLE = "503"


def is_ready(pod: Json) -> bool:
    conditions = pod["status"].get("conditions", [])
    return any(one["type"] == "Ready" and one["status"] == "True" for one in conditions)


def has_sidecar(pod: Json) -> bool:
    return "kuma.io/sidecar-injected" in pod["metadata"].get("annotations", {})


def process_of(pod: Json) -> Path:
    """Returns the folder in /proc of a process in the Pod's container `app`."""
    statuses = pod["status"]["containerStatuses"]
    container = next(one for one in statuses if one["name"] == "app")["containerID"].split("//")[1]
    bundle = Path("/run/containerd/io.containerd.runtime.v2.task/k8s.io", container)
    return Path("/proc", (bundle / "init.pid").read_text())


def socket_in(pod: Json, kind: socket.SocketKind) -> socket.socket:
    """Returns a socket in the Pod's network."""

    def create() -> socket.socket:
        with (process_of(pod) / "ns/net").open() as network:
            os.setns(network, os.CLONE_NEWNET)
        return socket.socket(socket.AF_INET, kind)

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(create).result()


def wget(*command: object) -> str:
    """Returns the answer, or a `Failed`. An error of another kind is raised."""
    done = attempt(*command, timeout=120)
    if not done.returncode:
        return done.stdout.strip()
    for text, outcome in (
        ("Connection refused", Failed.REFUSED),
        ("503", Failed.UNAVAILABLE),
        ("error getting response", Failed.CLOSED),
        ("reset by peer", Failed.CLOSED),
    ):
        if text in done.stderr:
            return outcome
    raise Failure(done.stderr)


class Site:
    """`network` has the first three numbers of the addresses of its load balancer."""

    def __init__(self, kubernetes: Kubernetes, namespace: str, network: str = "") -> None:
        self.kubernetes = kubernetes
        # The two sites are observed in threads of their own.
        self.api = kubernetes.client()
        self.namespace = namespace
        self.network = network
        self.path = f"{CORE}/namespaces/{namespace}"

    def create(self, labels: Json) -> None:
        add_namespace(self.api, self.namespace, labels)
        if labels.get("kuma.io/sidecar-injection") == "enabled":
            wait_until_injected(self.api, self.namespace)

    def kubectl(self, *arguments: object, stdin: str = "") -> str:
        return self.kubernetes.kubectl("-n", self.namespace, *arguments, stdin=stdin)

    def deploy(self, selector: str) -> None:
        text = WORKLOADS.read_text().replace("${NAMESPACE}", self.namespace)
        text = text.replace("${NETWORK}", self.network)
        self.kubectl("apply", "-f-", f"--selector={selector}", stdin=text)

    def finish_services(self) -> None:
        """Does what a cloud's controller and an operator would."""
        status = {"loadBalancer": {"ingress": [{"ip": f"{self.network}.2"}]}}
        self.api.patch(f"{self.path}/services/public/status", {"status": status})
        (recorder,) = self.wait_until_ready("recorder", 1)
        endpoints = manifest(
            "discovery.k8s.io/v1",
            "EndpointSlice",
            "manual",
            self.namespace,
            addressType="IPv4",
            endpoints=[{"addresses": [recorder["status"]["podIP"]]}],
            ports=[{"name": "", "port": 8080}],
        )
        endpoints["metadata"]["labels"] = {"kubernetes.io/service-name": "manual"}
        self.kubernetes.apply(endpoints)

    def pods(self, app: str) -> list[Json]:
        return pods_of(self.api, app, self.namespace)

    def pod(self, app: str) -> Json:
        return self.pods(app)[0]

    def service(self, name: str) -> Json:
        return dict(self.api.get(f"{self.path}/services/{name}")["spec"])

    def events(self, service: str) -> set[str]:
        """Returns the reasons of a Service's Events."""
        selector = f"involvedObject.kind=Service,involvedObject.name={service}"
        found = self.api.get(f"{self.path}/events?fieldSelector={selector}")
        return {event["reason"] for event in found["items"]}

    def wait_until_ready(self, app: str, count: int) -> list[Json]:
        """Waits until there are that many Pods, and all are ready."""

        def ready() -> list[Json] | None:
            pods = self.pods(app)
            return pods if len(pods) == count and all(map(is_ready, pods)) else None

        return wait_until(ready, f"{app} in {self.namespace} has {count} ready Pods")

    def roll(self, app: str, labels: Json) -> None:
        """Gives the Pods of a Deployment these labels, and waits until the old Pods are gone."""
        path = f"/apis/apps/v1/namespaces/{self.namespace}/deployments/{app}"
        changed = self.api.patch(path, {"spec": {"template": {"metadata": {"labels": labels}}}})

        def are_replaced() -> bool:
            return all(
                labels.items() <= pod["metadata"]["labels"].items() for pod in self.pods(app)
            )

        wait_until(are_replaced, f"the old Pods of {app} are gone", timeout=600)
        self.wait_until_ready(app, changed["spec"]["replicas"])

    def enter(self, app: str) -> tuple[str, ...]:
        """Returns a command that runs another with a container's network and name resolution."""
        return ("nsenter", "--net", "--mount", "-t", process_of(self.pod(app)).name)

    def call(self, url: str, caller: str = "client") -> str:
        return wget(*self.enter(caller), "/bin/wget", "-qO-", url)

    def answering(self, url: str) -> set[str]:
        """Returns the different answers and errors of so many calls that two Pods both get one."""
        script = f"for _ in $(seq 24); do wget -qO- {url} 2>&1; done; true"
        return set(run(*self.enter("client"), "/bin/sh", "-c", script).splitlines())

    @contextlib.contextmanager
    def traffic(self, caller: str, *services: str) -> Iterator[Counter[str]]:
        """Calls port 80 of Services, and counts the answers and the errors."""
        network = process_of(self.pod(caller)) / "ns/net"
        outcomes = Counter[str]()
        lock = threading.Lock()
        stopping = threading.Event()

        def send(address: str) -> None:
            with network.open() as namespace:
                os.setns(namespace, os.CLONE_NEWNET)
            connection = HTTPConnection(address, 80, timeout=60)
            while not stopping.wait(0.1):
                try:
                    connection.request("GET", "/")
                    response = connection.getresponse()
                    body = response.read().decode().strip()
                    outcome = (
                        body if response.status == 200 else f"{response.status} {body}".strip()
                    )
                except (OSError, HTTPException) as error:
                    outcome = f"{address}: {error!r}"
                    connection.close()
                with lock:
                    outcomes[outcome] += 1

        addresses = [self.service(name)["clusterIP"] for name in services]
        threads = [threading.Thread(target=send, args=(address,)) for address in addresses]
        for thread in threads:
            thread.start()
        try:
            wait_until(lambda: outcomes, "the traffic runs")
            yield outcomes
        finally:
            stopping.set()
            for thread in threads:
                thread.join()


def failures(outcomes: Counter[str]) -> dict[str, int]:
    """Returns the outcomes of `Site.traffic` that are not answers of `web`."""
    return {text: count for text, count in outcomes.items() if not text.startswith("web-")}
