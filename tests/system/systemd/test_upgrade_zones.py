"""Upgrades a global and two zones from the last release and goes back, under writes and traffic.

The same clients call from the first step to the last, and never retry. One zone is upgraded before
the global and one after it, because the manual allows either order.
"""

import json
from dataclasses import dataclass

import pytest

from tests.system.harness import ROOT, Json
from tests.system.harness.systemd import SystemdMachine, in_parallel

from . import manual
from .released_zones import ReleasedZones
from .releases import follow_upgrade_check, new_ikadactl, runs_program_of
from .site import UPGRADE, Site

pytestmark = pytest.mark.sandbox

TAKE_BACKUP, INSTALL_PACKAGES, RESTART = manual.steps(ROOT / UPGRADE, "Upgrade a cluster")
(RELOAD_PROXY,) = manual.steps(ROOT / UPGRADE, "Upgrade a proxy")


@dataclass(frozen=True)
class Stored:
    """What a node had before the upgrade."""

    node: SystemdMachine
    resources: set[str]
    history: list[Json]


def exported(node: SystemdMachine) -> set[str]:
    """One program reads both releases, because the last one writes a Mesh's labels differently."""
    text = node.run(f"{new_ikadactl(node)} export --include-secrets --include-proxies")
    text = text.replace('ikada.io/defaults: "0.5.0"', "ikada.io/defaults: ikada")
    return set(text.split("\n---\n"))


def history(node: SystemdMachine, flags: str = "") -> list[Json]:
    """Returns the changes, newest first."""
    text = node.run(f"ikadactl history --all-meshes --limit 1000 -o json {flags}")
    # The API now shows this stored value as a word.
    page = json.loads(text.replace('"ikada.io/defaults": "0.5.0"', '"ikada.io/defaults": "ikada"'))
    for change in page["items"]:
        # The last release does not show this field.
        change.pop("nextRevision", None)
    return list(page["items"])


def leads(node: SystemdMachine) -> bool:
    return node.succeeds(f"ikadactl cluster members | grep -w {node.name} | grep -iw leader")


@pytest.fixture(scope="module")
def zones(site: Site) -> ReleasedZones:
    started = ReleasedZones(site)
    site.download(list(started.units))
    return started


@pytest.fixture(scope="module", autouse=True)
def stored(zones: ReleasedZones) -> list[Stored]:
    return [Stored(node, exported(node), history(node)) for node in zones.nodes]


def assert_running(zones: ReleasedZones, machine: SystemdMachine, packages: str) -> None:
    for unit in zones.units[machine]:
        assert runs_program_of(machine, unit, packages), f"{unit} on {machine.name}"


def assert_mesh_works(zones: ReleasedZones, stage: str) -> None:
    zones.change_a_route(stage)
    zones.add_a_service(stage)
    zones.check_requests()


def upgrade_cluster(site: Site, zones: ReleasedZones, nodes: list[SystemdMachine]) -> None:
    site.run_steps(nodes[0], TAKE_BACKUP)
    leader_last = sorted(nodes, key=leads)
    for node in leader_last:
        assert_running(zones, node, "released")
        with site.writes([zones.global_cp]), site.writes(zones.west.nodes, in_zone=True):
            site.run_steps(node, INSTALL_PACKAGES, RESTART)
        assert_running(zones, node, "packages")
        assert_mesh_works(zones, f"after-{node.name}")
    site.covered.add(f"{UPGRADE}#Upgrade a cluster")


def upgrade_proxies(site: Site, zones: ReleasedZones, *machines: SystemdMachine) -> None:
    for machine in machines:
        assert_running(zones, machine, "released")
        site.follow(UPGRADE, "Upgrade a proxy", {"web-1": [machine]})
        assert_running(zones, machine, "packages")
        assert_mesh_works(zones, f"after-{machine.name}")


def go_back(site: Site, zones: ReleasedZones, machine: SystemdMachine, *steps: manual.Step) -> None:
    """Repeats the steps of the upgrade with the old packages, as the manual says."""
    site.download([machine], "released")
    for step in steps:
        for command in step.commands:
            site.command(machine, command.replace("apt install", "apt install --allow-downgrades"))
    assert_running(zones, machine, "released")


def downgrade_cluster(site: Site, zones: ReleasedZones, nodes: list[SystemdMachine]) -> None:
    for node in sorted(nodes, key=leads):
        with site.writes([zones.global_cp]), site.writes(zones.west.nodes, in_zone=True):
            go_back(site, zones, node, INSTALL_PACKAGES, RESTART)
        assert_mesh_works(zones, f"back-{node.name}")


def downgrade_proxies(site: Site, zones: ReleasedZones, *machines: SystemdMachine) -> None:
    for machine in machines:
        go_back(site, zones, machine, RELOAD_PROXY)
        assert_mesh_works(zones, f"back-{machine.name}")


