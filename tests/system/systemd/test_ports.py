"""A service with two ports, behind a host firewall, and what `join` says about them."""

import re

import pytest

from tests.system.harness.systemd import SystemdMachine

from .load import start_application
from .mesh import WEB, start_node_and_client
from .site import Site

pytestmark = pytest.mark.sandbox

# It lacks the two ports of the service.
FIREWALL = """
table inet filter {
  chain input {
    type filter hook input priority filter; policy drop
    ct state established,related accept
    iif lo accept
    tcp dport 22 accept
  }
}
"""
REDIRECT = "/etc/ikada/redirect.yaml"


@pytest.fixture(scope="module")
def web(site: Site) -> SystemdMachine:
    node, _, machine = start_node_and_client(site, "web-1")
    site.install([], [machine])
    start_application(machine)
    machine.run("systemd-run python3 /mnt/guest/app.py 9090")
    machine.wait_for("curl -sf localhost:9090")
    machine.write("firewall.nft", FIREWALL)
    machine.run("nft -f firewall.nft")
    site.command(node, "ikadactl enroll web --port 8080/http --port 9090")
    return machine


def join(site: Site, machine: SystemdMachine, flags: str) -> str:
    return site.command(machine, f"ikada-dp join TOKEN {flags} 2>&1")


@pytest.mark.scenario
class TestPorts:
    """These steps run in order."""

    def test_check_names_the_rule_for_dropped_calls(self, site: Site, web: SystemdMachine) -> None:
        web.write(REDIRECT, "kumaDPUser: ikada-dp")
        join(site, web, "--transparent-proxy --whole-machine")
        calls = f"while true; do curl -s --max-time 8 {WEB}; sleep 0.5; done"
        site.network["app-1"].run(f"systemd-run --unit calls sh -c '{calls}'")

        rule = "port 8080"
        site.network["cp-1"].wait_for(
            f"(ikadactl check || true) | tr -s ' \\n' ' ' | grep '{rule}'"
        )
        site.network["app-1"].run("systemctl stop calls")

    def test_the_commands_of_join_open_both_ports(self, site: Site, web: SystemdMachine) -> None:
        repairs = re.findall(r"Run `(nft .*?)`", join(site, web, "--transparent-proxy"))
        assert len(repairs) == 2

        web.run(*repairs)

        for port in (8080, 9090):
            site.network["app-1"].wait_for(f"curl -sf --max-time 10 web.svc.mesh.local:{port}")
        assert "Warning" not in join(site, web, "--transparent-proxy")

    def test_a_second_service_cannot_take_one_of_the_ports(
        self, site: Site, web: SystemdMachine
    ) -> None:
        token = site.network["cp-1"].run("ikadactl enroll shop --port 9090")

        refused = web.attempt(f"ikada-dp join {token} --transparent-proxy --user www-data")

        assert "port 9090 belongs to web" in refused.stderr

    def test_leaving_keeps_the_operators_rules_and_file(self, web: SystemdMachine) -> None:
        web.run("ikada-dp leave")

        assert web.run("nft list tables") == "table inet filter"
        assert web.succeeds(f"test -f {REDIRECT}.saved")

    def test_join_warns_of_an_application_that_can_be_bypassed(
        self, site: Site, web: SystemdMachine
    ) -> None:
        site.command(site.network["cp-1"], "ikadactl enroll web --port 18080")

        printed = join(site, web, "--service-port 8080 --allow-bypass")

        assert f"listens on {web.address}:8080, so callers can bypass" in printed
        assert "nft insert rule inet filter input tcp dport 18080 accept" in printed
        assert site.network["cp-1"].succeeds(f"curl -sf {web.address}:8080")
