"""Prepares what the scenarios of one run share. That needs the network, which sandboxes lack."""

import os
import shutil
import sys
import tempfile
from pathlib import Path

from tests.system.harness import (
    ENVOY,
    PROGRAMS,
    TARGET,
    run,
)
from tests.system.harness.cgroups import cgroup_root, remove_cgroups
from tests.system.harness.debian import build_image
from tests.system.harness.packages import ENVOY_PACKAGE, build_packages

from .releases import package_last_release
from .scenarios import Scenario

ANSIBLE_VENV = TARGET / "ansible"
HERE = Path(__file__).parent
# A run's folder and cgroup are named by this prefix and its process id.
PREFIX = "ikada-systemd-"


def of_ended_runs(parent: Path) -> list[Path]:
    found = parent.glob(f"{PREFIX}*")
    return [path for path in found if not Path("/proc", path.name.removeprefix(PREFIX)).exists()]


class Workspace:
    def __init__(self) -> None:
        name = f"{PREFIX}{os.getpid()}"
        self.home = TARGET / "systemd" / name
        self.cgroup = cgroup_root() / name
        # The machines see this folder as /mnt.
        self.files = self.home / "files"
        self.packages = self.files / "packages"
        self.images: dict[str, Path] = {}

    def prepare(self, scenarios: set[Scenario]) -> None:
        for folder in (self.home, *of_ended_runs(self.home.parent)):
            shutil.rmtree(folder, ignore_errors=True)
        for cgroup in (self.cgroup, *of_ended_runs(self.cgroup.parent)):
            remove_cgroups(cgroup)
        shutil.copytree(HERE / "guest", self.files / "guest")
        shutil.copy(ENVOY, self.files / "envoy")
        if built := os.environ.get("IKADA_PACKAGES_DIR"):
            shutil.copytree(built, self.packages)
            if not any(self.packages.glob(f"{ENVOY_PACKAGE}*")):
                add_envoy_packages(self.packages)
        elif any(one.all_formats for one in scenarios):
            build_packages(PROGRAMS, self.packages, f"--envoy={ENVOY}")
        else:
            build_packages(PROGRAMS, self.packages, f"--envoy={ENVOY}", "--formats=deb")
        if any(one.last_release for one in scenarios):
            package_last_release(self.packages, self.files / "released")
        if any(one.ansible for one in scenarios):
            install_ansible()
        for name in {one.image for one in scenarios if one.image}:
            self.images[name] = build_image(TARGET / "systemd/images", name)

    def close(self) -> None:
        """The logs stay until the next run."""
        remove_cgroups(self.cgroup)
        shutil.rmtree(self.files, ignore_errors=True)


def add_envoy_packages(packages: Path) -> None:
    """Adds the Envoy of the tests to packages that were built without one."""
    with tempfile.TemporaryDirectory(dir=packages.parent) as folder:
        build_packages(PROGRAMS, Path(folder), f"--envoy={ENVOY}", "--formats", "deb", "rpm")
        for file in Path(folder).glob(f"{ENVOY_PACKAGE}*"):
            shutil.move(file, packages)
            with (packages / "SHA256SUMS").open("a") as checksums:
                checksums.write(run("sha256sum", file.name, cwd=packages))


def install_ansible() -> None:
    pip = ANSIBLE_VENV / "bin/pip"
    if not pip.exists():
        run(sys.executable, "-m", "venv", ANSIBLE_VENV)
    run(pip, "install", "--disable-pip-version-check", "-r", HERE / "requirements-ansible.txt")
