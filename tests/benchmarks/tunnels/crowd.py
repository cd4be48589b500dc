"""One open ingress with many closed zones.

The ingress is real: its node, `ikada-dp`, Envoy and tunnel process. So is the tunnel process of
each closed zone, which has its own key. A closed zone has no node, `ikada-dp` or Envoy:

- This module gives each tunnel process its plan, and writes its ZoneIngress to the open zone's
  node, which has no global.
- One nginx stands in for the Envoys of all closed zones.
- Clients dial the ingress's port for a zone as a sidecar would, but send HTTP in place of mTLS. A
  tunnel does not read what it carries.
"""

import asyncio
import itertools
import json
import os
from pathlib import Path

from tests.system.harness import (
    PROGRAMS,
    Failure,
    Json,
    Node,
    Process,
    wait_until,
    wait_until_equal,
)

from ..company import store
from .memory_cap import MemoryCap
from .proxies import CLOSED, INGRESS_PORT, Ingress, advertised
from .sites import CLOUD, Site
from .web import CALL_ERRORS, start_nginx, time_call

# The zones share few cores here, and would miss their own timeouts if all dialled together.
JOINING_AT_ONCE = 10
JOIN_TIMEOUT_SECONDS = 30


class ClosedEnd(Process):
    """The tunnel process of a closed zone that has this name."""

    uses_pipes = True

    def __init__(self, folder: Path, zone: str, site: Site) -> None:
        super().__init__(folder, zone)
        self.site = site
        self.events = self.home / "events.jsonl"
        config = {
            "tunnel_socket": str(self.home / "tunnels"),
            "handover_socket": str(self.home / "handover"),
            "key_file": str(self.home / "key.pem"),
            "threads": 1,
        }
        worker = (PROGRAMS / "ikada-dp", "carry-tunnels", json.dumps(config))
        self.command = ["sh", "-c", 'exec "$@" > "$0"', self.events, *worker]

    def launch(self) -> None:
        self.events.write_text("")
        with self.site.network():
            super().launch()
        # Real zones have their own machines, and cannot take all cores from the ingress.
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(self.pid, cores[len(cores) // 2 :])

    def dial(self, *open_ingresses: Json) -> None:
        plan = {
            "zone": self.name,
            "listener": f"{self.site.address}:{INGRESS_PORT}",
            "isClosed": True,
            "openIngresses": open_ingresses,
        }
        assert self.child and self.child.stdin
        self.child.stdin.write(json.dumps({"Follow": plan}).encode() + b"\n")
        self.child.stdin.flush()

    def report(self) -> Json:
        assert self.is_running(), f"{self.name} has exited:\n{self.last_lines()}"
        *lines, _ = self.events.read_text().split("\n")
        reports = [event["Report"] for event in map(json.loads, lines) if "Report" in event]
        return reports[-1] if reports else {}

    def is_up(self) -> bool:
        return [link["state"] for link in self.report().get("links", [])] == ["up"]

    def zone_ingress(self) -> Json:
        key = wait_until(lambda: self.report().get("key"), f"{self.name} has a key")
        return {
            "type": "ZoneIngress",
            "name": self.name,
            "zone": self.name,
            "networking": {"address": self.site.address, "port": INGRESS_PORT} | CLOSED,
            "tunnel": {"key": key},
        }


class Crowd:
    def __init__(self, folder: Path, zones: int, connections: int, cap: MemoryCap | None) -> None:
        self.folder = folder
        self.site = Site(folder, "closed")
        start_nginx(folder, self.site, self.site.address, INGRESS_PORT, connections * 3 // 2 + 4096)
        node = Node(folder, "cloud", MULTIZONE_ZONE_NAME="cloud")
        node.start()
        self.ingress = Ingress(node, None, advertised(CLOUD), issuer=node)
        if cap:
            cap.confine(self.ingress)
        self.ingress.start()

        self.ends = [ClosedEnd(folder, f"closed-{number}", self.site) for number in range(zones)]
        for end in self.ends:
            end.launch()
            end.dial()
        store(node, [end.zone_ingress() for end in self.ends])
        key = wait_until(lambda: self.ingress.published().get("key"), "the ingress has a key")
        self.open_ingress = {"zone": node.name, "key": key, "host": CLOUD, "port": INGRESS_PORT}

        for group in itertools.batched(self.ends, JOINING_AT_ONCE):
            for end in group:
                end.dial(self.open_ingress)
            for end in group:
                wait_until(end.is_up, f"{end.name} has a tunnel", timeout=JOIN_TIMEOUT_SECONDS)

        wait_until_equal(lambda: len(self._published_ports()), zones, "all zones have a port")
        self.ports = self._published_ports()
        for port in self.ports:
            wait_for_call(port)

    def zones_up(self) -> int:
        return sum(end.is_up() for end in self.ends)

    def _published_ports(self) -> list[int]:
        return list(self.ingress.published().get("ports", {}).values())

    def pids(self) -> dict[str, int]:
        return {
            "Envoy": self.ingress.envoy_pid(),
            "Tunnel process": self.ingress.tunnel_pid(),
            "`ikada-dp`": self.ingress.pid,
        }


def wait_for_call(port: int) -> None:
    def call() -> float:
        try:
            return asyncio.run(time_call(CLOUD, port))
        except CALL_ERRORS as error:
            raise Failure(repr(error)) from error

    wait_until(call, f"a call passes port {port}")
