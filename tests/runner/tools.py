"""Fetches programs into .venv that only some tests need. It needs no root, and installs no service.
A program in PATH is used as it is.

A tier fetches what it needs. Run as a program, this file fetches everything ahead of time.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from .prerequisites import ROOT, Need, obstacle, output, version

# The tests of monitoring look for `prometheus`, `promtool` and `prometheus-kuma` in this folder.
MONITORING = Path(os.environ.get("IKADA_PROMETHEUS_DIR") or ROOT / ".venv/prometheus")
DENY = ROOT / ".venv/cargo-deny"
VAULT_DIR = ROOT / ".venv/vault"
MOTO_DIR = ROOT / ".venv/moto"
OPA_DIR = ROOT / ".venv/opa"
OPA_MODULE = "github.com/open-policy-agent/opa@v1.22.4"
ETCD_DIR = ROOT / ".venv/etcd-server"
ETCD_PACKAGE = "go.etcd.io/etcd/server/v3"
ETCD_VERSION = "v3.7.5"
ACTIONLINT_DIR = ROOT / ".venv/actionlint"
MDBOOK_DIR = ROOT / ".venv/mdbook"
# The conda environment with Kubernetes, and the unpacked packages of its container runtime.
KUBERNETES_DIR = Path(os.environ.get("IKADA_KUBERNETES_DIR") or ROOT / ".venv/kubernetes")
CONTAINERS_DIR = Path(os.environ.get("IKADA_CONTAINERS_DIR") or ROOT / ".venv/containers")
CONTAINER_PACKAGES = {
    "containerd": "usr/bin/containerd",
    "runc": "usr/sbin/runc",
    "containernetworking-plugins": "usr/lib/cni/bridge",
    "busybox-static": "bin/busybox",
}
# Without the standard library for Windows, its suite builds it from the sources in this
# folder.
RUST_SOURCES = Path(os.environ.get("IKADA_RUST_SRC_DIR") or ROOT / ".venv/rust-src")
PROGRAMS = ("prometheus", "promtool")
WITH_KUMA_SD = "prometheus-kuma"


def unpack_debian(package: str, folder: Path) -> None:
    print(f"Unpacking Debian's package {package} into {folder}.", flush=True)
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="ikada-download-") as downloads:

        def download() -> bool:
            return (
                subprocess.run(
                    ["apt-get", "-qq", "download", package],
                    cwd=downloads,
                    check=False,
                    capture_output=True,
                ).returncode
                == 0
            )

        if not download() and os.geteuid() == 0:
            output("apt-get", "-qq", "update")
            download()
        for file in Path(downloads).glob("*.deb"):
            output("dpkg-deb", "--extract", str(file), str(folder))


def install_conda(packages: str, folder: Path) -> None:
    print(f"Installing conda-forge's {packages} into {folder}.", flush=True)
    command = [
        "micromamba",
        "create",
        "--quiet",
        "--yes",
        "--prefix",
        str(folder.absolute()),
        "--channel",
        "conda-forge",
    ]
    subprocess.run([*command, *packages.split()], check=False)


def conda_programs(names: str, packages: str, folder: Path) -> Need:
    problem = (
        f"One of {names} is missing in {folder}/bin. Set IKADA_KUBERNETES_DIR, or install "
        "micromamba."
    )
    return Need(
        lambda: all((folder / "bin" / name).exists() for name in names.split(", ")),
        problem,
        "",
        lambda: install_conda(packages, folder),
        "micromamba",
    )


def unpack_containers() -> None:
    for package in CONTAINER_PACKAGES:
        unpack_debian(package, CONTAINERS_DIR)


def cargo_deny() -> str | None:
    return shutil.which("cargo-deny") or shutil.which(DENY / "bin/cargo-deny")


def actionlint() -> str | None:
    return shutil.which("actionlint") or shutil.which(ACTIONLINT_DIR / "bin/actionlint")


def mdbook() -> str | None:
    return shutil.which("mdbook") or shutil.which(MDBOOK_DIR / "bin/mdbook")


def vault() -> str | None:
    return shutil.which(os.environ.get("IKADA_VAULT") or "vault") or shutil.which(
        VAULT_DIR / "bin/vault"
    )


def moto() -> str | None:
    """The machine's own is not used, because an older botocore knows other endpoints."""
    return shutil.which(os.environ.get("IKADA_MOTO") or MOTO_DIR / "bin/moto_server")


def install_moto() -> None:
    """It gets an environment of its own, since it has many dependencies."""
    print(f"Installing PyPI's moto into {MOTO_DIR}.", flush=True)
    subprocess.run([sys.executable, "-m", "venv", MOTO_DIR], check=False)
    subprocess.run(
        [MOTO_DIR / "bin/python", "-m", "pip", "install", "--quiet", "moto[server]==5.2.7"],
        check=False,
    )


def build_opa() -> None:
    """Builds `bin/opa`, and links `cases` to the test cases in Go's module cache."""
    print(f"Building {OPA_MODULE} into {OPA_DIR}.", flush=True)
    environment = {**os.environ, "GOBIN": str(OPA_DIR / "bin")}
    if subprocess.run(["go", "install", OPA_MODULE], env=environment, check=False).returncode:
        return
    cache = (output("go", "env", "GOMODCACHE") or "").strip()
    (OPA_DIR / "cases").unlink(missing_ok=True)
    (OPA_DIR / "cases").symlink_to(Path(cache, OPA_MODULE, "v1/test/cases/testdata"))


def has_recent_etcd() -> bool:
    """The one that we built comes first, because Debian and conda-forge have only 3.4."""
    return version(shutil.which(ETCD_DIR / "etcd") or "etcd", "--version") >= (3, 6)


