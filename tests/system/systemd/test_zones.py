"""The mesh of the Install page gets a global and a second zone."""

import pytest

from .load import start_application
from .mesh import (
    WEB,
    Mesh,
)
from .site import INSTALL, Site

pytestmark = pytest.mark.sandbox


EAST_WEB = "web.svc.east.mesh.local:8080"


@pytest.mark.scenario
class TestZones:
    """These steps run in order."""

    def test_a_request_reaches_the_second_zone(self, site: Site, mesh: Mesh) -> None:
        global_cp, east, edge, web = site.network.add("global-1", "east-1", "edge-1", "web-2")
        site.install([global_cp, east], [edge, web])
        start_application(web)
        with site.traffic(mesh.app, WEB):
            assert site.follow(INSTALL, "Add a global and a second zone") == "hello from web-2"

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
