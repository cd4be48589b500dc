"""Begins to adopt a third of the company's services, and lets all its sidecars report.

A node takes a report only on the connection of the sidecar's xDS stream. So each sidecar connects
for a moment, with as much HTTP/2 as that needs. Its report stays in its insight.
"""

import ipaddress
import json
import socket
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import batched

from tests.system.harness import Failure, Json, Node, resource

from ..company import FILL_SECONDS, PORT, Company, CompanyService, store

# One of so many services is being adopted, and one of so many of those allows an address.
ADOPTED = 3
ALLOWING = 3
OBSERVED = timedelta(days=3)
# The age of the last call of each caller outside the mesh, and of each on a workload's machine.
OUTSIDE_CALLS = (timedelta(minutes=1), timedelta(hours=8))
WORKLOAD_CALLS = (timedelta(hours=2), timedelta(hours=30))
CALLERS = len(OUTSIDE_CALLS) + len(WORKLOAD_CALLS)
# A caller at a loopback address would count as the sidecar's own machine. Nothing dials these.
FIRST_CALLER_ADDRESS = ipaddress.ip_address("198.18.0.1")

# The requests of a connection fit into the first window of HTTP/2.
SIDECARS_PER_CONNECTION = 30
CONNECTIONS = 8
FEATURES = (
    "feature-delta-grpc",
    "feature-embedded-dns",
    "feature-services-on-first-use",
    "feature-report-plain-text",
)
XDS_PATH = "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources"
CLUSTER_TYPE = b"type.googleapis.com/envoy.config.cluster.v3.Cluster"

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA = 0
HEADERS = 1
RESET = 3
SETTINGS = 4
PING = 6
WINDOW_UPDATE = 8
END_STREAM = 1
ACK = 1
END_HEADERS = 4


def adopted_services(company: Company) -> list[CompanyService]:
    return company.services[::ADOPTED]


