"""Says which files each package has. Every format takes them from here."""

import gzip
import os
import shutil
from dataclasses import dataclass
from pathlib import Path

import dependencies
import man
from release import CHAOS, ROOT, Release

# The content of files by their paths, which have no leading slash. A Path is copied, and stays
# executable if it is.
Files = dict[str, Path | bytes]

UNITS = "usr/lib/systemd/system"
# ikada-dp looks for it in ../lib/ikada-dp, so the tarball works in any directory.
ENVOY_LIBRARY = "usr/lib/ikada-dp/libikada_hold.so"
NEEDRESTART = ROOT / "packaging/needrestart.conf"


@dataclass(frozen=True)
class Package:
    name: str
    # It has no epoch.
    version: str
    summary: str
    description: str
    # The libraries that this file needs are the package's dependencies.
    program: Path
    files: Files

    @property
    def has_service(self) -> bool:
        return any(path.startswith(UNITS) for path in self.files)

    @property
    def config_files(self) -> Files:
        """The files below /etc, whose edits survive an upgrade. They are not among `files`."""
        if not self.has_service:
            return {}
        return {f"etc/needrestart/conf.d/{self.name}.conf": NEEDRESTART}

    def script(self, event: str) -> str:
        """Returns the shell commands for an event, which is `installed`, `removing` or `purged`.
        Those for every package come first.
        """
        files = (ROOT / "packaging/scripts" / f"{owner}.{event}.sh" for owner in ("all", self.name))
        lines = [
            line
            for file in files
            if file.exists()
            for line in file.read_text().splitlines(keepends=True)
            if not line.startswith("#!")
        ]
        return "".join(lines).replace("@PACKAGE@", self.name)


INTRODUCTION = (
    "Ikada is a service mesh for virtual machines. It is compatible with Kuma and\nneeds no "
    "database.\n\n"
)
TEXTS = {
    "ikadactl": (
        "command line of the Ikada service mesh",
        "This package has the client that manages resources, tokens and clusters.",
    ),
    "ikada-cp": (
        "control plane of the Ikada service mesh",
        "This package has the control plane. Its nodes replicate their state with Raft.",
    ),
    "ikada-dp": (
        "sidecar of the Ikada service mesh",
        "This package runs Envoy beside an application. ikada-envoy has an Envoy.",
    ),
    CHAOS: (
        "fault injector for the Ikada service mesh",
        "This package breaks a staging cluster on purpose, and checks how it reacts.",
    ),
}


def compressed(text: str) -> bytes:
    """Debian's policy asks for the highest level."""
    return gzip.compress(text.encode(), compresslevel=9, mtime=0)


def completions(release: Release, name: str) -> Files:
    paths = {
        "bash": f"usr/share/bash-completion/completions/{name}",
        "zsh": f"usr/share/zsh/site-functions/_{name}",
        "fish": f"usr/share/fish/vendor_completions.d/{name}.fish",
    }
    return {path: release.run(name, "completion", shell).encode() for shell, path in paths.items()}


def envoy_library(release: Release) -> Files:
    """It comes from the program, which uses the file only if that has the same bytes."""
    return {ENVOY_LIBRARY: release.run_for_bytes("ikada-dp", "print-library")}


def collect(release: Release, crates: dict[str, dependencies.Crate]) -> list[Package]:
    packages = []
    for name in release.names:
        summary, description = TEXTS[name]
        files: Files = {
            f"usr/bin/{name}": release.programs / name,
            f"usr/share/man/man1/{name}.1.gz": compressed(man.page(release, name, summary)),
            f"usr/share/doc/{name}/NOTICE": ROOT / "NOTICE",
            f"usr/share/doc/{name}/THIRD-PARTY-NOTICES.gz": compressed(
                dependencies.notices(crates, name)
            ),
        }
        if name != CHAOS:
            files |= completions(release, name)
        for folder, destination in (
            ("systemd", UNITS),
            ("sysusers.d", "usr/lib/sysusers.d"),
            ("tmpfiles.d", "usr/lib/tmpfiles.d"),
        ):
            for source in (ROOT / "deploy" / folder).glob(f"{name}*"):
                if source.is_file():
                    files[f"{destination}/{source.name}"] = source
                else:
                    # Drop-ins are optional, so the operator copies them.
                    files |= {
                        f"usr/share/doc/{name}/examples/{file.name}": file
                        for file in source.iterdir()
                    }
        if name == "ikada-dp":
            files |= envoy_library(release)
        if name == "ikada-cp":
            monitoring = [
                file for file in sorted((ROOT / "deploy/monitoring").rglob("*")) if file.is_file()
            ]
            files |= {
                f"usr/share/{name}/{file.relative_to(ROOT / 'deploy')}": file for file in monitoring
            }
        packages.append(
            Package(
                name=name,
                version=release.package_version,
                summary=summary,
                description=INTRODUCTION + description,
                program=release.programs / name,
                files=files,
            )
        )
    return packages


def mode(content: Path | bytes) -> int:
    return 0o755 if isinstance(content, Path) and content.stat().st_mode & 0o100 else 0o644


def stage(release: Release, files: Files, root: Path) -> None:
    """Writes the files below `root`, with the time of the release."""
    for path, content in files.items():
        (file := root / path).parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, Path):
            shutil.copyfile(content, file)
        else:
            file.write_bytes(content)
        file.chmod(mode(content))
    for written in (root, *root.rglob("*")):
        os.utime(written, (release.time, release.time))
