"""Faults of each part of the path from the zone `east` to the zone `west`.

`shop` calls `web` all the time in two ways: its MeshService straight at the ingress, and its
`kuma.io/service` through the egress. `ikadactl check` runs on the global and in `east`.
"""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.harness import (
    Json,
    Node,
    Server,
    Sidecar,
    Traffic,
    Zones,
    allow_all,
    dataplane,
    free_port,
    inbound,
    installed_mesh,
    run,
    wait_until,
    wait_until_equal,
)

from .matrix import row
from .monitoring import Monitor

pytestmark = pytest.mark.sandbox(renew_after_failure=True)
ALERT = "IkadaZoneUnreachable"
CALLS = "IkadaCallsFailing"
INGRESS = ("127.0.0.4", 10001)
EGRESS = ("127.0.0.5", 10002)
WEB_PORT = 8080
MESH_SERVICE_PORT = 8001
TAG_PORT = 8002


class TwoZones:
    def __init__(self, folder: Path, monitor: Monitor) -> None:
        self.zones = Zones(Node(folder, "global"))
        self.global_cp = self.zones.global_cp
        self.east = Node(folder, "east", XDS_DATAPLANE_DEREGISTRATION_DELAY="1s")
        self.west = Node(folder, "west", XDS_DATAPLANE_DEREGISTRATION_DELAY="1s")
        monitor.start([self.global_cp, self.east])
        self.global_cp.use_memory_disk()
        self.zones.start_global()
        mesh = installed_mesh(meshServices={"mode": "Everywhere"}, routing={"zoneEgress": True})
        self.global_cp.apply(mesh, allow_all())
        for node in (self.east, self.west):
            node.use_memory_disk()
            self.zones.connect(node, node.name)
            node.start()
            self.zones.wait_for_sync(node.name, "/meshes/default/meshtrafficpermissions")
            self.zones.wait_for_sync(node.name, "/meshes/default")
        advertised = {"advertisedAddress": INGRESS[0], "advertisedPort": INGRESS[1]}
        self.ingress = self.zone_proxy(self.west, "ingress", INGRESS, advertised)
        self.egress = self.zone_proxy(self.east, "egress", EGRESS, {})
        for proxy in (self.ingress, self.egress, self.web(), self.shop()):
            proxy.launch()
        for port in (MESH_SERVICE_PORT, TAG_PORT):
            Traffic(f"http://127.0.0.1:{port}", pause=0.2).start()
        monitor.wait_until_ready()

    def zone_proxy(self, node: Node, role: str, at: tuple[str, int], more: Json) -> Sidecar:
        networking = {"address": at[0], "port": at[1], "admin": {"port": free_port()}, **more}
        spec = {"type": f"Zone{role.title()}", "name": role, "networking": networking}
        proxy = Sidecar(node, spec, f"--proxy-type={role}", with_token=False)
        flags = [f"--zone={node.name}", f"--scope={role}", "--valid-for=24h"]
        proxy.token.write_text(self.global_cp.ctl("generate", "zone-token", *flags))
        proxy.command.append(f"--dataplane-token-file={proxy.token}")
        return proxy

    def web(self) -> Sidecar:
        app = Server(lambda _: (200, ""))
        served = inbound("web", WEB_PORT, servicePort=app.port, serviceAddress="127.0.0.1")
        return Sidecar(self.west, dataplane("web", "127.0.0.2", [served]))

    def shop(self) -> Sidecar:
        labels = {"kuma.io/display-name": "web", "kuma.io/zone": "west"}
        service = {"kind": "MeshService", "labels": labels, "port": WEB_PORT}
        outbounds = [
            {"port": MESH_SERVICE_PORT, "backendRef": service},
            {"port": TAG_PORT, "tags": {"kuma.io/service": "web"}},
        ]
        inbounds = [inbound("shop", 8081, servicePort=9)]
        return Sidecar(self.east, dataplane("shop", "127.0.0.3", inbounds, outbound=outbounds))

    def paths(self) -> dict[tuple[str, str], str]:
        paths = self.global_cp.get("/_check")["zonePaths"]
        return {(path["from"], path["to"]): path["state"] for path in paths}