def end_old_envoys(zones: ReleasedZones) -> None:
    """An old Envoy may stay for an hour. Another reload makes it exit now."""
    proxies = [machine for machine in zones.units if machine not in zones.nodes]
    in_parallel(lambda machine: machine.run("systemctl reload 'ikada-dp@*'"), proxies)
    for machine in proxies:
        # The installation has replaced the file of each program.
        machine.wait_for("test -z \"$(find /proc/[0-9]*/exe -lname '*/bin/* (deleted)')\"")


def assert_still_stored(stored: list[Stored]) -> None:
    for before in stored:
        assert before.resources <= exported(before.node)
        newest = before.history[0]["revision"]
        assert history(before.node, f"--before {newest + 1}") == before.history


def assert_no_write_was_lost(site: Site, zones: ReleasedZones) -> None:
    for writer in site.writers:
        is_global = writer.nodes == [zones.global_cp]
        for node in zones.nodes if is_global else [*writer.nodes, zones.global_cp]:
            writer.wait_until_synced(node)


@pytest.mark.scenario
class TestUpgradeOfZones:
    """These steps run in order."""

    def test_the_last_release_carries_the_traffic(self, zones: ReleasedZones) -> None:
        assert not runs_program_of(zones.global_cp, "ikada-cp", "packages")
        assert not runs_program_of(zones.west.app, "ikada-dp@app", "packages")
        assert_mesh_works(zones, "before")

    def test_each_node_follows_the_upgrade_check(self, zones: ReleasedZones) -> None:
        for node in zones.nodes:
            follow_upgrade_check(node)

    def test_a_zone_upgrades_before_the_global(self, site: Site, zones: ReleasedZones) -> None:
        upgrade_cluster(site, zones, [zones.east_node])

    def test_the_global_upgrades(self, site: Site, zones: ReleasedZones) -> None:
        upgrade_cluster(site, zones, [zones.global_cp])

    def test_the_other_zone_upgrades_node_by_node(self, site: Site, zones: ReleasedZones) -> None:
        upgrade_cluster(site, zones, zones.west.nodes)

    def test_the_proxies_of_one_zone_upgrade(self, site: Site, zones: ReleasedZones) -> None:
        upgrade_proxies(site, zones, zones.east_ingress, zones.east_web)

    def test_the_other_sidecars_upgrade(self, site: Site, zones: ReleasedZones) -> None:
        upgrade_proxies(site, zones, zones.west.app, zones.west.web)

    def test_the_other_zone_proxies_upgrade(self, site: Site, zones: ReleasedZones) -> None:
        upgrade_proxies(site, zones, zones.west_ingress, zones.west_egress)

    def test_the_old_envoys_exit(self, zones: ReleasedZones) -> None:
        end_old_envoys(zones)
        assert_mesh_works(zones, "upgraded")

    def test_every_node_has_its_resources_and_its_history(self, stored: list[Stored]) -> None:
        assert_still_stored(stored)

    def test_no_write_was_lost(self, site: Site, zones: ReleasedZones) -> None:
        assert_no_write_was_lost(site, zones)

    def test_check_finds_nothing(self, site: Site, zones: ReleasedZones) -> None:
        # The policies of the writers select no proxy, which is a finding.
        for writer in site.writers:
            deletions = [
                f"ikadactl delete meshcircuitbreaker {name}" for name in writer.acknowledged
            ]
            writer.nodes[0].run(*deletions)
            writer.acknowledged.clear()
        # So is a route that a MeshMultiZoneService does not inherit.
        zones.global_cp.run("ikadactl delete meshhttproute stage")
        for node in zones.nodes:
            node.wait_for("ikadactl check")
        zones.check_requests()

    def test_the_sidecars_go_back(self, site: Site, zones: ReleasedZones) -> None:
        downgrade_proxies(site, zones, *zones.sidecars())

    def test_the_zone_proxies_go_back(self, site: Site, zones: ReleasedZones) -> None:
        downgrade_proxies(site, zones, zones.east_ingress, zones.west_ingress, zones.west_egress)

    def test_a_zone_goes_back_node_by_node(self, site: Site, zones: ReleasedZones) -> None:
        downgrade_cluster(site, zones, zones.west.nodes)

    def test_the_global_goes_back(self, site: Site, zones: ReleasedZones) -> None:
        downgrade_cluster(site, zones, [zones.global_cp])

    def test_the_other_zone_goes_back(self, site: Site, zones: ReleasedZones) -> None:
        downgrade_cluster(site, zones, [zones.east_node])

    def test_the_envoys_of_this_release_exit(self, zones: ReleasedZones) -> None:
        end_old_envoys(zones)
        assert_mesh_works(zones, "back")

    def test_the_way_back_has_lost_no_data(
        self, site: Site, zones: ReleasedZones, stored: list[Stored]
    ) -> None:
        assert_still_stored(stored)
        assert_no_write_was_lost(site, zones)
        zones.check_requests()
