"""A cluster that has lost nodes still renews certificates, and sidecars say when none does.

The tests share a cluster of three, and continue each other.
"""

import json
import socket
import time
from datetime import datetime
from pathlib import Path

import pytest

from tests.system.faults.clocks import shifted
from tests.system.harness import (
    Cluster,
    Json,
    Node,
    Sidecar,
    apps,
    dataplane,
    fetch,
    fetch_json,
    free_port,
    inbound,
    installed_mesh,
    request,
    resource,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.cluster import RAFT_TIMING

pytestmark = pytest.mark.sandbox

LIFETIME_SECONDS = 40
OPENED = "serves proxies from its stored state"
# A node that cannot catch up opens after a failover and 8 s.
OPENING_SECONDS = 20


def permission(action: str) -> Json:
    rule = {"targetRef": {"kind": "Mesh"}, "default": {"action": action}}
    return resource("MeshTrafficPermission", "all", {"from": [rule]})


def certificate(proxy: Sidecar) -> Json:
    status = fetch_json(f"http://127.0.0.1:{proxy.readiness_port}/services")
    return dict(status.get("certificate", {}))


def seconds_left(proxy: Sidecar) -> float:
    return datetime.fromisoformat(certificate(proxy)["expires"]).timestamp() - time.time()


class Mesh:
    """A client and a server. Each call is a new TCP connection, and so a new handshake."""

    def __init__(self, folder: Path) -> None:
        self.cluster = Cluster.of_size(folder, 3, **RAFT_TIMING)
        self.cluster.start()
        self.nodes = self.cluster.nodes
        first = self.nodes[0]

        mesh = installed_mesh(meshServices={"mode": "Disabled"})
        mesh["mtls"]["backends"][0]["dpCert"] = {"rotation": {"expiration": f"{LIFETIME_SECONDS}s"}}
        self.metrics_port = free_port()
        prometheus = {"port": self.metrics_port, "path": "/metrics"}
        metrics = {
            "targetRef": {"kind": "Dataplane", "name": "web"},
            "default": {"backends": [{"type": "Prometheus", "prometheus": prometheus}]},
        }
        first.apply_batch(mesh)
        first.apply_batch(permission("Allow"), resource("MeshMetric", "web", metrics))

        self.port = free_port()
        outbound = [{"port": self.port, "tags": {"kuma.io/service": "web"}}]
        web = apps.served_inbound("web", free_port(), protocol="tcp")
        app = inbound("app", free_port(), servicePort=apps.serve("app"))
        self.web = self.sidecar(dataplane("web", "127.0.0.2", [web]))
        self.app = self.sidecar(dataplane("app", "127.0.0.3", [app], outbound=outbound))
        self.proxies = [self.web, self.app]
        wait_until(self.can_call, "the mesh carries a call")

    def sidecar(self, described: Json) -> Sidecar:
        described["networking"]["admin"] = {"port": free_port()}
        addresses = ",".join(f"https://127.0.0.1:{node.dp_port}" for node in self.nodes)
        proxy = Sidecar(self.nodes[0], described, f"--cp-address={addresses}")
        proxy.command.append(f"--state-dir={proxy.home}/state")
        proxy.start()
        return proxy

    def can_call(self) -> bool:
        try:
            with socket.create_connection(("127.0.0.1", self.port), 5) as stream:
                return apps.call(stream).startswith("200")
        except OSError:
            return False

    def assert_calls_work_for(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            assert self.can_call()
            time.sleep(0.2)

    def wait_for_renewal(self, proxy: Sidecar) -> None:
        wait_until(lambda: certificate(proxy), "the proxy has checked its certificate")
        before = certificate(proxy)["expires"]
        wait_until(lambda: certificate(proxy)["expires"] != before, "a new certificate")

    def metric(self, name: str) -> list[str]:
        lines = fetch(f"http://127.0.0.2:{self.metrics_port}/metrics").splitlines()
        return [line.split()[-1] for line in lines if line.startswith(name)]

    def kill_nodes(self) -> None:
        for node in self.nodes:
            node.kill()
            node.log.write_text("")

    def start_nodes(self, *nodes: Node) -> None:
        for node in nodes:
            if not node.is_running():
                node.launch()
        for node in nodes:
            node.wait_until_ready()


@pytest.fixture(scope="module")
def mesh(folder: Path) -> Mesh:
    return Mesh(folder)


def test_sidecars_report_their_certificates_while_no_node_runs(mesh: Mesh) -> None:
    mesh.wait_for_renewal(mesh.web)
    assert certificate(mesh.web)["state"] == "valid"
    assert mesh.metric("ikada_dp_certificate_overdue") == ["0"]

    mesh.kill_nodes()
    mesh.assert_calls_work_for(LIFETIME_SECONDS / 2)

    wait_until_equal(lambda: certificate(mesh.web)["state"], "overdue")
    assert mesh.metric("ikada_dp_certificate_overdue") == ["1"]
    assert mesh.metric("ikada_dp_certificate_expired") == ["0"]
    assert "the certificate is overdue" in mesh.web.log.read_text()

    wait_until_equal(lambda: certificate(mesh.web)["state"], "expired")
    assert mesh.metric("ikada_dp_certificate_expired") == ["1"]
    assert "the certificate has expired" in mesh.web.log.read_text()
    assert mesh.web.is_ready()
    assert not mesh.can_call()

    mesh.web.restart()
    wait_until_equal(lambda: certificate(mesh.web), {"state": "expired"})


def test_a_node_that_restarts_alone_renews_certificates(mesh: Mesh) -> None:
    alone = mesh.nodes[1]
    alone.launch()

    wait_until(mesh.can_call, "calls work again")
    assert OPENED in alone.log.read_text()
    assert not request(f"{alone.diagnostics}/ready").ok
    mesh.assert_calls_work_for(LIFETIME_SECONDS + 5)
    assert mesh.metric("ikada_dp_certificate_overdue") == ["0"]

    alone.stop()
    mesh.start_nodes(*mesh.nodes)
    assert len(alone.get("/meshes/default/dataplanes")["items"]) == len(mesh.proxies)


def test_a_node_that_restarts_behind_its_proxies_takes_no_denial_back(mesh: Mesh) -> None:
    first, _, behind = mesh.nodes
    behind.stop()
    lasting = first.get("/meshes/default")
    lasting["mtls"]["backends"][0]["dpCert"] = {"rotation": {"expiration": "1h"}}
    first.apply(lasting)
    wait_until(
        lambda: all(seconds_left(proxy) > LIFETIME_SECONDS for proxy in mesh.proxies),
        "both proxies have lasting certificates",
    )
    first.apply_and_wait(permission("Deny"))
    assert not mesh.can_call()
    mesh.kill_nodes()

    # The last certificates that the node knows of have expired when it opens.
    time.sleep(LIFETIME_SECONDS - 10)
    behind.launch()
    wait_until(lambda: OPENED in behind.log.read_text(), "the node opens")
    for _ in range(40):
        assert not mesh.can_call()
        time.sleep(0.5)

    mesh.start_nodes(*mesh.nodes)
    first.apply(permission("Allow"))
    wait_until(mesh.can_call, "the node that has opened early follows changes")


def test_two_nodes_whose_clocks_differ_issue_certificates(mesh: Mesh) -> None:
    right, wrong, _ = mesh.nodes
    usual = dict(wrong.env)
    mesh.kill_nodes()
    wrong.env |= shifted("+3m")

    mesh.start_nodes(right, wrong)
    for node in (right, wrong):
        assert "alarm: the clock" in fetch(f"{node.diagnostics}/ready")
    mesh.app.stop()
    mesh.app.clear_home()
    mesh.app.renew_token()
    mesh.app.start()
    wait_until(mesh.can_call, "a proxy without a certificate gets one")

    wrong.stop()
    wrong.env = usual
    mesh.start_nodes(*mesh.nodes)


def test_a_node_serves_nothing_under_another_zone_name_or_after_its_removal(mesh: Mesh) -> None:
    first, renamed, removed = mesh.nodes
    number = json.loads(removed.ctl("cluster", "status", "-o", "json"))["node"]
    removed.kill()
    first.ctl("cluster", "remove", number, "--force")
    removed.log.write_text("")

    removed.launch()
    wait_until(lambda: not removed.is_running(), "the removed node exits")
    assert OPENED not in removed.log.read_text()

    mesh.kill_nodes()
    renamed.set(MULTIZONE_ZONE_NAME="other")
    renamed.launch()
    time.sleep(OPENING_SECONDS)
    assert renamed.is_running()
    assert OPENED not in renamed.log.read_text()
