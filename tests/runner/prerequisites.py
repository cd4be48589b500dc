"""Finds what a make target needs and this machine lacks, before anything is built.

Usage: prerequisites.py demo|gui|test|conformance|packages|soak-packages

It runs before the virtual environment exists, so it must parse on an old Python and may use only the standard library.
"""

from __future__ import annotations

import glob
import importlib.util
import os
import platform
import re
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PYTHON = (3, 11)
# Vite runs on Node.js 20 from the first of these versions, and on all from the second.
NODE_20, NODE = (20, 19), (22, 12)
# Debian's package of each program that the tests with network namespaces run.
ROOT_PROGRAMS = {
    "ip": "iproute2",
    "nft": "nftables",
    "iptables": "iptables",
    "setpriv": "util-linux",
    "unshare": "util-linux",
    "mkfs.ext4": "e2fsprogs",
}
# The same for tests/deploy, and for the linters of packages, which only `make soak` runs.
DEPLOY_PROGRAMS = {
    "systemd-nspawn": "systemd-container",
    "mmdebstrap": "mmdebstrap",
    "dnsmasq": "dnsmasq-base",
    "ssh": "openssh-client",
    "readelf": "binutils",
    "rpmbuild": "rpm",
    "skopeo": "skopeo",
    "umoci": "umoci",
    "man": "man-db",
}
SOAK_PROGRAMS = {"lintian": "lintian", "rpmlint": "rpmlint"}


def lacking(programs: dict[str, str]) -> list[str]:
    return sorted({package for program, package in programs.items() if not shutil.which(program)})


def output(*command: str) -> str | None:
    """Returns what a command prints, or None if it fails."""
    try:
        done = subprocess.run(command, check=False, capture_output=True, text=True)
    except OSError:
        return None
    return done.stdout if done.returncode == 0 else None


def version(text: str) -> tuple[int, ...]:
    return tuple(int(part) for part in re.findall(r"\d+", text)[:2])


def can_install() -> bool:
    return os.geteuid() == 0 and shutil.which("apt-get") is not None


def install(packages: list[str]) -> bool:
    print(f"Installing system packages with apt-get: {' '.join(packages)}", flush=True)
    env = dict(os.environ, DEBIAN_FRONTEND="noninteractive")
    # One broken source fails the update, and the packages may be available all the same.
    subprocess.run(["apt-get", "-qq", "update"], check=False, env=env, stdout=subprocess.DEVNULL)
    command = ["apt-get", "-qq", "install", "--yes", "--no-install-recommends", *packages]
    return subprocess.run(command, check=False, env=env, stdout=subprocess.DEVNULL).returncode == 0


def shared(name: str) -> Path:
    """Returns the folder of Kuma's test data with this name, by the same rule as `ikada_testkit::shared`."""
    root = Path(os.environ.get("IKADA_SHARED_DIR") or ROOT.parent / "shared")
    return Path(os.environ.get(f"IKADA_{name.upper()}_DIR") or root / name)


def missing_packages() -> list[str]:
    """Returns the packages that the tests which need root lack."""
    packages = {package for program, package in ROOT_PROGRAMS.items() if not shutil.which(program)}
    if not glob.glob("/usr/lib*/**/faketime/libfaketimeMT.so.1") and not glob.glob("/usr/lib*/faketime/libfaketimeMT.so.1"):
        packages.add("libfaketime")
    return sorted(packages)


def root_obstacle(will_install: bool = False) -> str | None:
    """Returns why the tests that create network namespaces cannot run, or None if they can."""
    if os.geteuid() != 0:
        return "they need root"
    if output("unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "true") is None:
        return "this machine does not allow network namespaces"
    # Chaos runs without libfaketime, and then reports that it does not move clocks.
    if not will_install and (packages := [package for package in missing_packages() if package != "libfaketime"]):
        return f"they need the packages {', '.join(packages)}"
    return None


def chaos_obstacle(will_install: bool = False) -> str | None:
    return root_obstacle(will_install) or (None if Path("/dev/loop-control").exists() else "this machine has no loop devices")


def deploy_obstacle(will_install: bool = False) -> str | None:
    """Returns why the systemd machines of tests/deploy cannot run, or None if they can."""
    if obstacle := chaos_obstacle(will_install):
        return obstacle
    if " cgroup2 " not in Path("/proc/mounts").read_text():
        return "this machine has no cgroup2 file system"
    if not shutil.which("apt-get"):
        return "they need a machine with apt-get"
    return f"they need the packages {', '.join(packages)}" if not will_install and (packages := lacking(DEPLOY_PROGRAMS)) else None


def browser_obstacle() -> str | None:
    """Returns why the browser tests cannot run, or None if they can. crates/gui/playwright.config.ts looks for the same programs."""
    if os.environ.get("IKADA_CHROMIUM") or any(map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))):
        return None
    return "they need chromium in PATH, or its path in IKADA_CHROMIUM"


