"""Upgrades the mesh of the Install page from the last release, under writes and traffic."""

import pytest

from tests.system.harness import (
    ROOT,
)

from . import manual
from .mesh import (
    WEB,
    Mesh,
    add_web_instance,
    join,
    start_mesh,
)
from .releases import follow_upgrade_check, runs_program_of
from .site import UPGRADE, Site

pytestmark = pytest.mark.sandbox


@pytest.fixture(scope="module")
def mesh(site: Site) -> Mesh:
    """The mesh runs the last release, and its machines have downloaded the new packages."""
    started = start_mesh(site, packages="released")
    assert runs_program_of(started.nodes[0], "ikada-cp", "released")
    site.download([*started.nodes, started.web, started.app])
    return started


@pytest.mark.scenario
class TestUpgrade:
    """These steps run in order."""

    def test_the_nodes_upgrade_one_at_a_time(self, site: Site, mesh: Mesh) -> None:
        backup, install, restart = manual.steps(ROOT / UPGRADE, "Upgrade a cluster")
        for node in mesh.nodes:
            follow_upgrade_check(node)

        with site.traffic(mesh.app, WEB), site.writes(mesh.nodes):
            site.run_steps(mesh.nodes[0], backup)
            for node in reversed(mesh.nodes):
                site.run_steps(node, install, restart)
            site.covered.add(f"{UPGRADE}#Upgrade a cluster")
            for node in mesh.nodes:
                assert runs_program_of(node, "ikada-cp", "packages")

    def test_an_old_sidecar_joins_the_upgraded_cluster(self, site: Site, mesh: Mesh) -> None:
        with site.traffic(mesh.app, WEB):
            add_web_instance(site, mesh.nodes[0], packages="released")
            mesh.app.wait_for(f"curl -sf {WEB} | grep web-2")

    def test_the_sidecars_upgrade_with_a_hot_restart(self, site: Site, mesh: Mesh) -> None:
        with site.traffic(mesh.app, WEB):
            site.follow(UPGRADE, "Upgrade a proxy", {"web-1": [mesh.web, mesh.app]})
            for unit in ("ikada-dp@web", "ikada-dp-firewall", "ikada-dp-dns"):
                assert runs_program_of(mesh.web, unit, "packages")

    def test_the_upgraded_server_reboots(self, site: Site, mesh: Mesh) -> None:
        with site.traffic(mesh.app, WEB):
            mesh.web.reboot()
            mesh.app.wait_for(f"curl -sf {WEB} | grep web-1")

    def test_a_sidecar_that_joined_with_the_last_release_goes_back(
        self, site: Site, mesh: Mesh
    ) -> None:
        client = mesh.app
        with site.traffic(client, WEB):
            site.command(client, "apt install -y --allow-downgrades /mnt/released/ikada-dp_*.deb")
            site.command(client, "systemctl reload 'ikada-dp@*'")
            assert runs_program_of(client, "ikada-dp@app", "released")

    def test_a_sidecar_that_joined_with_this_release_goes_back(
        self, site: Site, mesh: Mesh
    ) -> None:
        [client] = site.network.add("app-2")
        site.install([], [client])
        join(site, mesh.nodes[0], "app", client)

        # The last release does not know the scope of its rules.
        site.command(client, "ikada-dp leave")
        site.command(client, "apt install -y --allow-downgrades /mnt/released/ikada-dp_*.deb")
        join(site, mesh.nodes[0], "app", client)

        with site.traffic(client, WEB):
            assert runs_program_of(client, "ikada-dp@app", "released")
