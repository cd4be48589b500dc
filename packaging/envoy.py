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
PINNED_LINE = re.compile(r"([0-9a-f]{64}) [ *](envoy-(\d+\.\d+\.\d+)-linux-(x86_64|aarch_64))")
LEFT_OUT = (
    f"The package {ENVOY} and the image ikada-dp were not written, because there is no Envoy. The "
    "Helm chart needs that image.\nTo get both, add ENVOY=FILE. For `make release`, you can add "
    "the checksum of Envoy's release to packaging/envoy.sha256 instead "
    "(docs/contribute/release.md#choose-the-envoy)."
)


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


def pinned_file(architecture: Architecture) -> PinnedFile | None:
    """A malformed line is an error, so that a typing error cannot leave Envoy out of a release."""
    wanted_machine = architecture.machine.replace("aarch64", "aarch_64")
    files = []
    for line in CHECKSUMS.read_text().splitlines():
        if not line.strip() or line.startswith("#"):
            continue
        if not (found := PINNED_LINE.fullmatch(line)):
            raise PackagingError(
                f'{CHECKSUMS} has "{line}". Each line must be "CHECKSUM  '
                'envoy-VERSION-linux-MACHINE", with the machine x86_64 or aarch_64.'
            )
        checksum, name, version, machine = found.groups()
        if machine == wanted_machine:
            files.append(PinnedFile(name, version, checksum))

    if len(files) > 1:
        raise PackagingError(f"{CHECKSUMS} names several files for {architecture.debian}.")
    return files[0] if files else None


def require_pinned_file(architecture: Architecture) -> None:
    if not pinned_file(architecture):
        raise PackagingError(
            f"{CHECKSUMS} names no Envoy for {architecture.debian}. Copy its checksum from "
            "checksums.txt.asc of Envoy's release."
        )


def has_checksum(file: Path, checksum: str) -> bool:
    with file.open("rb") as content:
        return hashlib.file_digest(content, "sha256").hexdigest() == checksum


def download(architecture: Architecture, releases: str, destination: Path) -> None:
    """Afterwards the destination exists only if it has the pinned checksum."""
    pinned = pinned_file(architecture)
    if pinned and destination.exists() and has_checksum(destination, pinned.checksum):
        return

    destination.unlink(missing_ok=True)
    if not pinned:
        print(f"{CHECKSUMS} names no Envoy for {architecture.debian}, so none is packaged.")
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