def node_problems() -> list[str]:
    found = version(output("node", "--version") or "0")
    if (NODE_20 <= found < (21,) or found >= NODE) and shutil.which("npm"):
        return []
    versions = f"{NODE_20[0]}.{NODE_20[1]} or a later 20, or {NODE[0]}.{NODE[1]} or later"
    return [f"The GUI and the tests need npm and Node.js {versions}. Install them from https://nodejs.org."]


def problems(target: str) -> list[str]:
    found = node_problems() if target == "test" else []
    if sys.version_info[:2] < PYTHON:
        found.append(f"Python {PYTHON[0]}.{PYTHON[1]} or later is needed, and this is {sys.version.split()[0]}. Run make with PYTHON=python3.11.")
    if not importlib.util.find_spec("ensurepip") and not can_install():
        found.append("Python cannot create a virtual environment. Install the package python3-venv.")
    needed = re.findall(r'rust-version = "(.*)"', (ROOT / "Cargo.toml").read_text())[0]
    rust = output("rustc", "--version")
    if rust is None or version(rust) < version(needed):
        found.append(f"Rust {needed} or later is needed, and this machine has {(rust or 'none').strip()}. Install it from https://rustup.rs.")
    elif target == "test" and not (output("cargo", "fmt", "--version") and output("cargo", "clippy", "--version")):
        found.append("rustfmt or clippy is missing. Run `rustup component add rustfmt clippy`.")
    if not shutil.which("cc"):
        found.append("A C compiler is missing. Install gcc or clang.")
    if (platform.system(), platform.machine()) not in (("Linux", "x86_64"), ("Linux", "aarch64")):
        found.append("The demo and the tests run on Linux only. `cargo build` builds the programs alone.")
    if target == "test" and not shutil.which("curl") and not can_install():
        found.append("curl is missing, and the commands of the manual use it. Install it.")
    for folder in (ROOT, ROOT / (os.environ.get("CARGO_TARGET_DIR") or "target")):
        if folder.exists() and not os.access(folder, os.W_OK):
            found.append(f"This user cannot write to {folder}. Run `sudo chown -R $USER {folder}`.")
    if target == "conformance" and (missing := [str(shared(name)) for name in ("conformance", "live", "recorded") if not shared(name).is_dir()]):
        found.append(
            f"`make conformance` needs Kuma's test data and recordings, which are not in the repository. These folders are missing: {', '.join(missing)}. "
            "Set IKADA_SHARED_DIR to their parent folder, or run `make test`, which needs only the clone."
        )
    return found


def main(target: str) -> None:
    if target == "gui":
        sys.exit("\n".join(node_problems()) or None)
    if target in ("packages", "soak-packages"):
        packages = [] if root_obstacle(will_install=True) else missing_packages()
        packages += [] if deploy_obstacle(will_install=True) else lacking(DEPLOY_PROGRAMS)
        packages += lacking({"curl": "curl", "shellcheck": "shellcheck"} | (SOAK_PROGRAMS if target == "soak-packages" else {}))
        # Some distributions cannot install Chromium with apt-get, and that must not hold up the other packages.
        for group in (packages, ["chromium"] if browser_obstacle() else []):
            if can_install() and group and not install(group):
                print("apt-get failed. The tests that need these packages will be skipped or fail.", flush=True)
        return
    if found := problems(target):
        sys.exit("\n".join(found))
    if target == "test" and (why := chaos_obstacle(can_install())):
        print(f"Some tests will be skipped, because {why}.", flush=True)
    if not importlib.util.find_spec("ensurepip") and not install(["python3-venv"]):
        sys.exit("apt-get failed. Install the package python3-venv.")


if __name__ == "__main__":
    main(sys.argv[1])
