"""Runs every file of cluster-configs/ and every drop-in of deploy/systemd."""

import re
from pathlib import Path

import pytest

from tests.system.harness import (
    ROOT,
)
from tests.system.harness.systemd import (
    DOMAIN,
    SystemdMachine,
    in_parallel,
)

from . import manual
from .mesh import (
    wait_until_healthy,
)
from .site import Site

pytestmark = pytest.mark.sandbox

EXAMPLES = sorted(path for path in (ROOT / "cluster-configs").iterdir() if path.suffix != ".md")
# The conformance tests run the file with Kuma's defaults.
FILES = [path for path in EXAMPLES if path.is_file() and path.stem != "kuma-compatible"]
DIRECTORIES = [path for path in EXAMPLES if path.is_dir()]
DROP_INS = ROOT / "deploy/systemd/ikada-cp.service.d"


def boot(site: Site, files: list[Path]) -> list[SystemdMachine]:
    """Gives each file a machine, under the DNS name that the file advertises."""
    # The machines of the previous example would only take CPU time.
    in_parallel(SystemdMachine.cut_power, site.network.machines.values())
    machines = site.network.add(*(file.stem for file in files))
    site.install(machines, [])
    for file, machine in zip(files, machines, strict=True):
        advertised = set(re.findall(rf"advertise: (\S+)\.{DOMAIN}", file.read_text()))
        for name in advertised - {machine.name}:
            site.network.publish(name, [machine])
        machine.write("/etc/ikada/cp.yaml", file.read_text())
    return machines


def add_drop_in(machine: SystemdMachine, name: str) -> None:
    machine.write(f"/etc/systemd/system/ikada-cp.service.d/{name}", (DROP_INS / name).read_text())
    machine.run("systemctl daemon-reload")


def assert_healthy_and_private(site: Site, file: Path, node: SystemdMachine) -> None:
    wait_until_healthy([node], voters=1 if file.stem in ("single-node", "cloud-1") else 3)
    node.wait_for("ikadactl get mesh default")
    url = f"https://{node.address}:5682/meshes"
    status = node.run(f"curl -sk -o /dev/null -w '%{{http_code}}' {url}")
    assert status in ("401", "403"), f"{node.name} answers an anonymous caller"
    site.cover(file)
    for drop_in in node.run("systemctl show --property DropInPaths --value ikada-cp").split():
        site.cover(DROP_INS / Path(drop_in).name)


@pytest.mark.parametrize("example", DIRECTORIES, ids=lambda path: path.name)
def test_the_readme_starts_a_healthy_cluster(site: Site, example: Path) -> None:
    files = sorted(example.glob("*.yaml"))
    nodes = boot(site, files)
    readme = example.with_name("README.md")
    for heading, text in manual.sections(readme).items():
        # The examples share the README, and no two have a machine of the same name.
        if any(f"# on {file.stem}\n" in text for file in files):
            site.follow(str(readme.relative_to(ROOT)), heading)
    site.cover(readme)
    for file, node in zip(files, nodes, strict=True):
        assert_healthy_and_private(site, file, node)


@pytest.fixture(scope="class", params=FILES, ids=lambda path: path.name)
def file(request: pytest.FixtureRequest) -> Path:
    return Path(request.param)


@pytest.fixture(scope="class")
def single(site: Site, file: Path) -> SystemdMachine:
    [node] = boot(site, [file])
    create = "/etc/ikada/cp.d/create.yaml"
    node.write(create, "raft: {join: {addresses: []}}")
    node.run("systemctl enable --now ikada-cp", f"rm {create}")
    return node


@pytest.mark.scenario
class TestSingleNode:
    """These steps run in order."""

    def test_the_unit_allows_scheduled_backups_and_profiles(self, single: SystemdMachine) -> None:
        single.write(
            "/etc/ikada/cp.env",
            "IKADA_BACKUP_DIRECTORY=/var/backups/ikada\nIKADA_DIAGNOSTICS_DEBUG_ENDPOINTS=true",
        )
        single.run("systemctl restart ikada-cp")
        single.wait_for("ikadactl cluster snapshot verify /var/backups/ikada/*.ikada")
        for profile in ("profile", "heap"):
            url = f"localhost:5680/debug/pprof/{profile}?seconds=1"
            assert single.succeeds(f"curl -sf {url} | gunzip > {profile}")
        single.run("rm /etc/ikada/cp.env")

    def test_it_encrypts_with_keys_that_only_root_can_read(self, single: SystemdMachine) -> None:
        single.run("umask 077", "ikadactl generate encryption-key > /etc/ikada/encryption-keys")
        add_drop_in(single, "encryption.conf")
        single.run("systemctl restart ikada-cp")
        key_id = single.run("cut -d: -f1 /etc/ikada/encryption-keys")
        assert key_id in single.run("cat /var/lib/ikada-cp/IDENTITY")

    def test_a_dynamic_user_reads_the_settings_through_the_group(
        self, site: Site, file: Path, single: SystemdMachine
    ) -> None:
        single.write(
            "/etc/systemd/system/ikada-cp.service.d/dynamic.conf",
            "[Service]\nUser=\nDynamicUser=yes",
        )
        add_drop_in(single, "group.conf")
        single.run("systemctl restart ikada-cp", "ikadactl get mesh default")
        assert_healthy_and_private(site, file, single)
