"""One zone of the installed mesh, with a client and a machine for each instance of a service."""

import contextlib
import socket
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from tests.system.harness import (
    Failure,
    Json,
    Machine,
    Node,
    Response,
    allow_all,
    inbound,
    installed_mesh,
    ip,
    request,
    resource,
    wait_until,
)

PORT = 8080
# An application that works again has its share of the calls within this time.
RECOVERY_SECONDS = 30
SETUP_SECONDS = 90
NODE_SETTINGS = {
    "DEFAULTS_SKIP_MESH_CREATION": "true",
    "XDS_SERVER_DATAPLANE_STATUS_FLUSH_INTERVAL": "1s",
}


class Instance(Machine):
    """A machine whose only inbound is `PORT` of a service."""

    def __init__(self, node: Node, name: str, service: str, protocol: str) -> None:
        super().__init__(node, name)
        self.dataplane["networking"]["inbound"] = [inbound(service, PORT, protocol)]
        self.hub_link = f"m{self.address.rpartition('.')[2]}"

    def is_inbound_ready(self) -> bool:
        stored = self.node.get(f"/meshes/default/dataplanes/{self.name}")
        return bool(stored["networking"]["inbound"][0].get("state", "Ready") == "Ready")

    def wait_until_not_ready(self) -> None:
        wait_until(lambda: not self.is_inbound_ready(), f"{self.name} is NotReady", timeout=45)

    @contextlib.contextmanager
    def unplugged(self) -> Iterator[None]:
        """No packet reaches or leaves the machine."""
        ip(f"link set {self.hub_link} nomaster")
        try:
            yield
        finally:
            ip(f"link set {self.hub_link} master hub")


class Service:
    """A service as one machine calls it."""

    def __init__(self, caller: Machine, name: str, domain: str = "svc") -> None:
        self.caller = caller
        self.host = f"{name}.{domain}.mesh.local"
        self.address = wait_until(
            lambda: caller.resolve(self.host), f"{self.host} resolves", timeout=SETUP_SECONDS
        )

    def connect(self, timeout: float = 60) -> socket.socket:
        stream = self.caller.connect(self.address, PORT)
        stream.settimeout(timeout)
        return stream

    def request(
        self, path: str = "/", method: str = "GET", timeout: float = 60, **headers: str
    ) -> Response:
        body = b"order" if method == "POST" else None
        url = f"http://{self.host}{path}"
        return request(url, method, body, headers=headers, stream=self.connect(timeout))

    def answering_instance(self, path: str = "/", timeout: float = 2) -> str:
        response = self.request(path, timeout=timeout)
        if not response.ok:
            raise Failure(f"status {response.status}")
        return response.text


class Mesh:
    def __init__(self, node: Node) -> None:
        self.node = node
        self.client = Machine(node, "client")
        self.client.start()
        self.instances: list[Instance] = []

    @classmethod
    def install(cls, folder: Path, **settings: object) -> Mesh:
        node = Node(folder, **NODE_SETTINGS, **settings)
        node.start()
        node.apply_batch(installed_mesh())
        node.apply_batch(allow_all())
        return cls(node)

    def add(self, service: str, count: int, protocol: str = "http") -> list[Instance]:
        """Creates machines, and does not start their sidecars."""
        names = [f"{service}-{number + 1}" for number in range(count)]
        added = [Instance(self.node, name, service, protocol) for name in names]
        self.instances += added
        return added

    def start(self, service: str, instances: list[Instance]) -> Service:
        """Starts the sidecars, and waits until the client has them as healthy endpoints."""
        for instance in instances:
            instance.launch()
        for instance in instances:
            instance.wait_until_ready()

        wait_until(
            lambda: all("healthy" in self.health_flags(one) for one in instances),
            f"the client knows all instances of {service}",
            timeout=SETUP_SECONDS,
        )
        found = Service(self.client, service)
        wait_until(
            lambda: (found.address, PORT) in self.client.listeners(),
            f"the client has a listener for {service}",
            timeout=SETUP_SECONDS,
        )
        return found

    def health_flags(self, instance: Instance) -> set[str]:
        """Returns what the client's Envoy says of an endpoint, such as `failed_active_hc`."""
        prefix = f"::{instance.address}:{PORT}::health_flags::"
        lines = self.client.admin("/clusters").splitlines()
        return {flag for line in lines for flag in line.partition(prefix)[2].split("/") if flag}

    def remove_instances(self) -> None:
        while self.instances:
            self.instances.pop().stop()

    @contextlib.contextmanager
    def without_control_plane(self) -> Iterator[None]:
        self.node.kill()
        try:
            yield
        finally:
            self.node.start()


def policy_to(kind: str, service: str, default: Json) -> Json:
    target = {"kind": "MeshService", "name": service}
    return resource(kind, service, {"to": [{"targetRef": target, "default": default}]})


def assert_holds(condition: Callable[[], object], what: str, seconds: float) -> None:
    """Fails as soon as `condition` is false within this time."""
    start = time.monotonic()
    while (elapsed := time.monotonic() - start) < seconds:
        assert condition(), f"after {elapsed:.1f} s it is no longer true that {what}"
        time.sleep(0.5)
