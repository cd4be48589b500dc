"""Upgrades a global and two zones from release 0.2.0 under traffic, and takes both ways back."""

import itertools

import pytest

from tests.system.harness import (
    ROOT,
)
from tests.system.harness.systemd import (
    SystemdMachine,
)

from . import manual
from .mesh import (
    wait_until_healthy,
)
from .site import UPGRADE, Site
from .zones_of_0_2 import OldZones, install_release, join_cluster

pytestmark = pytest.mark.sandbox


TAKE_BACKUP, INSTALL_PACKAGES, RESTART = manual.steps(ROOT / UPGRADE, "Upgrade a cluster")


@pytest.fixture(scope="module")
def old(site: Site) -> OldZones:
    return OldZones(site)


def upgrade_node(site: Site, node: SystemdMachine) -> None:
    site.run_steps(node, INSTALL_PACKAGES)
    site.follow(UPGRADE, "Move to the packages", {"cp-3": [node]})
    site.run_steps(node, RESTART)
    assert node.run("stat -c '%F %U' /var/lib/ikada-cp") == "directory ikada"
    site.covered.add(f"{UPGRADE}#Upgrade a cluster")


def downgrade(node: SystemdMachine) -> None:
    """Puts the release back, and removes the converted data directory, which it must reject."""
    node.run("apt remove -y ikada-cp ikadactl")
    install_release(node)
    command = "ikada-cp run --config-file /etc/ikada/cp.yaml --data-dir /var/lib/ikada-cp"
    rejection = node.attempt(command, timeout=60)
    assert "format" in rejection.stderr
    assert rejection.returncode == 1
    node.run("rm -r /var/lib/ikada-cp", "chmod 755 /etc/ikada")


@pytest.mark.scenario
class TestUpgradeFromOldRelease:
    """These steps run in order."""

    def test_a_zone_of_one_node_upgrades(self, site: Site, old: OldZones) -> None:
        with old.traffic(), site.writes([old.global_cp]):
            upgrade_node(site, old.east)

    def test_the_global_upgrades(self, site: Site, old: OldZones) -> None:
        with old.traffic(), site.writes([old.global_cp]):
            site.run_steps(old.global_cp, TAKE_BACKUP)
            upgrade_node(site, old.global_cp)

    def test_an_upgraded_node_goes_back_by_being_replaced(self, site: Site, old: OldZones) -> None:
        first, _, third = old.west
        with old.traffic(), site.writes(old.west, in_zone=True):
            site.run_steps(first, TAKE_BACKUP)
            upgrade_node(site, third)
            first.run("ikadactl cluster remove cp-3 --force")
            downgrade(third)
            join_cluster(third, first)
            wait_until_healthy(old.west)

    def test_a_zone_upgrades_node_by_node(self, site: Site, old: OldZones) -> None:
        with old.traffic(), site.writes([old.global_cp]), site.writes(old.west, in_zone=True):
            for node in reversed(old.west):
                upgrade_node(site, node)
            assert "0.1.0" not in site.follow(UPGRADE, "Verify")

    def test_the_zones_have_every_write_of_the_global(self, site: Site, old: OldZones) -> None:
        writers = [writer for writer in site.writers if writer.nodes == [old.global_cp]]
        assert len(writers) == 3
        with old.traffic():
            for writer, node in itertools.product(writers, (old.east, *old.west)):
                writer.wait_until_synced(node)

    def test_the_old_sidecars_restart_one_at_a_time(self, site: Site, old: OldZones) -> None:
        with old.traffic():
            for web in old.west_servers:
                site.command(web, "apt install -y ./ikada-dp_*.deb")
                site.follow(UPGRADE, "Move to the packages", {"web-1": [web]})
                site.command(web, "systemctl restart ikada-dp@web")
                old.wait_until_serving(web)

    def test_a_hot_restart_upgrades_a_sidecar_and_its_envoy(
        self, site: Site, old: OldZones
    ) -> None:
        web = site.network["web-1"]
        with old.traffic():
            # The same version stands for a new one. dpkg runs the scripts of an upgrade, and
            # replaces the program.
            web.run("dpkg -i ikada-dp_*.deb")
            site.follow(UPGRADE, "Upgrade a proxy")
            sidecar = web.run("readlink /proc/$(systemctl show -P MainPID ikada-dp@web)/exe")
            assert sidecar == "/usr/bin/ikada-dp"
            assert web.run("readlink /proc/$(pidof -s envoy)/exe") == "/usr/local/bin/envoy"

    def test_the_global_goes_back_by_restoring_its_backup(self, site: Site, old: OldZones) -> None:
        before_the_backup = site.writers[0]
        restore = "ikadactl cluster snapshot restore before-upgrade.ikada"
        with old.traffic():
            downgrade(old.global_cp)
            old.global_cp.run(
                f"{restore} --data-dir /var/lib/ikada-cp", "systemctl enable --now ikada-cp"
            )
            assert not before_the_backup.missing_on(old.global_cp)
