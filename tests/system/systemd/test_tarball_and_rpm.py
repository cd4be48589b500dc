"""Starts a node and a sidecar from the tarball and from the RPMs."""

from pathlib import Path

import pytest

from tests.system.harness import (
    run,
)
from tests.system.harness.packages import CHAOS_PACKAGE, ENVOY_PACKAGE, PACKAGE_NAMES
from tests.system.harness.systemd import (
    SystemdMachine,
)

from .mesh import (
    join,
)
from .site import Site

pytestmark = pytest.mark.sandbox


@pytest.fixture(scope="module")
def rpm_host(site: Site) -> SystemdMachine:
    return site.network.add("rpm-1")[0]


@pytest.fixture(scope="module")
def rpms(site: Site) -> list[Path]:
    return list(site.network.files.glob("packages/*.rpm"))


def run_rpm(machine: SystemdMachine, *arguments: object) -> None:
    """The machine has no rpm, so the one outside installs into it."""
    pid = machine.first_process()
    # SQLite resolves the link to the machine's root as /, so the database is a folder of the outer
    # system. Debian's packages are not in it.
    database = machine.network.home / "rpmdb"
    database.mkdir(exist_ok=True)
    rpm = ["rpm", "--root", f"/proc/{pid}/root", "--nodeps", "--dbpath", database]
    run("nsenter", "--target", pid, "--pid", "--net", *rpm, *arguments)


def assert_starts_with_the_installed_units(site: Site, machine: SystemdMachine) -> None:
    site.command(machine, "ikada-cp init")
    join(site, machine, "web", machine)
    assert not machine.run("ls /etc/systemd/system | grep '^ikada.*service$' || true")
    assert machine.succeeds(
        "grep -q ' /usr/lib/ikada-dp/libikada_hold.so$' /proc/$(pidof envoy)/maps"
    )


def test_a_mesh_starts_from_the_tarball(site: Site) -> None:
    [machine] = site.network.add("cp-1")
    machine.run("ln -s /mnt/packages/*.tar.gz .", "install /mnt/envoy /usr/local/bin/")
    site.follow("docs/operate/packages.md", "Tarball")
    assert_starts_with_the_installed_units(site, machine)


@pytest.mark.scenario
class TestRpm:
    """These steps run in order."""

    def test_a_mesh_starts(self, site: Site, rpm_host: SystemdMachine, rpms: list[Path]) -> None:
        run_rpm(rpm_host, "--install", *rpms)
        assert_starts_with_the_installed_units(site, rpm_host)

    def test_an_upgrade_restarts_nothing(self, rpm_host: SystemdMachine, rpms: list[Path]) -> None:
        before = rpm_host.run("pidof ikada-cp envoy")
        run_rpm(rpm_host, "--reinstall", *rpms)
        assert rpm_host.succeeds("systemctl is-enabled --quiet ikada-cp ikada-dp@web")
        assert rpm_host.run("pidof ikada-cp envoy") == before

    def test_a_removal_stops_everything_and_keeps_the_data(self, rpm_host: SystemdMachine) -> None:
        run_rpm(rpm_host, "--erase", *PACKAGE_NAMES, CHAOS_PACKAGE, ENVOY_PACKAGE)
        assert not rpm_host.run(
            "nft list tables",
            "systemctl list-units --state active --type service --no-legend 'ikada*'",
        )
        assert rpm_host.succeeds("test -s /var/lib/ikada-cp/IDENTITY")
