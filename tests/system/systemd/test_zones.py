"""The mesh of the Install page gets a global and a second zone."""

import pytest

from .load import start_application
from .mesh import (
    EAST_WEB,
    WEB,
    Mesh,
)
from .site import INSTALL, Site

pytestmark = pytest.mark.sandbox

PRINT_CA = "ikadactl get secret default.ca-builtin-cert-ca-1 -o 'jsonpath={.data}'"


@pytest.mark.scenario
class TestZones:
    """These steps run in order."""

    def test_a_request_reaches_the_second_zone(self, site: Site, mesh: Mesh) -> None:
        global_cp, east, edge, web = site.network.add("global-1", "east-1", "edge-1", "web-2")
        site.install([global_cp, east], [edge, web])
        start_application(web)
        ca = mesh.nodes[0].run(PRINT_CA)
        with site.traffic(mesh.app, WEB):
            assert site.follow(INSTALL, "Add a global and a second zone") == "hello from web-2"
        assert ca
        assert global_cp.run(PRINT_CA) == ca

    def test_both_zones_get_every_write_despite_reboots(self, site: Site, mesh: Mesh) -> None:
        global_cp = site.network["global-1"]
        east = site.network["east-1"]
        with site.traffic(mesh.app, WEB, EAST_WEB), site.writes([global_cp]) as writer:
            global_cp.reboot()
            east.cut_power()
            east.power_on()
            for node in (east, mesh.nodes[0]):
                node.wait_for("ikadactl zone status --check")
        for node in (east, mesh.nodes[0]):
            writer.wait_until_synced(node)
