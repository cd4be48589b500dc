"""Says what the make targets may need from a machine, and how to tell whether it is there.
targets.py says which target needs what.
"""

import importlib.util
import os
import platform
import re
import shutil
import subprocess
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TARGET = ROOT / (os.environ.get("CARGO_TARGET_DIR") or "target")
RUST_VERSION = re.findall(r'rust-version = "(.*)"', (ROOT / "Cargo.toml").read_text())[0]


@dataclass(frozen=True)
class Need:
    is_met: Callable[[], object]
    # What is wrong if it is not met, and what to do about it.
    problem: str
    # The package of Debian that meets it.
    package: str = ""
    # Puts it into .venv, which needs no root, with the program `fetcher`.
    fetch: Callable[[], None] | None = None
    fetcher: str = ""

    def can_be_fetched(self) -> bool:
        return bool(self.fetch and shutil.which(self.fetcher))


def obstacle(needs: Iterable[Need]) -> str | None:
    """Fetches what is missing and can be fetched. Returns the problem of the first need that stays
    unmet.
    """
    for need in needs:
        if not need.is_met() and need.fetch and need.can_be_fetched():
            need.fetch()
        if not need.is_met():
            return need.problem
    return None


def output(*command: str) -> str | None:
    """Returns what a command prints, or None if it fails."""
    try:
        done = subprocess.run(command, check=False, capture_output=True, text=True)
    except OSError:
        return None
    return done.stdout if done.returncode == 0 else None


def succeeds(*command: str) -> bool:
    return output(*command) is not None


def version(*command: str) -> tuple[int, ...]:
    return tuple(int(part) for part in re.findall(r"\d+", output(*command) or "0")[:2])


def shared(name: str) -> Path:
    """Returns the folder of Kuma's test data with this name, by the same rule as
    `ikada_testkit::shared`.
    """
    root = Path(os.environ.get("IKADA_SHARED_DIR") or ROOT.parent / "shared")
    return Path(os.environ.get(f"IKADA_{name.upper()}_DIR") or root / name)


def program(name: str, package: str = "") -> Need:
    return Need(
        lambda: shutil.which(name),
        f"{name} is missing. Install the package {package or name}.",
        package or name,
    )


def shared_folder(name: str) -> Need:
    advice = (
        "Set IKADA_SHARED_DIR to its parent folder, or run `make test`, which needs only the clone."
    )
    return Need(
        shared(name).is_dir,
        (
            f"{shared(name)} is missing. It has test data of Kuma that is not in the repository. "
            f"{advice}"
        ),
    )


def writable(folder: Path) -> Need:
    problem = f"This user cannot write to {folder}. Run `sudo chown -R $USER {folder}`."
    return Need(lambda: not folder.exists() or os.access(folder, os.W_OK), problem)


def cross_compiler(machine: str) -> tuple[Need, ...]:
    """Returns what it takes to build and run programs for a machine such as aarch64."""
    if machine == platform.machine():
        return ()
    triple = f"{machine}-unknown-linux-gnu"
    debian = {"x86_64": "amd64", "aarch64": "arm64"}[machine]
    return (
        Need(
            lambda: Path(
                (output("rustc", "--print=sysroot") or "").strip(), "lib/rustlib", triple
            ).is_dir(),
            f"Rust cannot compile for {machine}. Run `rustup target add {triple}`.",
        ),
        program(f"{machine}-linux-gnu-gcc", f"gcc-{machine.replace('_', '-')}-linux-gnu"),
        Need(
            Path(f"/usr/{machine}-linux-gnu/include").is_dir,
            f"The C library for {machine} is missing. Install libc6-dev-{debian}-cross.",
        ),
        program(f"qemu-{machine}", "qemu-user"),
    )


def has_node() -> bool:
    return version("node", "--version") >= (26,) and shutil.which("npm") is not None


