"""The mesh of the tests, and one call to each kind of service in it.

Two machines are alike except for the mode of their proxies. A call must give its stated result, and
exactly the same result on both."""

import contextlib
import hashlib
import itertools
import re
import socket
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

from tests.system.harness import (
    HUB,
    Failure,
    HubSidecar,
    Json,
    Machine,
    Node,
    apps,
    dataplane,
    inbound,
    resource,
    wait_until,
)
from tests.system.harness.apps import GREETING, call
from tests.system.harness.hub import (
    HUB_IPV6,
    LOAD_ON_FIRST_USE,
)

# Each has an inbound on the servers' proxy.
SERVICES = (
    "web",
    "old",
    "blue",
    "green",
    "main",
    "shadow",
    "flaky",
    "slow",
    "store",
    "zoned",
    "chat",
)
PORTS = dict(zip(SERVICES, itertools.count(8000)))
# External services that differ only in their names.
CROWD = [f"crowd{number}" for number in range(9)]
KEYS = map(str, itertools.count())
UPLOAD = bytes(range(256)) * 4096


def to(kind: str, service: str, **fields: object) -> Json:
    """A policy for the calls to a MeshService."""
    return resource(
        kind, service, {"to": [{"targetRef": {"kind": "MeshService", "name": service}} | fields]}
    )


def backend(service: str) -> Json:
    return {"kind": "MeshService", "name": service, "port": PORTS[service]}


def route(service: str, default: Json) -> Json:
    return to(
        "MeshHTTPRoute",
        service,
        rules=[{"matches": [{"path": {"type": "PathPrefix", "value": "/"}}], "default": default}],
    )


def set_header(name: str, value: str) -> Json:
    return {
        "filters": [
            {
                "type": "RequestHeaderModifier",
                "requestHeaderModifier": {"set": [{"name": name, "value": value}]},
            }
        ]
    }


def external(name: str, port: int, address: str = HUB) -> Json:
    spec = {
        "direct": True,
        "match": {"port": 80, "protocol": "http"},
        "endpoints": [{"address": address, "port": port}],
    }
    return resource("MeshExternalService", name, spec)


def legacy_external(name: str, address: str) -> Json:
    tags = {"kuma.io/service": name, "kuma.io/protocol": "http"}
    networking = {"address": address}
    return {
        "type": "ExternalService",
        "mesh": "default",
        "name": name,
        "tags": tags,
        "networking": networking,
    }


def resources() -> list[Json]:
    everywhere = {"selector": {"meshService": {"matchLabels": {"kuma.io/display-name": "zoned"}}}}
    everywhere_ports = {"ports": [{"port": PORTS["zoned"], "appProtocol": "http"}]}
    names = {
        "selector": {"meshMultiZoneService": {}},
        "template": "{{ .DisplayName }}.mzsvc.mesh.local",
    }
    crowd_port = apps.serve("crowd")
    return [
        # These two services have no running instance, and only their routes lead to one.
        dataplane("stopped", "10.77.0.99", [inbound("split", 80), inbound("unused", 81)]),
        route(
            "split",
            {"backendRefs": [backend("blue") | {"weight": 1}, backend("green") | {"weight": 1}]},
        ),
        route(
            "web",
            set_header(
                "x-addresses",
                "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT% to %DOWNSTREAM_LOCAL_ADDRESS%",
            ),
        ),
        route(
            "main",
            {
                "filters": [
                    {"type": "RequestMirror", "requestMirror": {"backendRef": backend("shadow")}}
                ]
            },
        ),
        to("MeshRetry", "flaky", default={"http": {"numRetries": 2, "retryOn": ["409"]}}),
        to("MeshTimeout", "slow", default={"http": {"requestTimeout": "200ms"}}),
        resource("MeshMultiZoneService", "everywhere", everywhere | everywhere_ports),
        {"type": "HostnameGenerator", "name": "multi-zone", "spec": names},
        external("pay", apps.serve("pay"), HUB_IPV6),
        legacy_external("bank", f"{HUB}:{apps.serve('bank')}"),
        *(external(name, crowd_port) for name in CROWD),
    ]


def get(path: str = "/") -> Callable[[socket.socket], str]:
    return lambda stream: call(stream, path, next(KEYS))


