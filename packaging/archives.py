"""Writes tar archives whose bytes depend only on the files in them: the tarball for machines
without dpkg or rpm, and the Helm chart.
"""

import gzip
import io
import shutil
import tarfile
from pathlib import Path, PurePosixPath

import payload
from payload import Files, Package
from release import CHART, PROGRAMS, ROOT, Release


def write_tar(
    release: Release,
    file: Path,
    files: Files,
    directories: dict[str, tuple[int, int, int]] | None = None,
) -> None:
    """Writes an archive. `directories` has the mode, the owner and the group of further
    directories. Everything else belongs to root.
    """
    given = directories or {}
    parents = {
        str(parent): (0o755, 0, 0)
        for path in [*files, *given]
        for parent in PurePosixPath(path).parents[:-1]
    } | given
    with tarfile.open(file, "w", format=tarfile.GNU_FORMAT) as archive:
        for path in sorted([*files, *parents]):
            entry = tarfile.TarInfo(path)
            entry.mtime = release.time
            if path in parents:
                entry.type = tarfile.DIRTYPE
                (entry.mode, entry.uid, entry.gid) = parents[path]
                archive.addfile(entry)
                continue
            content = files[path]
            entry.mode = payload.mode(content)
            entry.size = content.stat().st_size if isinstance(content, Path) else len(content)
            with content.open("rb") if isinstance(content, Path) else io.BytesIO(content) as reader:
                archive.addfile(entry, reader)


def compress(release: Release, file: Path) -> Path:
    """Replaces a file with its compressed form."""
    result = file.with_name(file.name + ".gz")
    with (
        file.open("rb") as reader,
        result.open("wb") as raw,
        gzip.GzipFile("", "wb", release.compression, raw, mtime=0) as writer,
    ):
        shutil.copyfileobj(reader, writer)
    file.unlink()
    return result


def write_chart(release: Release, _: list[Package]) -> list[Path]:
    """Writes what `helm package` would, but with the commit's time."""
    files: Files = {
        str(file.relative_to(CHART.parent)): file for file in CHART.rglob("*") if file.is_file()
    }
    write_tar(release, archive := release.work / "chart.tar", files)
    return [compress(release, archive).rename(release.work / f"ikada-{release.version}.tgz")]


def write_tarball(release: Release, packages: list[Package]) -> list[Path]:
    name = f"ikada-{release.tag}-linux-{release.architecture.debian}"
    files: Files = {
        f"{name}/{path.removeprefix('usr/')}": content
        for package in packages
        if package.name in PROGRAMS
        for path, content in package.files.items()
    }
    files[f"{name}/share/doc/ikadactl/LICENSE"] = ROOT / "LICENSE"
    # The tarball is unpacked into /usr, so the operator copies this file to /etc.
    files[f"{name}/share/doc/ikadactl/examples/needrestart.conf"] = payload.NEEDRESTART
    write_tar(release, file := release.work / f"{name}.tar", files)
    return [compress(release, file)]
