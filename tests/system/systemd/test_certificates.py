"""Gives a running mesh an operator's certificate and renews it, by the manual's commands."""

import pytest

from tests.system.harness.systemd import SystemdMachine

from .mesh import join, wait_for_streams
from .site import Site

pytestmark = pytest.mark.sandbox

PAGE = "docs/security/encryption.md"
NEW_CERTIFICATE = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256"


def issue(node: SystemdMachine, days: int) -> str:
    """Writes the files that the page expects, and returns the line with their expiry."""
    node.run(
        f"{NEW_CERTIFICATE} -CA root.crt -CAkey root.key -subj /CN=cp -days {days} "
        f"-addext subjectAltName=IP:{node.address} -addext basicConstraints=CA:FALSE "
        "-keyout server.key -out server.crt",
        "cat root.crt >> server.crt",
    )
    return node.run("openssl x509 -in server.crt -noout -enddate")


@pytest.fixture(scope="module")
def node(site: Site) -> SystemdMachine:
    """A node with the cluster's own CA, which web-1 has joined."""
    started, web, other = site.network.add("cp-1", "web-1", "web-2")
    site.install([started], [web, other])
    site.command(started, "ikada-cp init")
    join(site, started, "web", web)
    started.run(f"{NEW_CERTIFICATE} -subj '/CN=Example CA' -days 999 -keyout root.key > root.crt")
    for machine in (web, other):
        machine.write("root.crt", started.run("cat root.crt"))
    return started


@pytest.mark.scenario
class TestOwnCertificate:
    """These steps run in order."""

    def test_a_running_proxy_moves_to_it(self, site: Site, node: SystemdMachine) -> None:
        expiry = issue(node, days=90)
        site.follow(PAGE, "Change the CA in a running mesh")
        site.follow(PAGE, "Install it", {"cp-1": [node]})
        assert site.follow(PAGE, "Verify") == f"issuer=CN = Example CA\n{expiry}"
        wait_for_streams(node, 1)

    def test_old_and_new_proxies_accept_its_renewal(self, site: Site, node: SystemdMachine) -> None:
        join(site, node, "web", site.network["web-2"])
        expiry = issue(node, days=365)
        site.follow(PAGE, "Renew it", {"cp-1": [node]})
        assert expiry in site.follow(PAGE, "Verify")
        wait_for_streams(node, 2)

    def test_a_token_from_before_the_renewal_still_works(self, site: Site) -> None:
        machine = site.network["web-2"]
        site.command(machine, "ikada-dp leave")
        site.command(machine, "ikada-dp join TOKEN --transparent-proxy --whole-machine")
