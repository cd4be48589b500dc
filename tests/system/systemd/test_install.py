"""The mesh of the Install page has confined units, and survives the most common faults."""

import json
import re
import shlex
from pathlib import Path

import pytest

from tests.system.harness import (
    ROOT,
)
from tests.system.harness.systemd import (
    SystemdMachine,
)

from . import manual
from .load import no_plain_answers
from .mesh import (
    WEB,
    Mesh,
    wait_until_healthy,
)
from .site import INSTALL, TWO_ZONES, Site

pytestmark = [pytest.mark.short, pytest.mark.sandbox]


MOST_COMMANDS = 10
MOST_COMMANDS_FOR_TWO_ZONES = 15
WORST_EXPOSURE = 2.5
# They run only for a workload that has a container.
UNITS_FOR_CONTAINERS = ("ikada-dp-docker@.service", "ikada-dp-podman@.service")


def for_each_file(pattern: str) -> pytest.MarkDecorator:
    files = sorted((ROOT / "deploy").glob(pattern))
    return pytest.mark.parametrize("file", files, ids=[file.name for file in files])


def machine_with(mesh: Mesh, file: Path) -> SystemdMachine:
    return mesh.nodes[0] if file.name.startswith("ikada-cp") else mesh.web


def entries(file: Path) -> list[list[str]]:
    return [shlex.split(line) for line in file.read_text().splitlines() if not line.startswith("#")]


def test_the_first_request_takes_few_commands() -> None:
    assert manual.count_commands(ROOT / INSTALL, "Start the mesh", "Verify") <= MOST_COMMANDS


def test_two_zones_take_few_commands() -> None:
    headings = list(manual.sections(ROOT / TWO_ZONES))
    setup = headings[headings.index("Prerequisites") + 1 : headings.index("Turn on failover")]

    assert manual.count_commands(ROOT / TWO_ZONES, *setup) <= MOST_COMMANDS_FOR_TWO_ZONES


@for_each_file("systemd/*.service")
def test_the_unit_runs_and_is_valid_and_confined(site: Site, mesh: Mesh, file: Path) -> None:
    machine = machine_with(mesh, file)
    unit = file.name.replace("@", "@web")
    if file.name in UNITS_FOR_CONTAINERS:
        # A unit is valid only if those that it needs exist, and these machines have no Docker.
        machine.write("/run/systemd/system/docker.service", "[Service]\nExecStart=/bin/true")
    else:
        machine.run(f"systemctl is-active {unit}", f"systemctl is-enabled {unit}")

    installed = machine.run(f"cat $(systemctl show --property FragmentPath --value {unit})")
    assert installed == file.read_text().strip()
    assert not machine.run(f"systemd-analyze verify --man=no {unit} 2>&1")
    rating = machine.run(f"systemd-analyze security {unit}")
    [exposure] = re.findall(r"Overall exposure level for \S+ ([\d.]+)", rating)
    print(f"{unit} has the exposure {exposure}")
    # Podman has no daemon, so its commands need the machine's mounts.
    assert float(exposure) < WORST_EXPOSURE or file.name == "ikada-dp-podman@.service"
    site.cover(file)


@for_each_file("sysusers.d/*")
def test_the_user_exists_and_runs_the_program(site: Site, mesh: Mesh, file: Path) -> None:
    machine = machine_with(mesh, file)
    for _kind, name, _id, description, *_ in entries(file):
        assert machine.succeeds(f"grep -q '^{name}:.*{description}' /etc/passwd")
        assert "ikada" in machine.run(f"ps -u {name}")
    site.cover(file)


@for_each_file("tmpfiles.d/*")
def test_the_directories_have_their_modes_and_owners(site: Site, mesh: Mesh, file: Path) -> None:
    machine = machine_with(mesh, file)
    for _kind, path, mode, user, group, *_ in entries(file):
        assert machine.run(f"stat -c '%04a %U %G' {path}") == f"{mode} {user} {group}"
    site.cover(file)


@pytest.mark.parametrize(("scheme", "port"), [("http", 5681), ("https", 5682)])
def test_the_api_denies_an_anonymous_caller(mesh: Mesh, scheme: str, port: int) -> None:
    url = f"{scheme}://{mesh.nodes[0].address}:{port}/meshes"
    status = mesh.web.attempt(f"curl -sk -o /dev/null -w '%{{http_code}}' {url}").stdout
    assert status in ("000", "401", "403")


def test_no_request_or_write_is_lost_when_the_leader_loses_power(site: Site, mesh: Mesh) -> None:
    with site.traffic(mesh.app, WEB), site.writes(mesh.nodes):
        members = json.loads(mesh.nodes[0].run("ikadactl cluster members -o json"))["items"]
        leader = next(site.network[one["name"]] for one in members if one["role"] == "leader")
        follower = next(node for node in mesh.nodes if node is not leader)
        leader.cut_power()
        follower.wait_for("ikadactl --api-timeout 5s get mesh default")
        leader.power_on()
        wait_until_healthy(mesh.nodes)


def test_mtls_is_enforced_through_restarts_of_nftables_and_the_machine(mesh: Mesh) -> None:
    web = mesh.web
    with no_plain_answers(web):
        web.run(
            "systemctl enable --now nftables",
            "systemctl restart nftables",
            "systemctl reload nftables",
        )
        # The rules must also outlast their unit, just after a flush.
        web.run(
            "systemctl stop ikada-dp-firewall",
            "nft list table ip ikada",
            "sleep 0.5",
            "systemctl start ikada-dp-firewall",
        )
        mesh.app.wait_for(f"curl -sf --max-time 10 {WEB}")
        # The second signal skips the drain time.
        web.run("systemctl --no-block stop ikada-dp@web")
        web.wait_for("! systemctl kill --kill-whom main ikada-dp@web")
        assert web.succeeds("getent hosts cp-1.example.org")
        web.reboot()
        mesh.app.wait_for(f"curl -sf --max-time 10 {WEB}")
