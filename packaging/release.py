"""Describes what is packaged: the version, the date, the architecture and the programs."""

import mmap
import os
import platform
import re
import subprocess
import tomllib
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PROGRAMS = ("ikadactl", "ikada-cp", "ikada-dp")
# It breaks clusters, so it is in no image and not in the tarball, which are installed as a whole.
CHAOS = "ikada-chaos"
ENVOY = "ikada-envoy"
CHART = ROOT / "deploy/helm/ikada"
CHECKSUMS = "SHA256SUMS"
MAINTAINER = os.environ.get("MAINTAINER") or "Ikada maintainers <ikada@users.noreply.github.com>"


class PackagingError(Exception):
    """A problem that the user can fix."""


@dataclass(frozen=True)
class Architecture:
    # The name in Debian and in OCI images.
    debian: str
    # The name in RPM, in Rust's targets and in `uname -m`.
    machine: str
    # The number in the header of an ELF file.
    elf: int

    @property
    def triple(self) -> str:
        return f"{self.machine}-unknown-linux-gnu"

    @property
    def is_native(self) -> bool:
        return self.machine == platform.machine()


ARCHITECTURES = {
    "amd64": Architecture("amd64", "x86_64", 62),
    "arm64": Architecture("arm64", "aarch64", 183),
}


def output(*command: str | Path, env: dict[str, str] | None = None) -> str:
    return subprocess.run(
        command, cwd=ROOT, env=env, check=True, capture_output=True, text=True
    ).stdout


def numbers(version: str) -> list[int]:
    return [int(part) for part in version.split(".")]


def has_fips_module(program: Path) -> bool:
    """The symbols of the module start with the name and the version of its crate."""
    with (
        program.open("rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content,
    ):
        return re.search(rb"aws_lc_fips_[0-9_]+FIPS_mode", content) is not None


def commit_time() -> int:
    if given := os.environ.get("SOURCE_DATE_EPOCH"):
        return int(given)
    try:
        return int(output("git", "log", "-1", "--format=%ct"))
    except OSError, subprocess.CalledProcessError:
        raise PackagingError(
            "The packages take their date from the last commit, and git found none. Set "
            "SOURCE_DATE_EPOCH."
        ) from None


@dataclass(frozen=True)
class Release:
    version: str
    homepage: str
    # The time of every file, in seconds since 1970.
    time: int
    programs: Path
    architecture: Architecture
    # A temporary directory for the files that are written.
    work: Path
    compression: int
    # The programs contain the FIPS module of AWS-LC.
    is_fips: bool
    # An OCI archive on which the container image is built.
    base_image: Path | None
    # Without an Envoy, its package and the proxy's image are not written.
    envoy: Path | None

    @staticmethod
    def of(
        programs: Path,
        architecture: Architecture,
        work: Path,
        compression: int,
        is_fips: bool,
        base_image: Path | None,
        envoy: Path | None,
    ) -> Release:
        project = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]
        release = Release(
            project["version"],
            project["repository"],
            commit_time(),
            programs,
            architecture,
            work,
            compression,
            is_fips,
            base_image,
            envoy,
        )
        for file in [*(programs / name for name in release.names), *([envoy] if envoy else [])]:
            with file.open("rb") as program:
                header = program.read(20)
            if (
                header[:4] != b"\x7fELF"
                or int.from_bytes(header[18:], "little") != architecture.elf
            ):
                raise PackagingError(
                    f"{file} is not a Linux program for {architecture.debian}. Set ARCH to its "
                    "architecture."
                )
        if envoy and not envoy.stat().st_mode & 0o100:
            raise PackagingError(f"{envoy} is not executable. Run `chmod +x` on it.")
        for name in PROGRAMS:
            if ".symtab" not in output("readelf", "--section-headers", programs / name):
                raise PackagingError(
                    f"{programs / name} has no symbol table, which CPU profiles and backtraces "
                    "need."
                )
            if has_fips_module(programs / name) != is_fips:
                raise PackagingError(
                    f"{programs / name} is {'not ' * is_fips}a FIPS build. Compile and package "
                    "either both with FIPS=1 or both without."
                )
        if release.version not in (found := release.run("ikada-cp", "--version")).split():
            raise PackagingError(
                f"{programs} has {found.strip()}, and this clone is version {release.version}."
            )
        return release

    @property
    def names(self) -> tuple[str, ...]:
        """The programs that get a package. ikada-chaos is optional, and has no FIPS build."""
        has_chaos = (self.programs / CHAOS).is_file() and not self.is_fips
        return (*PROGRAMS, CHAOS) if has_chaos else PROGRAMS

    @property
    def package_version(self) -> str:
        """dpkg and rpm sort 1.0.0~dev before 1.0.0."""
        return self.version.replace("-", "~") + "+fips" * self.is_fips

    def with_epoch(self, version: str) -> str:
        """The epoch sorts every FIPS package after every ordinary one, so that no upgrade replaces
        it with one of those.
        """
        return "1:" * self.is_fips + version

    @property
    def tag(self) -> str:
        """The version in the names of archives and of the image."""
        return self.version + "-fips" * self.is_fips

    def environment(self) -> dict[str, str]:
        """Returns the environment of the tools that write packages."""
        return {
            "PATH": os.environ["PATH"],
            "HOME": str(self.work),
            "LC_ALL": "C.UTF-8",
            "TZ": "UTC",
            "SOURCE_DATE_EPOCH": str(self.time),
        }

    def run(self, program: str, *arguments: str) -> str:
        return self.run_for_bytes(program, *arguments).decode()

    def run_for_bytes(self, program: str, *arguments: str) -> bytes:
        """Runs a program without the caller's variables, because the help shows their values."""
        machine = self.architecture.machine
        emulator = (
            []
            if self.architecture.is_native
            else [f"qemu-{machine}", "-L", f"/usr/{machine}-linux-gnu"]
        )
        command = [*emulator, str(self.programs / program), *arguments]
        done = subprocess.run(
            command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, check=False, capture_output=True
        )
        if done.returncode != 0:
            raise PackagingError(f"{program} failed:\n{done.stderr.decode(errors='replace')}")
        return done.stdout

    def glibc_version(self, program: str | Path) -> str:
        """Returns the oldest glibc that can run a program."""
        needed = re.findall(
            r"GLIBC_(\d+\.\d+)",
            output("readelf", "--version-info", "--wide", self.programs / program),
        )
        return str(max(needed, key=numbers))

    def needs_library(self, program: str | Path, library: str) -> bool:
        return f"[{library}]" in output("readelf", "--dynamic", "--wide", self.programs / program)

    def require_old_glibc(self) -> None:
        promised = (ROOT / "packaging/glibc-version").read_text().strip()
        for name in self.names:
            if numbers(needed := self.glibc_version(name)) > numbers(promised):
                raise PackagingError(
                    f"{name} needs glibc {needed}, and the packages must run on {promised}. Build "
                    "it with packaging/compile.sh."
                )
