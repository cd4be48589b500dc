"""Packages earlier releases for the scenarios that upgrade them."""

import re
import shutil
from pathlib import Path

from tests.system.harness import (
    ROOT,
    run,
)
from tests.system.harness.packages import ENVOY_PACKAGE, PACKAGE_NAMES
from tests.system.harness.releases import (
    LAST_RELEASE,
    last_release_programs,
    printed_steps,
)
from tests.system.harness.systemd import (
    SystemdMachine,
)

from .site import INSTALL


def unit_of(commit: str, name: str) -> str:
    return run("git", "show", f"{commit}:deploy/systemd/{name}", cwd=ROOT)


def package_last_release(current: Path, out: Path) -> None:
    """Copies the current packages, with the release's programs and units and a lower version.

    The release's Install page is put beside them.
    """
    programs = last_release_programs()
    out.mkdir()
    (out / "install.md").write_text(run("git", "show", f"{LAST_RELEASE}:{INSTALL}", cwd=ROOT))
    # The Upgrade page installs it also on the way back.
    shutil.copy(next(current.glob(f"{ENVOY_PACKAGE}_*.deb")), out)
    units = run("git", "ls-tree", "--name-only", f"{LAST_RELEASE}:deploy/systemd", cwd=ROOT).split()
    for name in PACKAGE_NAMES:
        root = out / name
        run("dpkg-deb", "--raw-extract", next(current.glob(f"{name}_*.deb")), root)
        run("strip", "-o", root / "usr/bin" / name, programs / name)
        for unit in root.glob("lib/systemd/system/*"):
            if unit.name in units:
                unit.write_text(unit_of(LAST_RELEASE, unit.name))
            else:
                unit.unlink()
        # 0.6.0 has no exemption from needrestart, and no other file below /etc.
        shutil.rmtree(root / "etc", ignore_errors=True)
        (root / "DEBIAN/conffiles").unlink(missing_ok=True)
        (root / "DEBIAN/md5sums").unlink()
        control = (root / "DEBIAN/control").read_text()
        [version] = re.findall(r"^Version: (.+)", control, re.MULTILINE)
        (root / "DEBIAN/control").write_text(control.replace(version, f"{version}~{LAST_RELEASE}"))
        run("dpkg-deb", "-Znone", "--build", root, out)
        shutil.rmtree(root)


def new_ikadactl(node: SystemdMachine) -> str:
    """Unpacks this release's program beside the installed one, and returns its path."""
    node.run("test -d /opt/new || dpkg-deb --extract /mnt/packages/ikadactl_*.deb /opt/new")
    return "/opt/new/usr/bin/ikadactl"


def follow_upgrade_check(node: SystemdMachine) -> None:
    """Adds the settings that the new release's check prints, after which it must pass."""
    check = f"{new_ikadactl(node)} check --upgrade"

    for file, text in printed_steps(node.run(f"{check} || test $? = 1") + "\n").items():
        node.write("step", text)
        node.run(f"mkdir -p $(dirname {file}) && cat step >> {file}")

    assert node.run(check).startswith("OK: no resource or setting needs a step")


def runs_program_of(machine: SystemdMachine, unit: str, packages: str) -> bool:
    """Compares the program that a unit runs with the one in a directory of packages."""
    name = unit[: len("ikada-cp")]
    packaged = f"dpkg-deb --fsys-tarfile /mnt/{packages}/{name}_*.deb | tar -xO ./usr/bin/{name}"
    running = f"/proc/$(systemctl show --property MainPID --value {unit})/exe"
    return machine.succeeds(f"{packaged} | cmp - {running}")
