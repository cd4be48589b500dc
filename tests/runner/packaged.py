"""Lets the tests use the programs of built packages."""

import hashlib
import os
import shutil
import sys
import tarfile
import tempfile
import time
import zlib
from pathlib import Path, PurePosixPath

NAMES = ("ikada-cp", "ikada-dp", "ikadactl")
# Folders that no run has asked for in this many seconds are deleted, because their hard links keep
# old debug builds on the disk.
KEPT = 86400


def tarball(packages: Path) -> Path:
    found = list(packages.glob("ikada-*-linux-*.tar.gz"))
    if len(found) != 1:
        sys.exit(
            f"{packages} must contain one tarball of Ikada, and it has {len(found)}. `make "
            "packages` writes it."
        )
    return found[0]


def contents(packages: Path) -> dict[str, bytes]:
    """Returns the programs of the packages' tarball by their names."""
    file = tarball(packages)
    try:
        with tarfile.open(file) as archive:
            entries = (entry for entry in archive if PurePosixPath(entry.name).parent.name == "bin")
            found = {
                PurePosixPath(entry.name).name: content.read()
                for entry in entries
                if (content := archive.extractfile(entry))
            }
    except (tarfile.TarError, EOFError, OSError, zlib.error) as error:
        sys.exit(f"{file} cannot be read: {error}. Copy it again, or run `make packages`.")
    if missing := [name for name in NAMES if name not in found]:
        sys.exit(f"{file} lacks {', '.join(missing)}.")
    return found


def differing(packages: Path, folder: Path) -> list[str]:
    """Returns the programs of the packages that this folder does not have with the same bytes."""
    return [
        name
        for name, content in contents(packages).items()
        if not (folder / name).is_file() or (folder / name).read_bytes() != content
    ]


def programs(packages: Path, target: Path) -> Path:
    """Returns a folder with the programs of the packages, and with the test programs of the debug
    build beside them.
    """
    built = sorted(
        file for file in (target / "debug").iterdir() if file.is_file() and os.access(file, os.X_OK)
    )
    # The name changes with the content, so that a run never replaces the programs of another one.
    state = [(file.name, file.stat().st_mtime_ns) for file in built]
    folder = (
        target
        / "packaged"
        / hashlib.sha256(tarball(packages).read_bytes() + repr(state).encode()).hexdigest()[:12]
    )
    if folder.is_dir():
        folder.touch()
        return folder
    folder.parent.mkdir(exist_ok=True)
    for old in folder.parent.iterdir():
        if old.stat().st_mtime < time.time() - KEPT:
            shutil.rmtree(old)
    unpacked = contents(packages)
    work = Path(tempfile.mkdtemp(dir=folder.parent))
    # Some tests start the programs as another user.
    work.chmod(0o755)
    for name, content in unpacked.items():
        (work / name).write_bytes(content)
        (work / name).chmod(0o755)
    # These are hard links, because a test program looks for ikada-cp beside its own real path.
    for file in built:
        if not (work / file.name).exists():
            (work / file.name).hardlink_to(file)
    try:
        work.rename(folder)
    except OSError:
        shutil.rmtree(work)
    return folder
