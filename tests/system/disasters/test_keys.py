"""The replacement of all keys, where it does not take the plain way of the manual."""

import re
from pathlib import Path

import pytest

from . import stolen_keys
from .calls import Observer
from .site import APPLICATION_PORT, WEB_PORTS, Site

ROTATE = "ikadactl ca rotate --cluster --yes"


def join_again(site: Site, zone: str, name: str, *calls: str) -> None:
    node = (site.east if zone == "east" else site.west)[0]
    token = site.enroll(node, f"{name.rpartition('-')[0]} --port {APPLICATION_PORT}")
    command = f"ikada-dp join {token} --name {name}"
    for other in calls:
        target = "web" if other == zone else f"{other}/web"
        command += f" --outbound {WEB_PORTS[other]}:{target}:{APPLICATION_PORT}"
    site[name].run(command)


@pytest.mark.sandbox(renew_after_failure=True)
class TestKeys:
    @pytest.fixture(scope="class")
    def site(self, folder: Path) -> Site:
        return Site(folder)

    @pytest.fixture(scope="class")
    def observer(self, site: Site) -> Observer:
        site.start()
        return Observer(site)

    def test_a_rotation_waits_for_a_node_and_outlives_restarts(
        self, site: Site, observer: Observer
    ) -> None:
        first, second, third = site.east
        third.run("systemctl stop ikada-cp")

        waited = first.attempt(f"{ROTATE} --skip-offline --timeout 2s")
        assert waited.returncode
        assert f"no answer from node {third.name}" in waited.stderr

        third.run("systemctl start ikada-cp")
        for step, node in [("start", third), ("switch", second), ("finish", first)]:
            second.run(f"ikadactl ca {step} --cluster")
            node.run("systemctl restart ikada-cp")
        third.run(ROTATE)

        site.wait_until_healthy(site.east)
        for user in observer.users:
            user.get_token()
        observer.change_permission()
        observer.assert_nothing_went_wrong()

    def test_with_force_calls_go_on_until_all_have_joined_again(
        self, site: Site, observer: Observer
    ) -> None:
        loot = stolen_keys.steal(site)
        [center] = site.global_nodes
        zones = {"east": site.east[0], "west": site.west[0]}

        for node in zones.values():
            node.run(f"{ROTATE} --force")
        printed = center.run(f"{ROTATE} --force")
        assert re.findall(r"The copies in the zone (\w+)", printed) == list(zones)

        for zone, node in zones.items():
            site.enroll_zone(zone, node)
        waited = center.attempt("ikadactl ca rotate --mesh default --timeout 20s")
        assert waited.returncode
        assert "east/web-1" in waited.stderr
        for user in observer.users:
            user.get_token()
        observer.assert_nothing_went_wrong()

        # A join restarts the sidecar, which fails the calls of its own machine.
        site.join_ingress(zones["east"], site.east_ingress)
        site.join_ingress(zones["west"], site["edge-2"])
        join_again(site, "east", "web-1")
        join_again(site, "west", "web-2", "east")
        for name in ["app-1", "intruder-1", "canary-1"]:
            join_again(site, "east", name, *WEB_PORTS)
        center.run("ikadactl ca switch && ikadactl ca finish")

        observer.change_permission()
        stolen_keys.assert_all_are_rejected(site, loot)
