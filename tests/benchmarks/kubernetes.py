"""Measures a control plane with thousands of Pods, whose status this program writes.

The clients are simulated sidecars of further Pods. Each authenticates with its Pod's token, speaks
delta xDS, and has the endpoints of all services. The time of a sample runs from this program's
watch event for a ready Pod until the last client has sent its ACK of that endpoint.

The second part, in kubernetes_routes.py, creates the HTTPRoutes of a real gateway."""

import argparse
import contextlib
import json
import queue
import selectors
import socket
import ssl
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from tests.system.harness import (
    Failure,
    Kubernetes,
    Node,
    cpu_seconds,
    enter_sandbox,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.kubernetes import HOST
from tests.system.kubernetes.control_plane import (
    KubernetesNode,
    count_calls,
    install_crds_and_roles,
    install_webhooks,
)
from tests.system.kubernetes.gateway_api_suite import build_backend_and_crds
from tests.system.kubernetes.objects import (
    CORE,
    INJECTED,
    KUMA,
    add_namespace,
    add_service,
    mtls_spec,
    pod,
    set_status,
)

from . import kubernetes_routes
from .kubernetes_report import memory_of, percentiles, report

PARTS = ("pods", "routes")
PODS_PER_SERVICE = 10
SERVICES_PER_NAMESPACE = 25
CLUSTERS = b"type.googleapis.com/envoy.config.cluster.v3.Cluster"
ENDPOINTS = b"type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"
DATA = 0
HEADERS = 1
RST_STREAM = 3
SETTINGS = 4
PING = 6
GOAWAY = 7
WINDOW_UPDATE = 8
WINDOW = (1 << 31) - 1


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def field(number: int, value: bytes) -> bytes:
    return varint(number << 3 | 2) + varint(len(value)) + value


def fields(message: bytes) -> Iterator[tuple[int, bytes]]:
    """Yields the fields of a protobuf message that has only strings and messages."""
    at = 0
    while at < len(message):
        number = message[at] >> 3
        length = 0
        shift = 0
        while True:
            at += 1
            length = length | (message[at] & 127) << shift
            shift = shift + 7
            if message[at] < 128:
                break
        yield number, message[at + 1 : at + 1 + length]
        at += 1 + length


class Client:
    """One ADS stream on its own HTTP/2 connection."""

    def __init__(self, node: Node, name: str, token: str) -> None:
        context = ssl.create_default_context(cafile=node.ca)
        context.set_alpn_protocols(["h2"])
        self.socket = context.wrap_socket(
            socket.create_connection((HOST, node.dp_port)), server_hostname=HOST
        )
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.frames = b""
        self.messages = b""
        self.has_endpoints = False
        self.socket.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        self.send(SETTINGS, 0, 0, struct.pack(">HI", 4, WINDOW))
        self.send(WINDOW_UPDATE, 0, 0, struct.pack(">I", WINDOW - 65535))
        path = "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources"
        headers = {
            ":method": "POST",
            ":scheme": "https",
            ":authority": HOST,
            ":path": path,
            "content-type": "application/grpc",
            "authorization": token,
        }
        texts = [
            [
                bytes([len(t)]) + t.encode()
                if len(t) < 127
                else b"\x7f" + varint(len(t) - 127) + t.encode()
                for t in pair
            ]
            for pair in headers.items()
        ]
        self.send(HEADERS, 4, 1, b"".join(b"\0" + name + value for name, value in texts))
        metadata = field(1, field(1, b"dataplane.proxyType") + field(2, field(3, b"dataplane")))
        self.request(
            field(1, field(1, f"default.{name}".encode()) + field(3, metadata)) + field(2, CLUSTERS)
        )

    def send(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        self.socket.sendall(
            len(payload).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + payload
        )

    def request(self, message: bytes) -> None:
        framed = struct.pack(">BI", 0, len(message)) + message
        for at in range(0, len(framed), 16384):
            self.send(DATA, 0, 1, framed[at : at + 16384])

    def acknowledge(self) -> Iterator[bytes]:
        """Reads what has arrived, and yields each response with endpoints after its ACK."""
        self.frames += (received := self.socket.recv(1 << 20))
        while len(self.frames) >= (end := 9 + int.from_bytes(self.frames[:3], "big")):
            kind = self.frames[3]
            flags = self.frames[4]
            payload = self.frames[9:end]
            self.frames = self.frames[end:]
            if kind == DATA:
                self.messages += payload
            elif kind in (SETTINGS, PING) and not flags & 1:
                self.send(kind, 1, 0, payload if kind == PING else b"")
            elif kind in (RST_STREAM, GOAWAY) or (kind == HEADERS and flags & 1):
                received = b""
        if not received:
            raise Failure("The control plane has ended a client's stream.")
        while len(self.messages) >= (end := 5 + int.from_bytes(self.messages[1:5], "big")):
            message = self.messages[5:end]
            self.messages = self.messages[end:]
            response = dict(fields(message))
            self.request(field(2, response[4]) + field(6, response[5]))
            if response[4] == ENDPOINTS:
                self.has_endpoints = True
                yield message
            elif names := [
                dict(fields(resource))[3] for number, resource in fields(message) if number == 2
            ]:
                self.request(field(2, ENDPOINTS) + b"".join(field(3, name) for name in names))


class Bench:
    def __init__(self, kubernetes: Kubernetes, pods: int) -> None:
        self.kubernetes = kubernetes
        self.api = kubernetes.api
        self.services = max(1, pods // PODS_PER_SERVICE)
        kubernetes.start()
        install_crds_and_roles(kubernetes)
        install_webhooks(kubernetes)
        self.node = KubernetesNode(kubernetes)
        self.node.start()
        mesh = f"{KUMA}/meshes/default"
        wait_until(lambda: self.api.patch(mesh, {"spec": mtls_spec()}), "the webhooks answer")
        self.selector = selectors.DefaultSelector()
        self.clients: list[Client] = []

    def place(self, number: int) -> tuple[str, str, str]:
        """Returns the namespace, the name and the address of a Pod. No address is the start of
        another.
        """
        address = f"10.{100 + number // 22500}.{100 + number // 150 % 150}.{100 + number % 150}"
        return f"team-{number % self.services // SERVICES_PER_NAMESPACE}", f"pod-{number}", address

    def add_pods(self, numbers: range, is_ready: bool) -> None:
        def add(some: range) -> None:
            api = self.kubernetes.client()
            for number in some:
                namespace, name, address = self.place(number)
                api.post(
                    f"{CORE}/namespaces/{namespace}/pods",
                    pod(name, f"app-{number % self.services}"),
                )
                set_status(api, namespace, name, address, is_ready)

        with ThreadPoolExecutor() as pool:
            list(pool.map(add, (numbers[first::4] for first in range(4))))
        wait_until_equal(self.count_dataplanes, numbers.stop, "all Pods have a Dataplane")

    def count_dataplanes(self) -> int:
        return int(self.node.get("/meshes/default/dataplanes?size=1")["total"])

    def serve(
        self, is_done: Callable[[], object], seen: Callable[[Client, bytes], None] = lambda *_: None
    ) -> None:
        deadline = time.monotonic() + 300
        while not is_done():
            if time.monotonic() > deadline:
                raise Failure("The clients did not get their endpoints.")
            for key, _ in self.selector.select(0.02):
                for message in key.data.acknowledge():
                    seen(key.data, message)

    def idle(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        self.serve(lambda: time.monotonic() > end)

    def settled_calls(self) -> int:
        """Waits until the mirror has caught up."""
        before = -1
        now = count_calls(self.api)
        while now != before:
            self.idle(5)
            before = now
            now = count_calls(self.api)
        return now

    def connect(self, number: int) -> None:
        namespace, name, _ = self.place(number)
        token = self.kubernetes.token_of_pod(namespace, name)
        client = Client(self.node, f"{name}.{namespace}", token)
        self.clients.append(client)
        self.selector.register(client.socket, selectors.EVENT_READ, client)
        self.serve(lambda: client.has_endpoints)

    def watch(self, events: queue.Queue[tuple[str, float]]) -> None:
        version = self.api.get(f"{CORE}/pods?limit=1")["metadata"]["resourceVersion"]
        stream = self.kubernetes.client().open(
            "GET", f"{CORE}/pods?watch=1&resourceVersion={version}"
        )

        def read() -> None:
            with contextlib.suppress(TimeoutError):
                for line in stream:
                    arrived = time.monotonic()
                    events.put((json.loads(line)["object"]["metadata"]["name"], arrived))

        threading.Thread(target=read, daemon=True).start()

    def sample(self, number: int, events: queue.Queue[tuple[str, float]]) -> float:
        namespace, name, address = self.place(number)
        acknowledged: dict[Client, float] = {}

        def seen(client: Client, message: bytes) -> None:
            if address.encode() in message:
                acknowledged.setdefault(client, time.monotonic())

        set_status(self.api, namespace, name, address)
        self.serve(lambda: len(acknowledged) == len(self.clients), seen)
        watched, arrived = events.get(timeout=60)
        assert watched == name
        return max(acknowledged.values()) - arrived

    def memory(self) -> str:
        return memory_of(self.node.pid)

    def cpu(self) -> float:
        return cpu_seconds(self.node.pid)


def main(
    kubernetes: Kubernetes, pods: int, samples: int, clients: int, rate: float, rest: float
) -> None:
    bench = Bench(kubernetes, pods)
    for service in range(bench.services):
        namespace, _, _ = bench.place(service)
        if service % SERVICES_PER_NAMESPACE == 0:
            add_namespace(bench.api, namespace, INJECTED)
        add_service(bench.api, namespace, f"app-{service}")
    calls = bench.settled_calls()
    report(f"Memory with {bench.services} Services and no Pod", bench.memory())
    cpu = bench.cpu()
    bench.add_pods(range(pods - samples), is_ready=True)
    bench.add_pods(range(pods - samples, pods), is_ready=False)
    report("API calls for each new Pod", f"{(bench.settled_calls() - calls) / pods:.2f}")
    report(
        "CPU time for each new Pod, with its injection",
        f"{(bench.cpu() - cpu) / pods * 1000:.1f} ms",
    )
    for number in range(clients):
        bench.connect(number)
    bench.settled_calls()

    events: queue.Queue[tuple[str, float]] = queue.Queue()
    bench.watch(events)
    times = []
    for number in range(pods - samples, pods):
        times.append(bench.sample(number, events))
        bench.idle(1 / rate - times[-1])
    report(f"From a ready Pod's event to the ACKs of {clients} clients", percentiles(times))
    calls = bench.settled_calls()
    cpu = bench.cpu()
    bench.idle(rest)
    report(
        f"At rest for {rest:g} s",
        f"{count_calls(bench.api) - calls} API calls other than watches, "
        f"{bench.cpu() - cpu:.2f} s of CPU",
    )
    report(f"Memory with {pods} Pods", bench.memory())

    for client in bench.clients:
        bench.selector.unregister(client.socket)
    bench.node.kill()
    namespace, name, _ = bench.place(0)
    bench.api.delete(f"{CORE}/namespaces/{namespace}/pods/{name}")
    calls = count_calls(bench.api)
    began = time.monotonic()
    bench.node.start()
    wait_until_equal(bench.count_dataplanes, pods - 1, "the Pod is gone", interval=0.1)
    report(
        "From a restart until the cluster is listed",
        f"{time.monotonic() - began:.1f} s, {bench.settled_calls() - calls} API calls",
    )
    report("Memory after that", bench.memory())


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pods", type=int, default=5000)
    parser.add_argument(
        "--samples",
        type=int,
        default=300,
        help="the number of Pods that become ready one after another",
    )
    parser.add_argument("--clients", type=int, default=20)
    parser.add_argument("--rate", type=float, default=5, help="samples per second")
    parser.add_argument("--rest", type=float, default=30, help="seconds at rest")
    parser.add_argument("--routes", type=int, default=3000)
    parser.add_argument(
        "--layout",
        choices=("hosts", "paths"),
        default="hosts",
        help="whether each route has its own host name, or only its own path",
    )
    parser.add_argument("--only", choices=PARTS)
    options = parser.parse_args()
    if options.routes < 1:
        parser.error("there must be a route")
    if not (
        options.samples > 0 < options.clients <= options.pods - options.samples and options.rate > 0
    ):
        parser.error(
            "the samples, the clients and the rate must be positive, "
            "and there must be a Pod for each sample and each client"
        )
    if options.only == "pods":
        cluster = Kubernetes(enter_sandbox())
        main(cluster, options.pods, options.samples, options.clients, options.rate, options.rest)
    elif options.only == "routes":
        build_backend_and_crds()
        kubernetes_routes.main(Kubernetes(enter_sandbox()), options.routes, options.layout)
    else:
        # Each part needs its own sandbox, which a process cannot leave.
        for part in PARTS:
            if code := subprocess.call([*sys.orig_argv, f"--only={part}"]):
                sys.exit(code)
