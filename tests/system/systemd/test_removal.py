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


UNITS = ("ikada-cp", "ikada-dp@web", "ikada-dp-firewall", "ikada-dp-dns", "ikada-dp-drain@web")
LIST_FILES = "find /etc /var/lib /var/log /var/backups -path '*ikada*' -not -type d"
KEY = "/etc/ikada/encryption-keys"
SETTINGS = "/etc/ikada/cp.d/encryption.yaml"
PROXY_BY_HAND = [f"/etc/ikada/dp/shop.{extension}" for extension in ("yaml", "token", "env")]


@pytest.fixture(scope="module")
def host(site: Site) -> SystemdMachine:
    """One machine with a node and a sidecar."""
    [machine] = site.network.add("cp-1")
    site.install([machine], [machine])
    start_application(machine)
    site.command(machine, "ikada-cp init")
    join(site, machine, "web", machine, flags="--application-unit web")
    return machine


@pytest.mark.scenario
class TestRemoval:
    """These steps run in order."""

    def test_a_removal_leaves_no_unit_enabled(self, site: Site, host: SystemdMachine) -> None:
        site.command(host, "apt remove -y ikada-dp ikada-cp ikadactl")
        assert not host.run("find /etc/systemd -type l -name 'ikada*'")
        assert not host.run("systemctl list-units --type service --no-legend 'ikada*'")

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

    def test_purging_the_node_keeps_the_backups_readable(
        self, site: Site, host: SystemdMachine
    ) -> None:
        host.write(SETTINGS, f"store: {{encryption: {{keyFile: {KEY}}}}}")
        host.run(
            f"(umask 027; ikadactl generate encryption-key > {KEY})",
            "systemctl stop ikada-cp",
            "rm -f /var/backups/ikada/*",
            "systemctl start ikada-cp",
            "cp /usr/bin/ikadactl .",
        )
        host.wait_for("ls /var/backups/ikada/*.ikada")
        assert "/var/lib/ikada-cp/" in host.run(LIST_FILES)

        site.command(host, "apt purge -y ikada-cp ikadactl")

        verify = "./ikadactl cluster snapshot verify $(ls /var/backups/ikada/*.ikada | tail -n 1)"
        assert not host.succeeds(verify)
        host.run(f"{verify} --encryption-key-file {KEY}")
        left = host.run(LIST_FILES)
        assert "/etc/ikada/dp/web.token" in left.split()
        assert "/var/lib/ikada-cp/" not in left

    def test_purging_the_sidecar_leaves_only_what_is_the_operators(
        self, site: Site, host: SystemdMachine
    ) -> None:
        for file in PROXY_BY_HAND:
            host.write(file, "# The operator has written this.")

        site.command(host, "apt purge -y ikada-dp ikada-envoy")

        left = set(host.run(LIST_FILES).split())
        records = {
            file for file in left if file.startswith(("/var/backups/", "/var/log/ikada-cp/"))
        }
        assert left - records == {KEY, SETTINGS, "/etc/ikada/cp.yaml.saved", *PROXY_BY_HAND}
        assert "/var/log/ikada-cp/audit.log" in records
