"""The sandbox's own network is the cloud. Each site is a namespace with one link to it.

The cloud forwards nothing, so no site reaches another.
"""

import contextlib
import itertools
import os
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.system.harness import ROOT, Process, ip, run
from tests.system.harness.sandbox import require_sandbox

CLOUD = "10.80.0.1"
_site_numbers = itertools.count(1)


def create_cloud() -> None:
    require_sandbox()
    ip(f"address add {CLOUD}/32 dev lo")


@contextlib.contextmanager
def inside(namespace: str) -> Iterator[None]:
    """Makes this thread create its sockets and processes in a site."""
    with open("/proc/thread-self/ns/net") as before, open(f"/run/netns/{namespace}") as own:
        os.setns(own)
        try:
            yield
        finally:
            os.setns(before)


class Site:
    def __init__(self, folder: Path, name: str) -> None:
        number = next(_site_numbers)
        self.folder = folder
        self.name = name
        self.address = f"10.80.{number}.1"
        # The ends of the link. Proxies reach their nodes at the cloud's end, without a delay.
        self.cloud_end = f"10.81.{number}.1"
        self.site_end = f"10.81.{number}.2"
        self.device = f"link{number}"
        self.delayed_device = f"delay{number}"

        ip(
            f"netns add {name}",
            f"link add {self.device} up type veth peer name {self.device} netns {name}",
            f"address add {self.cloud_end}/30 dev {self.device}",
            f"-n {name} link set lo up",
            f"-n {name} link set {self.device} up",
            f"-n {name} address add {self.address}/32 dev lo",
            f"-n {name} address add {self.site_end}/30 dev {self.device}",
        )
        self._route_directly()

    def network(self) -> contextlib.AbstractContextManager[None]:
        return inside(self.name)

    def _route(self, to_site: str, to_cloud: str) -> None:
        ip(
            f"route replace {self.address} {to_site} src {CLOUD}",
            f"-n {self.name} route replace {CLOUD} {to_cloud} src {self.address}",
        )

    def _route_directly(self) -> None:
        self._route(f"via {self.site_end}", f"via {self.cloud_end}")

    def _set_queues(self, verb: str, *queue: str) -> None:
        for namespace in ((), ("-n", self.name)):
            run("tc", *namespace, "qdisc", verb, "dev", self.device, "root", *queue)

    @contextlib.contextmanager
    def shaped(self, rate: str) -> Iterator[None]:
        """Limits each direction of the link to a rate such as `1gbit`."""
        self._set_queues("add", "tbf", "rate", rate, "burst", "1mb", "latency", "20ms")
        yield
        self._set_queues("delete")

    @contextlib.contextmanager
    def delayed(self, round_trip_seconds: float) -> Iterator[None]:
        """Gives the link a delay. Open connections go on."""
        device = self.delayed_device
        module = ("-m", "tests.benchmarks.tunnels.delay_line")
        arguments = (self.name, device, round_trip_seconds / 2)
        line = Process(self.folder, f"{self.name}-delay", sys.executable, *module, *arguments)
        line.env["PYTHONPATH"] = str(ROOT)
        line.launch()

        def bring_up() -> bool:
            up = f"link set {device} txqueuelen 10000 up"
            ip(up, f"-n {self.name} {up}")
            return True

        line.wait_while_running(bring_up, "the delay line has its devices")
        self._route(f"dev {device}", f"dev {device}")
        yield
        self._route_directly()
        line.stop()


def network_of(site: Site | None) -> contextlib.AbstractContextManager[None]:
    """Without a site, it is the cloud."""
    return site.network() if site else contextlib.nullcontext()
