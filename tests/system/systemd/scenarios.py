"""What each scenario needs, and which files and sections of the manual it must run."""

import fnmatch
from dataclasses import dataclass

from tests.system.harness import (
    ROOT,
)

from . import manual
from .site import ADOPT, INSTALL, REHEARSE, TRANSPARENT_PROXY, TWO_ZONES, UPGRADE

# The suites for cloud identities and Kubernetes run the files in these folders.
TESTED_ELSEWHERE = {ROOT / "deploy" / folder for folder in ("ecs", "helm", "kubernetes")}
TESTED_ELSEWHERE.add(ROOT / "cluster-configs/kuma-compatible.yaml")


@dataclass(frozen=True)
class Scenario:
    # Patterns of the files and the sections of the manual that it must run. It fails if it leaves
    # one out.
    claims: tuple[str, ...] = ()
    # The Debian system that its machines start from, if it has any.
    image: str | None = "plain"
    # It also needs the formats other than .deb.
    all_formats: bool = False
    last_release: bool = False
    ansible: bool = False

    def claimed(self) -> set[str]:
        return {name for pattern in self.claims for name in fnmatch.filter(must_run(), pattern)}


SCENARIOS = {
    "test_ansible.py": Scenario(("deploy/ansible/*",), last_release=True, ansible=True),
    "test_autoscaling.py": Scenario(("docs/mesh/workload.md#*",), image="cloud"),
    "test_certificates.py": Scenario(("docs/security/encryption.md#*",)),
    "test_changes.py": Scenario(),
    "test_chaos.py": Scenario(),
    "test_containers.py": Scenario(image="cloud", all_formats=True),
    "test_estate.py": Scenario((f"{ADOPT}#*",), image="estate"),
    "test_examples.py": Scenario(("cluster-configs/*", "deploy/systemd/*.service.d/*")),
    "test_faults.py": Scenario(
        tuple(f"{INSTALL}#{heading}" for heading in ("Install *", "Start *", "Verify", "Undo"))
    ),
    "test_formats.py": Scenario(("deploy/monitoring/*",), image=None, all_formats=True),
    "test_install.py": Scenario(
        ("deploy/systemd/*.service", "deploy/sysusers.d/*", "deploy/tmpfiles.d/*")
    ),
    "test_joining.py": Scenario(),
    "test_main_path.py": Scenario(
        tuple(f"{TWO_ZONES}#{heading}" for heading in ("Create *", "Add *", "Turn *", "Test *"))
    ),
    "test_members.py": Scenario(image="cloud"),
    "test_needrestart.py": Scenario(image="needrestart", last_release=True),
    "test_new_machines.py": Scenario(),
    "test_ordering.py": Scenario(),
    "test_ports.py": Scenario(),
    "test_production.py": Scenario(),
    "test_profiles.py": Scenario(),
    "test_rehearsals.py": Scenario(),
    "test_removal.py": Scenario(),
    "test_tarball_and_rpm.py": Scenario(("docs/operate/packages.md#*",), all_formats=True),
    "test_tunnels.py": Scenario((f"{TWO_ZONES}#A site *",), image="tunnels"),
    "test_upgrade.py": Scenario((f"{UPGRADE}#Upgrade *",), last_release=True),
    "test_upgrade_scope.py": Scenario(last_release=True),
    "test_upgrade_zones.py": Scenario((f"{UPGRADE}#Upgrade *",), last_release=True),
    "test_workloads.py": Scenario((f"{TRANSPARENT_PROXY}#*",), image="workloads"),
    "test_zones.py": Scenario((f"{REHEARSE}#*", f"{TWO_ZONES}#Use *")),
}


def must_run() -> set[str]:
    """Returns what some scenario must run. A README without commands has nothing to run."""
    return manual.marked_sections() | {
        str(file.relative_to(ROOT))
        for folder in ("deploy", "cluster-configs")
        for file in (ROOT / folder).rglob("*")
        if file.is_file()
        and TESTED_ELSEWHERE.isdisjoint([file, *file.parents])
        and (file.suffix != ".md" or "```sh" in file.read_text())
    }