def both_backends(stream: socket.socket) -> str:
    """The chance that 40 requests miss one of two backends is below one in 10^11."""
    return "\n".join(sorted({call(stream) for _ in range(40)}))


def mirrored(stream: socket.socket) -> str:
    key = next(KEYS)
    answer = call(stream, key=key)
    wait_until(lambda: apps.seen["shadow", key], "the mirror has the request")
    return answer


def server_first(stream: socket.socket) -> str:
    with stream.makefile("rb") as reader:
        greeting = reader.readline()
    stream.sendall(b"last words")
    stream.shutdown(socket.SHUT_WR)
    with stream.makefile("rb") as reader:
        return (greeting + reader.read()).decode()


@dataclass(frozen=True)
class Call:
    host: str
    port: int
    exchange: Callable[[socket.socket], str]
    # The result contains these.
    expected: tuple[str, ...]
    # The services whose clusters the call needs.
    needs: tuple[str, ...]
    family: int = socket.AF_INET


def to_service(
    name: str, exchange: Callable[[socket.socket], str], *expected: str, also: tuple[str, ...] = ()
) -> Call:
    return Call(f"{name}.svc.mesh.local", PORTS[name], exchange, expected, (name, *also))


WEB = to_service(
    "web", get(), "200 web answers", "URI=spiffe://default/client", "x-addresses: CLIENT to 241."
)
CHAT = to_service("chat", server_first, f"{GREETING.decode()}last words")
# An ExternalService also has a listener on its real address, which is loaded at once, and with it
# the cluster.
BANK = Call("bank.mesh", 80, get(), ("200 bank answers",), ())
CALLS = (
    WEB,
    Call("old.mesh", 80, get(), ("200 old answers", "URI=spiffe://default/client"), ("old",)),
    Call(
        "split.svc.mesh.local",
        80,
        both_backends,
        ("200 blue answers", "200 green answers"),
        ("blue", "green"),
    ),
    to_service("main", mirrored, "200 main answers", also=("shadow",)),
    to_service("flaky", get("/conflict"), "200 flaky answers"),
    to_service("slow", get("/hang"), "504 "),
    to_service(
        "store",
        lambda stream: call(stream, body=UPLOAD),
        "200 store answers",
        hashlib.sha256(UPLOAD).hexdigest(),
    ),
    CHAT,
    Call(
        "everywhere.mzsvc.mesh.local",
        PORTS["zoned"],
        get(),
        ("200 zoned answers",),
        ("everywhere",),
    ),
    # Virtual IPs are IPv4, so the AAAA record is a mapped address. This service's endpoint has
    # IPv6.
    Call("pay.extsvc.mesh.local", 80, get(), ("200 pay answers",), ("pay",), socket.AF_INET6),
    BANK,
)
CROWD_CALLS = [
    Call(f"{name}.extsvc.mesh.local", 80, get(), ("200 crowd answers",), (name,)) for name in CROWD
]


def words(names: Iterable[str]) -> set[str]:
    return {word for name in names for word in re.split("[^a-z0-9]", name)}


