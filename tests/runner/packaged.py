"""Lets the tests use the programs of built packages."""

import hashlib
import os
import shutil
import sys
import tarfile
import tempfile
from pathlib import Path, PurePosixPath


def programs(packages: Path, target: Path) -> Path:
    """Returns a folder with the programs of the packages' tarball, and with the test programs of the debug build beside them."""
    tarballs = list(packages.glob("ikada-*-linux-*.tar.gz"))
    if len(tarballs) != 1:
        sys.exit(f"{packages} must contain one tarball of Ikada, and it has {len(tarballs)}. `make packages` writes it.")
    built = sorted(file for file in (target / "debug").iterdir() if file.is_file() and os.access(file, os.X_OK))
    # The name changes with the content, so that a run never replaces the programs of another one.
    state = [(file.name, file.stat().st_mtime_ns) for file in built]
    folder = target / "packaged" / hashlib.sha256(tarballs[0].read_bytes() + repr(state).encode()).hexdigest()[:12]
    if folder.is_dir():
        return folder
    folder.parent.mkdir(exist_ok=True)
    work = Path(tempfile.mkdtemp(dir=folder.parent))
    # Some tests start the programs as another user.
    work.chmod(0o755)
    with tarfile.open(tarballs[0]) as archive:
        for entry in archive:
            if (path := PurePosixPath(entry.name)).parent.name == "bin" and (content := archive.extractfile(entry)):
                (work / path.name).write_bytes(content.read())
                (work / path.name).chmod(0o755)
    # These are hard links, because a test program looks for ikada-cp beside its own real path.
    for file in built:
        if not (work / file.name).exists():
            (work / file.name).hardlink_to(file)
    try:
        work.rename(folder)
    except OSError:
        shutil.rmtree(work)
    return folder