def build_etcd() -> None:
    """`go install` rejects etcd's module for its `replace` directives, so another one needs it."""
    print(f"Building etcd {ETCD_VERSION} into {ETCD_DIR}.", flush=True)
    steps = (
        ("mod", "init", "etcd"),
        ("get", f"{ETCD_PACKAGE}@{ETCD_VERSION}"),
        ("build", "-o", str(ETCD_DIR / "etcd"), ETCD_PACKAGE),
    )
    with tempfile.TemporaryDirectory(prefix="ikada-etcd-") as module:
        for step in steps:
            if subprocess.run(["go", *step], cwd=module, check=False).returncode:
                return


def monitoring_program(name: str) -> Path | None:
    """Finds one of the three programs. Debian's Prometheus lacks Kuma's discovery, and
    conda-forge's has it.
    """
    real = "prometheus" if name == WITH_KUMA_SD else name
    candidates = (
        MONITORING / name,
        shutil.which(real),
        MONITORING / "debian/usr/bin" / real,
        MONITORING / "conda/bin" / real,
    )
    files = (Path(candidate) for candidate in candidates if candidate and Path(candidate).is_file())
    return next(
        (
            file
            for file in files
            if name == real or b"kuma.observability.v1.MonitoringAssignment" in file.read_bytes()
        ),
        None,
    )


def link_monitoring_programs() -> None:
    """Links the programs that were found to where the tests look for them."""
    for name in (*PROGRAMS, WITH_KUMA_SD):
        if (found := monitoring_program(name)) and found != MONITORING / name:
            MONITORING.mkdir(parents=True, exist_ok=True)
            (MONITORING / name).unlink(missing_ok=True)
            (MONITORING / name).symlink_to(found.absolute())


def unpack_prometheus() -> None:
    # Up to Debian 12, promtool is part of the package prometheus.
    for name in PROGRAMS:
        if not monitoring_program(name):
            unpack_debian(name, MONITORING / "debian")


CARGO_DENY = Need(
    cargo_deny,
    "cargo-deny is missing. Install it, or micromamba.",
    "",
    lambda: install_conda("cargo-deny", DENY),
    "micromamba",
)
ACTIONLINT = Need(
    actionlint,
    "actionlint is missing. Install it, or micromamba.",
    fetch=lambda: install_conda("actionlint=1.7", ACTIONLINT_DIR),
    fetcher="micromamba",
)
MDBOOK = Need(
    mdbook,
    "mdbook is missing. Run `cargo install mdbook`, or install micromamba.",
    fetch=lambda: install_conda("mdbook=0.5", MDBOOK_DIR),
    fetcher="micromamba",
)
VAULT = Need(
    vault,
    "vault is missing. Set IKADA_VAULT, or install micromamba.",
    "",
    lambda: install_conda("vault", VAULT_DIR),
    "micromamba",
)
MOTO = Need(
    moto,
    "moto_server is missing. Set IKADA_MOTO, or install python3-venv.",
    "",
    install_moto,
    sys.executable,
)
ETCD = Need(
    has_recent_etcd,
    "etcd 3.6 or later is missing. Put it into PATH, or install Go, which builds it.",
    fetch=build_etcd,
    fetcher="go",
)
KUBERNETES = conda_programs(
    "kube-apiserver, etcd, kubectl, helm, kubelet, coredns",
    "kubernetes-server=1.34 kubernetes-client=1.34 kubernetes-node=1.34 "
    "etcd kubernetes-helm coredns",
    KUBERNETES_DIR,
)
CONTAINERS = Need(
    lambda: all((CONTAINERS_DIR / file).exists() for file in CONTAINER_PACKAGES.values()),
    (
        f"Debian's {', '.join(CONTAINER_PACKAGES)} are missing. Unpack them into the folder that "
        "IKADA_CONTAINERS_DIR names."
    ),
    fetch=unpack_containers,
    fetcher="apt-get",
)
PROMETHEUS = Need(
    lambda: all(map(monitoring_program, PROGRAMS)),
    "prometheus or promtool is missing. Put both into PATH.",
    fetch=unpack_prometheus,
    fetcher="apt-get",
)
OPA = Need(
    lambda: (OPA_DIR / "bin/opa").is_file() and (OPA_DIR / "cases").is_dir(),
    "OPA is missing. Install Go, which builds it.",
    fetch=build_opa,
    fetcher="go",
)
KUMA_SD = Need(
    lambda: monitoring_program(WITH_KUMA_SD),
    "No prometheus with kuma_sd_configs was found. Put one into PATH, or install micromamba.",
    fetch=lambda: install_conda("prometheus", MONITORING / "conda"),
    fetcher="micromamba",
)
RUST_FOR_WINDOWS = Need(
    lambda: (
        RUST_SOURCES.is_dir()
        or Path(
            (output("rustc", "--print=sysroot") or "").strip(), "lib/rustlib/x86_64-pc-windows-gnu"
        ).is_dir()
    ),
    (
        "Rust cannot compile for Windows. Run `rustup target add x86_64-pc-windows-gnu`, or "
        "install micromamba."
    ),
    fetch=lambda: install_conda(
        f"rust-src={(output('rustc', '--version') or '').split()[1]}", RUST_SOURCES
    ),
    fetcher="micromamba",
)

if __name__ == "__main__":
    for need in (
        CARGO_DENY,
        ACTIONLINT,
        MDBOOK,
        PROMETHEUS,
        KUMA_SD,
        VAULT,
        KUBERNETES,
        CONTAINERS,
    ):
        obstacle([need])