class Mesh:
    """`eager` loads all services. `lazy` loads them on first use, and is the proxy under test."""

    def __init__(self, cp: Node, eager: Machine) -> None:
        self.cp = cp
        self.eager = eager
        handlers = {
            name: apps.greet_and_echo if name == "chat" else apps.describe_request for name in PORTS
        }
        servers = dataplane(
            "servers",
            HUB,
            [apps.served_inbound(name, port, handlers[name]) for name, port in PORTS.items()],
        )
        self.lazy = Machine(cp, "lazy", "--concurrency=2", "--hot-restart")
        self.lazy.load_services(LOAD_ON_FIRST_USE)
        cp.apply_batch(servers, self.lazy.dataplane)
        wait_until(lambda: self.get("meshservices/zoned"), "the MeshServices exist")
        cp.apply_batch(*resources())
        HubSidecar(cp, servers).start()
        self.wait_for(*CALLS, *CROWD_CALLS)

    def get(self, path: str) -> Json:
        return dict(self.cp.get(f"/meshes/default/{path}"))

    def load_counts(self) -> Json:
        """Returns what the ikada-dp under test reports about its services."""
        response = self.lazy.status_page("/services")
        assert response.ok, response.text
        return dict(response.json())

    @contextlib.contextmanager
    def applied(self, *changes: Json) -> Iterator[None]:
        try:
            self.cp.apply_and_wait(*changes)
            yield
        finally:
            self.cp.delete_batch(*changes)

    @contextlib.contextmanager
    def open_connections(self) -> Iterator[None]:
        """Keeps an HTTP and a TCP connection that were held, and two that were not.

        All must still work at the end.
        """
        self.assert_absent(WEB, CHAT)
        with contextlib.ExitStack() as stack:
            pairs = {}
            for kind in ("was held", "was not held"):
                web = stack.enter_context(self.connect(self.lazy, WEB))
                chat = stack.enter_context(self.connect(self.lazy, CHAT))
                assert "200 web answers" in call(web)
                assert chat.recv(100) == GREETING
                pairs[kind] = (web, chat)
            yield
            for kind, (web, chat) in pairs.items():
                # A listener that drains would close the connection after the first request.
                for _ in range(2):
                    assert "200 web answers" in call(web), f"a connection that {kind} fails"
                chat.sendall(b"!")
                assert chat.recv(100) == b"!", f"a TCP connection that {kind} is closed"

    def wait_for(self, *calls: Call) -> None:
        """Waits until the calls work on the machine that loads all services."""
        wait_until(
            lambda: all(self.result(self.eager, one) for one in calls),
            "the services answer a proxy that loads all",
        )

    def address(self, one: Call) -> str:
        """Returns the address without asking the proxy under test, as an application that has
        cached it.
        """
        return self.eager.resolve(one.host, one.family)

    def cluster(self, service: str) -> str:
        (name,) = (name for name in self.eager.clusters() if service in words([name]))
        return name

    def connect(self, machine: Machine, one: Call, by_name: bool = False) -> socket.socket:
        return machine.connect(
            machine.resolve(one.host, one.family) if by_name else self.address(one), one.port
        )

    def result(self, machine: Machine, one: Call, by_name: bool = False) -> str:
        """An unexpected result raises a `Failure`, so that `wait_until` can retry the call."""
        what = f"{machine.name} calls {one.host} by its {'name' if by_name else 'cached address'}"
        try:
            with self.connect(machine, one, by_name) as stream:
                found = one.exchange(stream)
        except OSError as error:
            raise Failure(f"{what}: {error!r}") from error
        for own in (machine.address, machine.ipv6_address):
            found = found.replace(own, "CLIENT")
        if missing := [part for part in one.expected if part not in found]:
            raise Failure(f"{what}: {missing} is not in {found!r}")
        return found

    def assert_same_result(self, one: Call, by_name: bool = False) -> str:
        """Calls once from each machine, and returns the result that both must get."""
        lazy = self.result(self.lazy, one, by_name)
        eager = self.result(self.eager, one, by_name)
        assert lazy == eager, f"the result of {one.host} depends on the mode"
        return lazy

    def presence(self, one: Call) -> list[bool]:
        """Returns whether the Envoy under test has the listener of a call, and each of its
        clusters.
        """
        address = self.address(one).removeprefix("::ffff:")
        clusters = words(self.lazy.clusters())
        assert (address, one.port) in self.eager.listeners(), (
            f"{one.host} has no listener even with all services loaded"
        )
        return [
            (address, one.port) in self.lazy.listeners(),
            *(name in clusters for name in one.needs),
        ]

    def assert_absent(self, *calls: Call) -> None:
        for one in calls:
            assert not any(self.presence(one)), (
                f"{one.host} was never used, but Envoy has "
                f"{self.lazy.listeners()} and {self.lazy.clusters()}"
            )

    def assert_loaded(self, *calls: Call) -> None:
        for one in calls:
            assert all(self.presence(one)), (
                f"{one.host} is in use, but Envoy has only "
                f"{self.lazy.listeners()} and {self.lazy.clusters()}"
            )

    def assert_first_calls(self, *calls: Call, by_name: bool = False) -> None:
        """Asserts that each call loads its service, and succeeds at the first attempt."""
        for one in calls:
            self.assert_absent(one)
            self.assert_same_result(one, by_name)
            self.assert_loaded(one)
        assert "unused" in words(self.eager.clusters()) - words(self.lazy.clusters()), (
            f"Envoy has {self.lazy.clusters()}"
        )
