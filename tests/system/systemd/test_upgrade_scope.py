"""Machines that joined with the last release redirect everything, until they join again."""

import pytest

from tests.system.harness.systemd import SystemdMachine, in_parallel

from .load import Client, no_plain_answers, start_application
from .mesh import WEB, join, shorten_drain, start_node_and_client
from .site import UPGRADE, Site

pytestmark = pytest.mark.sandbox

REDIRECT = "/etc/ikada/redirect.yaml"
OUTSIDE = "cp-1.example.org:8080"
APP = "app.svc.mesh.local:8080"
# A script that was written for the last release may run this at every boot.
EARLIER_JOIN = "ikada-dp join TOKEN --transparent-proxy --application-unit web"


@pytest.fixture(scope="module")
def instances(site: Site) -> list[SystemdMachine]:
    """Three instances of `web` with the new packages. Each also has a port that is not enrolled."""
    node, app, *machines = start_node_and_client(site, "web-1", "web-2", "web-3")
    site.install([], machines, "released")
    in_parallel(start_application, [node, app, *machines])
    for machine in machines:
        machine.run("systemd-run python3 /mnt/guest/app.py 9090")
        shorten_drain(machine, seconds=16)
    join(site, node, "web", *machines, flags="--application-unit web")

    site.download(machines)
    site.follow(UPGRADE, "Upgrade a proxy", {"web-1": machines}, together=True)
    return machines


@pytest.mark.scenario
class TestScope:
    """These steps run in order."""

    def test_the_new_package_keeps_the_rules(
        self, site: Site, instances: list[SystemdMachine]
    ) -> None:
        web = instances[0]

        assert "scope" not in web.run(f"cat {REDIRECT}")
        assert not site.network["cp-1"].succeeds(f"curl -sf --max-time 5 {web.address}:9090")

    def test_a_second_service_must_wait_until_the_first_has_joined_again(
        self, site: Site, instances: list[SystemdMachine]
    ) -> None:
        token = site.network["cp-1"].run("ikadactl enroll batch")

        refused = instances[0].attempt(f"ikada-dp join {token} --transparent-proxy --user nobody")

        assert "redirects all traffic to the sidecar of web" in refused.stderr

    def test_a_machine_with_those_rules_leaves_without_a_failed_call(
        self, site: Site, instances: list[SystemdMachine]
    ) -> None:
        web = instances[1]
        site.network["app-1"].wait_for(f"curl -sf {WEB} | grep web-2")
        # A connection that stayed open through the sidecar would end with it.
        call = f"curl -sS --max-time 20 -X POST {OUTSIDE}"
        web.run(
            "systemd-run --unit calls -p StandardOutput=file:/run/calls "
            f"sh -c 'until [ -e /run/stop ]; do {call}; done; echo stopped'"
        )

        with site.traffic(site.network["app-1"], WEB, f"{web.address}:8080"):
            site.command(web, "ikada-dp leave")

        web.wait_for("touch /run/stop", "grep stopped /run/calls")
        assert set(web.run("cat /run/calls").splitlines()) == {"hello from cp-1", "stopped"}
        assert not web.run("nft list ruleset", "find /etc/ikada -type f")

    def test_joining_again_loses_no_call_and_opens_no_enrolled_port(
        self, site: Site, instances: list[SystemdMachine]
    ) -> None:
        web = instances[0]
        node = site.network["cp-1"]
        site.command(node, "ikadactl enroll web --port 8080")

        with (
            site.traffic(site.network["app-1"], WEB),
            site.traffic(web, OUTSIDE, APP),
            no_plain_answers(web),
        ):
            printed = site.command(web, f"{EARLIER_JOIN} 2>&1")

        assert "Every process of this machine calls the mesh as web" in printed
        assert "systemctl restart ikada-dp@web" in printed
        assert "scope: mesh" in web.run(f"cat {REDIRECT}")
        assert "kuma.io/protocol: http" in web.run("cat /etc/ikada/dp/web.yaml")
        assert node.run(f"curl -sf {web.address}:9090") == "hello from web-1"

    def test_joining_again_can_narrow_the_identity_to_a_unit(
        self, site: Site, instances: list[SystemdMachine]
    ) -> None:
        web = instances[2]
        member = Client(web, APP)
        units = f"--application-unit web --application-unit {member.unit}"

        with (
            site.traffic(site.network["app-1"], WEB),
            site.traffic(web, OUTSIDE),
            no_plain_answers(web),
        ):
            site.command(web, f"ikada-dp join TOKEN --whole-machine=false {units}")

        member.stop()
        site.check_requests([member])
        assert not web.succeeds(f"curl -sf --max-time 5 {APP}")

    def test_after_a_restart_the_application_sees_its_client(
        self, site: Site, instances: list[SystemdMachine]
    ) -> None:
        web = instances[0]
        app = site.network["app-1"]

        with no_plain_answers(web):
            web.run("systemctl restart ikada-dp@web")

        app.wait_for(f"test $(curl -sf {WEB}/client) = {app.address}")
