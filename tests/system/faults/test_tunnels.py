"""Faults of the tunnel from the open zone `cloud` to the closed zone `site`.

`shop` in `cloud` calls `web` in `site` all the time. `ikadactl check` runs on the global and in
`cloud`.
"""

import json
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
    wait_until,
    wait_until_equal,
)

from .matrix import row
from .monitoring import Monitor
from .test_zone_paths import ALERT, CALLS, firewall, messages

pytestmark = pytest.mark.sandbox(renew_after_failure=True)
OPEN: Json = {
    "address": "127.0.0.4",
    "port": 10001,
    "advertisedAddress": "127.0.0.4",
    "advertisedPort": 10001,
}
CLOSED = {"address": "127.0.0.5", "port": 10002, "closed": True}
WEB_PORT = 8080
OUTBOUND_PORT = 8001


class CloudAndSite:
    def __init__(self, folder: Path, monitor: Monitor) -> None:
        self.zones = Zones(Node(folder, "global"))
        self.global_cp = self.zones.global_cp
        self.cloud = Node(folder, "cloud", XDS_DATAPLANE_DEREGISTRATION_DELAY="1s")
        self.site = Node(folder, "site", XDS_DATAPLANE_DEREGISTRATION_DELAY="1s")
        monitor.start([self.global_cp, self.cloud])
        self.global_cp.use_memory_disk()
        self.zones.start_global()
        self.global_cp.apply(installed_mesh(), allow_all())
        for node in (self.cloud, self.site):
            node.use_memory_disk()
            self.zones.connect(node, node.name)
            node.start()
            self.zones.wait_for_sync(node.name, "/meshes/default/meshtrafficpermissions")
            self.zones.wait_for_sync(node.name, "/meshes/default")
        self.open = self.ingress(self.cloud, "open", OPEN)
        self.closed = self.ingress(self.site, "closed", CLOSED)
        for proxy in (self.open, self.closed, self.web(), self.shop()):
            proxy.launch()
        Traffic(f"http://127.0.0.1:{OUTBOUND_PORT}", pause=0.2).start()
        wait_until_equal(self.path, "reached")
        monitor.wait_until_ready()

    def ingress(self, node: Node, name: str, networking: Json) -> Sidecar:
        networking = {**networking, "admin": {"port": free_port()}}
        spec = {"type": "ZoneIngress", "name": name, "networking": networking}
        proxy = Sidecar(node, spec, "--proxy-type=ingress", with_token=False)
        flags = [f"--zone={node.name}", "--scope=ingress", "--valid-for=24h"]
        proxy.token.write_text(self.global_cp.ctl("generate", "zone-token", *flags))
        proxy.command.append(f"--dataplane-token-file={proxy.token}")
        return proxy

    def web(self) -> Sidecar:
        app = Server(lambda _: (200, ""))
        served = inbound("web", WEB_PORT, servicePort=app.port, serviceAddress="127.0.0.1")
        return Sidecar(self.site, dataplane("web", "127.0.0.2", [served]))

    def shop(self) -> Sidecar:
        labels = {"kuma.io/display-name": "web", "kuma.io/zone": "site"}
        service = {"kind": "MeshService", "labels": labels, "port": WEB_PORT}
        outbounds = [{"port": OUTBOUND_PORT, "backendRef": service}]
        inbounds = [inbound("shop", 8081, servicePort=9)]
        return Sidecar(self.cloud, dataplane("shop", "127.0.0.3", inbounds, outbound=outbounds))

    def path(self) -> str | None:
        paths = self.global_cp.get("/_check").get("zonePaths", [])
        return next((path["state"] for path in paths if path["from"] == "cloud"), None)

    def why(self) -> Json:
        answer = self.global_cp.get("/meshes/default/_why?client=shop&service=web")
        call: Json = answer["calls"][0]
        return call

    def causes_in_top(self) -> set[str]:
        top = json.loads(self.global_cp.ctl("top", "web", "-o", "json"))
        return {incident["cause"] for incident in top.get("incidents", [])}


@pytest.fixture(scope="module")
def zones(folder: Path, monitor: Monitor) -> CloudAndSite:
    return CloudAndSite(folder, monitor)


def test_a_working_tunnel_is_shown(zones):
    wait_until_equal(lambda: zones.why()["verdict"], "allowed")
    assert "closed zone site is up" in zones.why()["reason"]
    assert "closed, 1 of 1 tunnels up" in zones.global_cp.ctl("inspect", "zoneingresses")
    assert "The call reached" in zones.global_cp.ctl("why", "shop", "web", "--send")


@row(f"tunnel-broken {ALERT}", fix="in the firewalls of both sites", may_raise=CALLS)
def test_closed_ingress_cannot_reach_the_open_one(zones, fault):
    with firewall(OPEN["port"], "DROP"):
        wait_until(lambda: "does not answer" in zones.why()["reason"], "why names the cause")
        assert zones.why()["verdict"] == "unreachable"
        fault.wait_until_reported()
        wait_until_equal(zones.causes_in_top, {"tunnel-broken"})
    fault.wait_until_cleared()


@row(f"ingress-unreachable {ALERT}", fix="Open the TCP ports 23000 to 23999", may_raise=CALLS)
def test_firewall_blocks_the_ports_of_tunnels(zones, fault):
    port = zones.cloud.get("/zoneingresses/open")["tunnel"]["ports"]["site"]
    with firewall(port, "DROP"):
        fault.wait_until_reported()
        assert f"127.0.0.4:{port} does not answer" in messages(fault.findings)
    fault.wait_until_cleared()


@row(
    f"tunnel-unknown tunnel-broken ingress-unreachable proxy-offline {ALERT}",
    fix="Start the ingress",
    may_raise=f"calls-unknown IkadaProxyDisconnected IkadaProxyDown {CALLS}",
)
def test_open_ingress_is_killed(zones, fault):
    """The global has the report of the closed end, and `cloud` has none."""
    zones.open.kill()
    fault.wait_until_reported()
    zones.open.restart()
    fault.wait_until_cleared()


@row(f"tunnel-missing {ALERT}", fix="`ikadactl enroll --ingress`", may_raise=CALLS)
def test_calling_zone_has_no_ingress(zones, fault):
    zones.open.stop()
    fault.wait_until_reported()
    assert 'zone "cloud" has no ZoneIngress' in zones.why()["reason"]
    zones.open.start()
    fault.wait_until_cleared()