def caller_address(service: CompanyService, number: int) -> str:
    """The callers outside the mesh come first."""
    return str(FIRST_CALLER_ADDRESS + service.number // ADOPTED * CALLERS + number)


def calling_workloads(company: Company) -> Iterator[Json]:
    """They have no port and the name of an existing service, so the mesh gets no further one."""
    for service in adopted_services(company):
        for number in range(len(OUTSIDE_CALLS), CALLERS):
            networking = company.instance(service, 0)["networking"] | {"inbound": []}
            networking["address"] = caller_address(service, number)
            yield {
                "type": "Dataplane",
                "mesh": "default",
                "name": f"caller-{service.number}-{number}",
                "labels": {"kuma.io/workload": service.name},
                "networking": networking,
            }


def policies(company: Company) -> Iterator[Json]:
    """Those that `adopt start` and `adopt allow` would write."""
    for service in adopted_services(company):
        target = {"kind": "Dataplane", "labels": {"kuma.io/workload": service.name}}
        rules: list[Json] = [{"default": {"mode": "Permissive"}}]
        yield resource("MeshTLS", f"adopt-{service.name}", {"targetRef": target, "rules": rules})

        if service.number % (ADOPTED * ALLOWING) == 0:
            rules = [{"default": {"allow": [{"plainTextFrom": caller_address(service, 0)}]}}]
            spec = {"targetRef": target | {"sectionName": str(PORT)}, "rules": rules}
            yield resource("MeshTrafficPermission", f"plain-text-to-{service.name}-{PORT}", spec)


def report(service: CompanyService, now: datetime) -> Json:
    ports = [{"port": PORT, "since": (now - OBSERVED).isoformat()}]
    if service.number % ADOPTED:
        return {"ports": ports}

    callers = [
        {
            "address": caller_address(service, number),
            "port": PORT,
            "lastCall": (now - age).isoformat(),
            "accepted": 1000,
        }
        for number, age in enumerate(OUTSIDE_CALLS + WORKLOAD_CALLS)
    ]
    return {"ports": ports, "callers": callers}


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def proto_field(number: int, content: bytes) -> bytes:
    return varint(number << 3 | 2) + varint(len(content)) + content


def first_request(name: str) -> bytes:
    """A DeltaDiscoveryRequest in its gRPC frame, with `node.id` and `node.metadata.features`."""
    features = b"".join(proto_field(1, proto_field(3, it.encode())) for it in FEATURES)
    entry = proto_field(1, b"features") + proto_field(2, proto_field(6, features))
    node = proto_field(1, f"default.{name}".encode()) + proto_field(3, proto_field(1, entry))
    # A sidecar that names a generator gets only the services that it has loaded, which are none.
    loaded = proto_field(1000, proto_field(4, b"benchmark"))
    message = proto_field(1, node) + proto_field(2, CLUSTER_TYPE) + loaded
    return b"\0" + len(message).to_bytes(4) + message


def hpack_text(text: str) -> bytes:
    length = bytes([len(text)]) if len(text) < 127 else b"\x7f" + varint(len(text) - 127)
    return length + text.encode()


class SidecarConnection:
    """One HTTP/2 connection, on which several sidecars send requests."""

    def __init__(self, stream: ssl.SSLSocket, token: str) -> None:
        self.stream = stream
        self.token = token
        self.last_id = -1
        stream.sendall(PREFACE)
        self.send(SETTINGS, 0, 0, b"")
        self.send(WINDOW_UPDATE, 0, 0, (1 << 30).to_bytes(4))

    def send(self, kind: int, flags: int, stream_id: int, content: bytes) -> None:
        head = len(content).to_bytes(3) + bytes([kind, flags]) + stream_id.to_bytes(4)
        self.stream.sendall(head + content)

    def receive(self, length: int) -> bytes:
        content = b""
        while len(content) < length:
            if not (part := self.stream.recv(length - len(content))):
                raise Failure("the node has closed the connection of the sidecars")
            content += part
        return content

    def post(self, path: str, content_type: str, body: bytes, flags: int) -> int:
        """Returns the id of the stream."""
        self.last_id += 2
        headers = {":method": "POST", ":scheme": "https", ":authority": "localhost", ":path": path}
        headers |= {"content-type": content_type, "authorization": self.token}
        block = b"".join(b"\0" + hpack_text(k) + hpack_text(v) for k, v in headers.items())
        self.send(HEADERS, END_HEADERS, self.last_id, block)
        self.send(DATA, flags, self.last_id, body)
        return self.last_id

    def first_data(self, stream_ids: set[int]) -> Iterator[bytes]:
        """Waits for the beginning of each response's body."""
        while stream_ids:
            head = self.receive(9)
            content = self.receive(int.from_bytes(head[:3]))
            kind, flags = head[3:5]
            stream_id = int.from_bytes(head[5:])
            if kind in (SETTINGS, PING) and not flags & ACK:
                self.send(kind, ACK, 0, content if kind == PING else b"")
            if stream_id not in stream_ids:
                continue
            if kind == DATA:
                stream_ids.remove(stream_id)
                yield content
            elif kind == RESET or flags & END_STREAM:
                raise Failure("the node has refused a sidecar")


def send_reports(node: Node, token: str, sidecars: tuple[tuple[str, CompanyService], ...]) -> None:
    """A sidecar is its name and its service."""
    context = ssl.create_default_context(cafile=node.ca)
    context.set_alpn_protocols(["h2"])
    services = dict(sidecars)

    with (
        socket.create_connection(("127.0.0.1", node.dp_port), FILL_SECONDS) as plain,
        context.wrap_socket(plain, server_hostname="localhost") as stream,
    ):
        connection = SidecarConnection(stream, token)
        opening = map(first_request, services)
        streams = {connection.post(XDS_PATH, "application/grpc", it, 0) for it in opening}
        list(connection.first_data(streams))

        for name, service in services.items():
            now = datetime.now(UTC)
            proxy = {"proxyType": "dataplane", "mesh": "default", "name": name}
            upload = {"proxy": proxy, "now": now.isoformat(), "report": report(service, now)}
            body = json.dumps(upload).encode()
            streams.add(connection.post("/ikada/plain-text", "application/json", body, END_STREAM))
        for answer in connection.first_data(streams):
            if answer != b"{}":
                raise Failure(f"the node has refused a report: {answer.decode()}")


def begin_adoption(company: Company, node: Node) -> None:
    store(node, policies(company))
    store(node, calling_workloads(company))

    token = node.fetch("/tokens/dataplane", "POST", {"mesh": "default", "validFor": "24h"})
    sidecars = ((it.instance_name(n), it) for it in company.services for n in range(it.instances))
    groups = batched(sidecars, SIDECARS_PER_CONNECTION, strict=False)
    with ThreadPoolExecutor(CONNECTIONS) as pool:
        list(pool.map(partial(send_reports, node, token), groups))
