"""Describes the package of Envoy, and downloads Envoy's own release."""

import hashlib
import re
import tempfile
from dataclasses import dataclass
from pathlib import Path

from payload import INTRODUCTION, Files, Package
from release import ENVOY, ROOT, Architecture, PackagingError, Release, output

CHECKSUMS = ROOT / "packaging/envoy.sha256"
RELEASES = "https://github.com/envoyproxy/envoy/releases/download"
# Envoy's own packages have /usr/bin/envoy. ikada-dp looks here after PATH.
PROGRAM = f"usr/libexec/{ENVOY}/envoy"
DESCRIPTION = "This package has the Envoy that ikada-dp runs, unless another one is in PATH."


def package(release: Release, program: Path) -> Package:
    """Its version sorts by Envoy's first, so Envoy can be upgraded without Ikada."""
    found = re.search(
        r"version: (\w+)/(\d+\.\d+\.\d+[-\w]*)/", release.run(str(program), "--version")
    )
    if not found:
        raise PackagingError(f"{program} is not Envoy: its --version prints no version.")
    commit, version = found.groups()

    notice = (
        f"Envoy {version}, https://www.envoyproxy.io\n\n"
        "Copyright The Envoy Project Authors\n\n"
        "Envoy is licensed under the Apache License, Version 2.0. Its source, with the\n"
        "list of the libraries in the program and their licences, is at\n"
        f"https://github.com/envoyproxy/envoy/tree/{commit}\n"
    )
    files: Files = {PROGRAM: program, f"usr/share/doc/{ENVOY}/NOTICE": notice.encode()}
    return Package(
        name=ENVOY,
        version=f"{version.replace('-', '~')}+ikada{release.package_version}",
        summary="proxy for the sidecars of the Ikada service mesh",
        description=INTRODUCTION + DESCRIPTION,
        program=program,
        files=files,
    )


@dataclass(frozen=True)
class PinnedFile:
    """A file of one of Envoy's releases."""

    name: str
    version: str
    checksum: str


def pinned_file(architecture: Architecture) -> PinnedFile:
    machine = architecture.machine.replace("aarch64", "aarch_64")
    line = rf"^([0-9a-f]{{64}}) [ *](envoy-(\d+\.\d+\.\d+)-linux-{machine})$"
    found = re.findall(line, CHECKSUMS.read_text(), re.MULTILINE)
    if len(found) != 1:
        raise PackagingError(
            f'{CHECKSUMS} must have one line "CHECKSUM  envoy-VERSION-linux-{machine}". Copy the '
            "checksum from checksums.txt.asc of Envoy's release."
        )
    [(checksum, name, version)] = found
    return PinnedFile(name, version, checksum)


def has_checksum(file: Path, checksum: str) -> bool:
    with file.open("rb") as content:
        return hashlib.file_digest(content, "sha256").hexdigest() == checksum


def download(architecture: Architecture, releases: str, destination: Path) -> None:
    """The destination gets the file only after its checksum was verified."""
    pinned = pinned_file(architecture)
    if destination.exists() and has_checksum(destination, pinned.checksum):
        return

    url = f"{releases}/v{pinned.version}/{pinned.name}"
    print(f"Downloading {url}", flush=True)
    destination.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=destination.parent) as folder:
        file = Path(folder, pinned.name)
        output("curl", "--fail", "--location", "--retry", "3", "-sS", "--output", file, url)
        if not has_checksum(file, pinned.checksum):
            raise PackagingError(f"{url} does not have the checksum in {CHECKSUMS}.")
        file.chmod(0o755)
        file.replace(destination)
