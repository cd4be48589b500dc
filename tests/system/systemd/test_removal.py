"""Removes and purges the Debian packages."""

import pytest

from tests.system.harness.systemd import (
    SystemdMachine,
)

from .load import start_application
from .mesh import (
    WEB,
    join,
)
from .site import Site

pytestmark = pytest.mark.sandbox


UNITS = ("ikada-cp", "ikada-dp@web", "ikada-dp-firewall", "ikada-dp-dns")
FIND_SECRETS = (
    "grep -rlE 'PRIVATE KEY|eyJ[A-Za-z0-9_-]{20}' /etc/ikada /var/lib/ikada-* /var/lib/private"
    " 2> /dev/null || true"
)


@pytest.fixture(scope="module")
def host(site: Site) -> SystemdMachine:
    """One machine with a node and a sidecar."""
    [machine] = site.network.add("cp-1")
    site.install([machine], [machine])
    start_application(machine)
    site.command(machine, "ikada-cp init")
    join(site, machine, "web", machine)
    return machine


@pytest.mark.scenario
class TestRemoval:
    """These steps run in order."""

    def test_a_removal_leaves_no_unit_enabled(self, site: Site, host: SystemdMachine) -> None:
        site.command(host, "apt remove -y ikada-dp ikada-cp ikadactl")
        assert not host.run("find /etc/systemd -name 'ikada*'")

    def test_a_new_installation_enables_them_again(self, site: Site, host: SystemdMachine) -> None:
        site.install([host], [host])
        host.reboot()
        are_active = [f"systemctl is-active {unit}" for unit in UNITS]
        host.wait_for(*are_active, f"curl -sf --max-time 10 {WEB}")

    def test_a_unit_that_the_operator_has_disabled_stays_so(self, host: SystemdMachine) -> None:
        host.run(
            "systemctl disable ikada-cp",
            "dpkg -i ikada-cp_*.deb",
            "apt remove -y ikada-cp",
            "apt install -y ./ikada-cp_*.deb",
        )
        assert not host.succeeds("systemctl is-enabled ikada-cp")

    def test_purging_the_node_deletes_only_its_secrets(
        self, site: Site, host: SystemdMachine
    ) -> None:
        host.run("echo backup > /var/backups/ikada/kept", "echo key > /etc/ikada/encryption-keys")
        assert "/var/lib/ikada-cp/" in host.run(FIND_SECRETS)
        site.command(host, "apt purge -y ikada-cp ikadactl")
        left = host.run(FIND_SECRETS)
        assert "/etc/ikada/dp/web.token" in left.split()
        assert "ikada-cp" not in left

    def test_purging_the_sidecar_leaves_only_backups(
        self, site: Site, host: SystemdMachine
    ) -> None:
        site.command(host, "apt purge -y ikada-dp")
        left = host.run("find /etc /var/lib /var/log /var/backups -path '*ikada*' -not -type d")
        assert left.split() == ["/var/backups/ikada/kept"]
