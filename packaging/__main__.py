"""Writes the packages of compiled programs: .deb, .rpm, a tarball, OCI images, the Helm chart, an
SBOM and checksums.

`make packages` compiles the programs and then runs this. The same programs and the same commit give
the same bytes."""

import argparse
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import archives
import deb
import dependencies
import envoy
import gui
import oci
import payload
import rpm
import sbom
from release import ARCHITECTURES, CHAOS, CHECKSUMS, PROGRAMS, PackagingError, Release

FORMATS: dict[str, Callable[[Release, list[payload.Package]], list[Path]]] = {
    "deb": deb.write,
    "rpm": rpm.write,
    "tar": archives.write_tarball,
    "oci": oci.write,
    "chart": archives.write_chart,
}


def publish(files: list[Path], out: Path) -> None:
    """Moves the files to `out` in place of those of the last run, and lists their checksums."""
    out.mkdir(parents=True, exist_ok=True)
    if (out / CHECKSUMS).exists():
        for line in (out / CHECKSUMS).read_text().splitlines():
            (out / Path(line.partition("  ")[2]).name).unlink(missing_ok=True)
    lines = []
    for file in sorted(files, key=lambda file: file.name):
        with file.open("rb") as content:
            lines.append(f"{hashlib.file_digest(content, 'sha256').hexdigest()}  {file.name}\n")
        print(f"{file.stat().st_size / 1e6:7.1f} MB  {out / file.name}")
        shutil.move(file, out / file.name)
    (out / CHECKSUMS).write_text("".join(lines))


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="packaging", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--programs",
        type=Path,
        required=True,
        metavar="DIR",
        help=f"the directory with {', '.join(PROGRAMS)}, and optionally {CHAOS}",
    )
    parser.add_argument(
        "--out", type=Path, required=True, metavar="DIR", help="where the packages go"
    )
    parser.add_argument(
        "--arch", choices=ARCHITECTURES, required=True, help="the architecture of the programs"
    )
    parser.add_argument(
        "--formats",
        nargs="+",
        choices=FORMATS,
        default=list(FORMATS),
        help="the formats to write [all]",
    )
    parser.add_argument(
        "--compression",
        type=int,
        choices=range(10),
        default=9,
        metavar="LEVEL",
        help="the level of gzip, from 0 to 9 [9]",
    )
    parser.add_argument(
        "--any-glibc",
        action="store_true",
        help="accept programs that need a later glibc than packaging/glibc-version",
    )
    parser.add_argument("--fips", action="store_true", help="the programs are FIPS builds")
    parser.add_argument(
        "--base-image",
        type=Path,
        metavar="FILE",
        help="an OCI archive on which the container image is built",
    )
    parser.add_argument(
        "--envoy",
        type=Path,
        metavar="FILE",
        help="also write the package ikada-envoy and an image of ikada-dp, with this Envoy",
    )
    options = parser.parse_args()
    os.umask(0o022)
    with tempfile.TemporaryDirectory(prefix="ikada-packages-") as work:
        release = Release.of(
            options.programs.resolve(),
            ARCHITECTURES[options.arch],
            Path(work),
            options.compression,
            options.fips,
            options.base_image,
            options.envoy and options.envoy.resolve(),
        )
        if not options.any_glibc:
            release.require_old_glibc()
        if CHAOS not in release.names and not release.is_fips:
            print(f"{options.programs} has no {CHAOS}, so its package is left out.")
        gui.require_embedded(release)
        crates = dependencies.read(release)
        packages = payload.collect(release, crates)
        if release.envoy:
            packages.append(envoy.package(release, release.envoy))
        files = [sbom.write(release, crates)]
        for name in options.formats:
            print(f"Writing {name}", flush=True)
            files += FORMATS[name](release, packages)
        publish(files, options.out)
        if not release.envoy:
            print(envoy.LEFT_OUT)


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as error:
        sys.exit(f"packaging: {error.cmd[0]} failed:\n{error.stdout or ''}{error.stderr or ''}")
    except (PackagingError, OSError) as error:
        sys.exit(f"packaging: {error}")