def has_chromium() -> bool:
    """crates/rest/gui/playwright.config.ts looks for the same programs."""
    return bool(os.environ.get("IKADA_CHROMIUM")) or any(
        map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))
    )


def allows_namespaces() -> bool:
    user = ["--user", "--map-root-user"] if os.geteuid() else []
    return succeeds("unshare", *user, "--net", "--mount", "--pid", "--fork", "--mount-proc", "true")


RUST = (
    Need(
        lambda: version("rustc", "--version") >= tuple(map(int, RUST_VERSION.split(".")[:2])),
        f"Rust {RUST_VERSION} or later is missing. Install it from https://rustup.rs.",
    ),
    Need(
        lambda: version("cc", "-dumpversion") >= (16,),
        "GCC 16 or later is missing. Install it, and put it into PATH as `cc`.",
    ),
    writable(ROOT),
    writable(TARGET),
)
RUST_LINTERS = Need(
    lambda: succeeds("cargo", "fmt", "--version") and succeeds("cargo", "clippy", "--version"),
    "rustfmt or clippy is missing. Run `rustup component add rustfmt clippy`.",
)
# It has Envoy, which PyPI offers for these systems.
VENV = (
    Need(
        lambda: importlib.util.find_spec("ensurepip"),
        "Python cannot create a virtual environment. Install python3-venv.",
        "python3-venv",
    ),
    Need(
        lambda: platform.system() == "Linux" and platform.machine() in ("x86_64", "aarch64"),
        "The demo and the tests run on Linux only. `cargo build` builds the programs alone.",
    ),
    writable(ROOT),
)
NODE = Need(
    has_node,
    "The GUI and the tests need npm and Node.js 26 or later. Install them from https://nodejs.org.",
)
GO = program("go", "golang-go")
FIPS_TOOLS = (program("cmake"), GO, program("perl"))
GIT = program("git")
SHELLCHECK = program("shellcheck")
CHROMIUM = Need(
    has_chromium, "Chromium is missing. Install it, or set IKADA_CHROMIUM to its path.", "chromium"
)
AS_ROOT = Need(lambda: os.geteuid() == 0, "This user is not root.")
# For a user other than root, the namespaces are inside of a user namespace.
NAMESPACES = (
    *(program(name, "util-linux") for name in ("unshare", "nsenter", "setpriv")),
    program("mount"),
    program("ip", "iproute2"),
    Need(allows_namespaces, "This machine does not let this user create network namespaces."),
)
FIREWALL = (AS_ROOT, *NAMESPACES, program("nft", "nftables"), program("iptables"))
DISKS = (
    AS_ROOT,
    program("mkfs.ext4", "e2fsprogs"),
    Need(Path("/dev/loop-control").exists, "This machine has no loop devices."),
)
FAKETIME = Need(
    lambda: any(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")),
    "libfaketime is missing. Install it.",
    "libfaketime",
)
OPENSSH = (
    program("ssh", "openssh-client"),
    # It is not installed unasked, because its package starts a server on port 22.
    Need(lambda: shutil.which("sshd"), "sshd is missing. Install the package openssh-server."),
)
# What each format of packages needs besides readelf.
PACKAGERS = {"deb": program("dpkg-deb", "dpkg"), "rpm": program("rpmbuild", "rpm")}
READELF = program("readelf", "binutils")
SYSTEMD_MACHINES = (
    *FIREWALL,
    *DISKS,
    Need(
        lambda: " cgroup2 " in Path("/proc/mounts").read_text(),
        "This machine has no cgroup2 file system.",
    ),
    program("apt-get", "apt"),
    program("systemd-nspawn", "systemd-container"),
    program("mmdebstrap"),
    program("dnsmasq", "dnsmasq-base"),
    program("ssh", "openssh-client"),
    program("skopeo"),
    program("umoci"),
    program("man", "man-db"),
    READELF,
    GIT,
    *PACKAGERS.values(),
)
