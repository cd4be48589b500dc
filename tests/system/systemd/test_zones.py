"""The mesh of the Install page gets a global and a second zone."""

import pytest

from tests.system.harness import ROOT

from . import manual
from .load import start_application
from .mesh import (
    CLOUD_WEB,
    WEB,
    Mesh,
)
from .site import REHEARSE, TWO_ZONES, Site

pytestmark = pytest.mark.sandbox

PRINT_CA = "ikadactl get secret default.ca-builtin-cert-ca-1 -o 'jsonpath={.data}'"


@pytest.mark.scenario
class TestZones:
    """These steps run in order."""

    def test_the_standalone_cluster_is_ready_for_a_rehearsal(self, site: Site, mesh: Mesh) -> None:
        [runner] = site.network.add("ops-1")
        site.download([runner])
        site.follow(REHEARSE, "Prepare")

        [preview] = manual.steps(ROOT / REHEARSE, "Preview")
        done = runner.attempt("\n".join(preview.commands))

        assert "no fault was injected" in done.stderr
        site.covered.add(f"{REHEARSE}#Preview")

    def test_the_mesh_moves_to_the_global_under_traffic(self, site: Site, mesh: Mesh) -> None:
        [global_cp] = site.network.add("global-1")
        site.network.publish("global", [global_cp])
        site.install([global_cp], [])
        ca = mesh.nodes[0].run(PRINT_CA)

        with site.traffic(mesh.app, WEB):
            site.follow(TWO_ZONES, "Create the global")
            site.follow(TWO_ZONES, "Use a cluster that already runs")

        assert ca
        assert global_cp.run(PRINT_CA) == ca
        assert "on-prem" in global_cp.run("ikadactl get zones")

    def test_a_request_reaches_the_second_zone(self, site: Site, mesh: Mesh) -> None:
        cloud, *proxies = site.network.add("cloud-1", "edge-1", "edge-2", "web-2")
        site.network.publish("on-prem", [site.network["edge-1"]])
        site.network.publish("cloud", [site.network["edge-2"]])
        site.install([cloud], proxies)
        start_application(site.network["web-2"])

        with site.traffic(mesh.app, WEB):
            site.follow(TWO_ZONES, "Create the zone in the cloud")
            site.follow(TWO_ZONES, "Add an ingress to each zone")
            mesh.app.wait_for(f"curl -sf --max-time 10 {CLOUD_WEB} | grep web-2")

    def test_another_join_keeps_the_chosen_number_of_workers(self, site: Site) -> None:
        edge = site.network["edge-1"]
        settings = "/etc/ikada/dp/ingress.env"
        site.command(site.network["cp-1"], "ikadactl enroll --ingress")
        # This skips the drain time of the restart.
        edge.run("systemctl kill --signal KILL ikada-dp@ingress", "systemctl stop ikada-dp@ingress")
        join = "ikada-dp join TOKEN --advertised-address on-prem.example.org"

        site.command(edge, f"{join} --concurrency 3")
        chosen = edge.run(f"cat {settings}")
        site.command(edge, join)

        assert edge.run(f"cat {settings}") == chosen
        assert "--concurrency 3" in edge.run("ps -ww -o args= -C envoy")

    def test_both_zones_get_every_write_despite_reboots(self, site: Site, mesh: Mesh) -> None:
        global_cp = site.network["global-1"]
        cloud = site.network["cloud-1"]
        with site.traffic(mesh.app, WEB, CLOUD_WEB), site.writes([global_cp]) as writer:
            global_cp.reboot()
            cloud.cut_power()
            cloud.power_on()
            for node in (cloud, mesh.nodes[0]):
                node.wait_for("ikadactl zone status --check")
        for node in (cloud, mesh.nodes[0]):
            writer.wait_until_synced(node)