@pytest.fixture(scope="module")
def zones(folder: Path, monitor: Monitor) -> TwoZones:
    return TwoZones(folder, monitor)


@contextlib.contextmanager
def firewall(port: int, *target: str) -> Iterator[None]:
    rule = ["INPUT", "-p", "tcp", "--dport", port, "-j", *target]
    run("iptables", "-A", *rule)
    yield
    run("iptables", "-D", *rule)


def messages(findings: list[Json]) -> str:
    return " ".join(finding["message"] for finding in findings)


def test_only_a_path_with_traffic_is_reached(zones):
    expected = {("east", "west"): "reached", ("west", "east"): "noTraffic"}
    wait_until_equal(zones.paths, expected)


@row(
    f"ingress-missing {ALERT}",
    fix="Start a ZoneIngress",
    may_raise="service-down IkadaServiceDown policy-no-effect " + CALLS,
)
def test_ingress_is_missing(zones, fault):
    """`east` knows another zone's `kuma.io/service` only from its ingress, so it misses that."""
    zones.ingress.stop()
    fault.wait_until_reported()
    assert 'zone "west" has no ingress' in messages(fault.findings)
    zones.ingress.start()
    fault.wait_until_cleared()


@row(f"egress-missing {ALERT}", fix="Start a ZoneEgress", may_raise=CALLS)
def test_egress_is_missing(zones, fault):
    zones.egress.stop()
    fault.wait_until_reported()
    assert 'zone "east" has no egress' in messages(fault.findings)
    zones.egress.start()
    fault.wait_until_cleared()


@row(f"ingress-unreachable {ALERT}", fix="in each firewall", may_raise=CALLS)
def test_port_of_the_ingress_is_blocked(zones, fault):
    def blocked_in_top() -> set[str]:
        top = json.loads(zones.global_cp.ctl("top", "web", "-o", "json"))
        return {endpoint["address"] for endpoint in top["endpoints"] if endpoint["timedOut"]}

    with firewall(INGRESS[1], "DROP"):
        fault.wait_until_reported()
        assert "127.0.0.4:10001 does not answer" in messages(fault.findings)
        wait_until(lambda: "127.0.0.4:10001" in blocked_in_top(), "top names the address")
    fault.wait_until_cleared()


@row(
    f"ingress-misadvertised {ALERT}",
    fix="Correct advertisedAddress and advertisedPort",
    may_raise=CALLS,
)
def test_ingress_advertises_another_port(zones, fault):
    networking = zones.ingress.dataplane["networking"]
    networking["advertisedPort"] = 10009
    zones.ingress.restart()
    fault.wait_until_reported()
    assert "127.0.0.4:10009" in messages(fault.findings)
    assert "port 10001" in messages(fault.findings)
    networking["advertisedPort"] = INGRESS[1]
    zones.ingress.restart()
    fault.wait_until_cleared()


@row(f"large-packets-lost {ALERT}", fix="Clamp the TCP MSS", may_raise=CALLS)
def test_large_packets_are_lost(zones, fault):
    with firewall(INGRESS[1], "DROP", "-m", "length", "--length", "1401:65535"):
        fault.wait_until_reported()
    fault.wait_until_cleared()


@row(f"egress-unreachable {ALERT}", fix="open its port", may_raise=CALLS)
def test_egress_cannot_be_reached(zones, fault):
    with firewall(EGRESS[1], "REJECT", "--reject-with=tcp-reset"):
        fault.wait_until_reported()
        assert "ZoneEgress egress at 127.0.0.5:10002" in messages(fault.findings)
    fault.wait_until_cleared()
