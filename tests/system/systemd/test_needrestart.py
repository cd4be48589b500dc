"""Upgrades the last release's packages on a machine whose needrestart restarts without asking."""

import pytest

from tests.system.harness.systemd import (
    SystemdMachine,
)

from .load import start_application
from .mesh import join, shorten_drain
from .site import Site

pytestmark = pytest.mark.sandbox

UNITS = ("ikada-cp", "ikada-dp@web", "ikada-dp-firewall", "ikada-dp-dns")
EXEMPTIONS = "/etc/needrestart/conf.d/ikada-*.conf"


@pytest.fixture(scope="module")
def host(site: Site) -> SystemdMachine:
    """One machine with a node and a sidecar."""
    [machine] = site.network.add("cp-1")
    # Ubuntu's servers behave so by default.
    machine.write("/etc/needrestart/conf.d/automatic.conf", "$nrconf{restart} = 'a';")
    site.install([machine], [machine], "released")
    start_application(machine)
    shorten_drain(machine, 1)
    site.command(machine, "ikada-cp init")
    join(site, machine, "web", machine)
    return machine


def main_processes(machine: SystemdMachine) -> set[str]:
    show = "systemctl show --property MainPID --value"
    processes = set(machine.run(*(f"{show} {unit}" for unit in UNITS)).split())
    assert "0" not in processes
    return processes


@pytest.mark.scenario
class TestNeedrestart:
    """These steps run in order."""

    def test_the_first_upgrade_restarts_nothing(self, site: Site, host: SystemdMachine) -> None:
        assert not host.succeeds(f"ls {EXEMPTIONS}")
        before = main_processes(host)
        site.download([host])

        output = host.run(
            "export DEBIAN_FRONTEND=noninteractive",
            "apt-get install -y ./ikadactl_*.deb ./ikada-cp_*.deb ./ikada-dp_*.deb 2>&1",
        )

        assert main_processes(host) == before
        _, deferred = output.split("Service restarts being deferred")
        for unit in UNITS:
            assert f"systemctl restart {unit}.service" in deferred

    def test_without_the_exemptions_all_units_restart(self, host: SystemdMachine) -> None:
        before = main_processes(host)

        host.run(f"rm {EXEMPTIONS}", "DEBIAN_FRONTEND=noninteractive needrestart")

        assert main_processes(host).isdisjoint(before)
