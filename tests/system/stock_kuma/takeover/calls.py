"""The allowed and denied calls that run throughout the takeover."""

import contextlib
import functools
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.system.harness import Failure, Kubernetes, wait_until
from tests.system.kubernetes.objects import CORE, pods_of
from tests.system.kubernetes.traffic import Flow, Traffic, network_of

from .held_connections import HeldStream, HeldTcpConnection
from .installation import WEST_ADDRESSES
from .workloads import MESH_OF_NAMESPACE

PAUSE_SECONDS = 0.7
# A call fails if it gets no byte for this long.
STALL_SECONDS = 5


@dataclass(frozen=True)
class ClusterCall:
    # The namespace whose `client` calls. With None, the call comes from outside the cluster.
    namespace: str | None
    address: str
    text: str = " answers"
    status: int = 200
    port: int = 8080
    # Every second request is a POST with this body.
    body: str | None = "posted\n"
    # It keeps one connection instead of sending requests.
    held: type[HeldStream | HeldTcpConnection] | None = None


def cluster_ip(kubernetes: Kubernetes, namespace: str, name: str) -> str:
    service = kubernetes.api.get(f"{CORE}/namespaces/{namespace}/services/{name}")
    return str(service["spec"]["clusterIP"])


def virtual_ip(kubernetes: Kubernetes, namespace: str, name: str) -> str:
    command = ("-n", namespace, "exec", "deployment/client", "-c", "client", "--", "sh", "-c")

    def resolve() -> list[str]:
        output = kubernetes.kubectl(*command, f"nslookup -type=a {name}")
        return re.findall(r"Address: (24\d\.\S+)", output)

    return wait_until(resolve, f"{name} has a virtual IP", interval=2)[0]


def expected_calls(kubernetes: Kubernetes) -> dict[str, ClusterCall]:
    """Names are resolved once, as by an application that caches them."""
    address = functools.partial(cluster_ip, kubernetes)
    by_name = virtual_ip(kubernetes, "legacy", "web_legacy_svc_8080.mesh")
    outside = virtual_ip(kubernetes, "shop", "outside.extsvc.mesh.local")

    calls = {
        "shop/routed": ClusterCall("shop", address("shop", "routed"), "via inner"),
        "shop/egress": ClusterCall("shop", outside, body=None),
        "shop/edge": ClusterCall(None, address("shop", "edge")),
        "shop/gw": ClusterCall(None, address("shop", "gw")),
        "legacy/gw": ClusterCall(None, address("legacy", "gw"), "via public"),
        "legacy/virtual-ip": ClusterCall("legacy", by_name, port=80),
        "legacy/from-west": ClusterCall(None, WEST_ADDRESSES["legacy"]),
        "shop/from-west": ClusterCall(None, WEST_ADDRESSES["default"]),
    }
    for namespace in MESH_OF_NAMESPACE:
        admin = address(namespace, "admin")
        calls[f"{namespace}/web"] = ClusterCall(namespace, address(namespace, "web"))
        calls[f"{namespace}/denied"] = ClusterCall(namespace, admin, "RBAC", 403)
        for name, held in (("events", HeldStream), ("echo", HeldTcpConnection)):
            calls[f"{namespace}/{name}"] = ClusterCall(
                namespace, address(namespace, name), held=held
            )
    return calls


class SteadyCalls:
    """Runs a flow for each expected call, and collects the unexpected results."""

    def __init__(self, kubernetes: Kubernetes) -> None:
        self.api = kubernetes.api
        self.expected = expected_calls(kubernetes)
        self.flows: dict[str, Traffic] = {}
        # It includes the flows that have stopped.
        self.history: list[tuple[str, Traffic]] = []

    def start(self, *names: str) -> None:
        for name in names:
            self.wait_for(self.expected[name])
            flow = self._new_flow(self.expected[name], PAUSE_SECONDS)
            flow.start()
            self.flows[name] = flow
            self.history.append((name, flow))

    def stop(self, *names: str) -> None:
        for name in names:
            self.flows.pop(name).stop()

    @contextlib.contextmanager
    def paused(self, *names: str) -> Iterator[None]:
        self.stop(*names)
        yield
        self.start(*names)

    def wait_for(self, call: ClusterCall) -> None:
        """Waits until a call has its expected result. Earlier results are not failures."""

        def succeeds() -> bool:
            with self._new_flow(call, 0.05) as flow:
                flow.wait_for_answers(4)
            if flow.failures:
                raise Failure(flow.failures[0])
            return True

        wait_until(succeeds, f"{call} has its result", interval=1)

    def total(self) -> int:
        return sum(flow.answers.total() for _, flow in self.history)

    def take_failures(self) -> list[str]:
        """Returns the failures since the last call, ordered by their times."""
        taken = []
        for name, flow in self.history:
            while flow.failures:
                time, result = flow.failures.pop(0).split(" ", 1)
                taken.append(f"{time} {name}: {result.strip()}")
        return sorted(taken)

    def _new_flow(self, call: ClusterCall, pause: float) -> Traffic:
        network = Path("/proc/self/ns/net")
        if call.namespace:
            (client,) = pods_of(self.api, "client", call.namespace)
            network = network_of(client["metadata"]["name"])
        if call.held:
            return call.held(network, call.address, call.port, pause, STALL_SECONDS)
        return Flow(
            network,
            call.address,
            call.text,
            pause,
            call.status,
            call.port,
            timeout=STALL_SECONDS,
            body=call.body,
        )
