"""Reads the image on which the user wants the container image built, such as Red Hat's UBI. Nothing
is downloaded.
"""

import hashlib
import io
import json
import re
import tarfile
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any

from release import PackagingError, Release, numbers

ADVICE = "Write it with `skopeo copy docker://IMAGE oci-archive:FILE`."
# Before glibc 2.34, libc.so.6 is a link to a file with the version in its name.
GLIBC = re.compile(r"libc(\.so\.6|-2\.\d+\.so)")


@dataclass(frozen=True)
class BaseImage:
    digest: str
    config: dict[str, Any]
    # The compressed layers, from the lowest.
    layers: list[bytes]


def read(release: Release, file: Path) -> BaseImage:
    try:
        with tarfile.open(file) as archive:
            return from_archive(
                release, {str(PurePosixPath(entry.name)): entry for entry in archive}, archive
            )
    except (tarfile.TarError, KeyError, TypeError, ValueError) as error:
        raise PackagingError(
            f"{file} is not an OCI archive ({type(error).__name__}: {str(error).splitlines()[0]}). "
            f"{ADVICE}"
        ) from None


def from_archive(
    release: Release, entries: dict[str, tarfile.TarInfo], archive: tarfile.TarFile
) -> BaseImage:
    def content(path: str) -> bytes:
        if not (reader := archive.extractfile(entries[path])):
            raise KeyError(path)
        return reader.read()

    def blob(descriptor: dict[str, Any]) -> bytes:
        found = content("blobs/" + descriptor["digest"].replace(":", "/"))
        if descriptor["digest"] != f"sha256:{hashlib.sha256(found).hexdigest()}":
            raise PackagingError(
                f"The blob {descriptor['digest']} of the base image is damaged. {ADVICE}"
            )
        return found

    wanted = release.architecture.debian
    document = json.loads(content("index.json"))
    descriptor = {}
    while "manifests" in document:
        fitting = [
            one
            for one in document["manifests"]
            if one.get("platform", {}).get("architecture", wanted) == wanted
        ]
        if len(fitting) != 1:
            raise PackagingError(
                f"The archive must hold one base image for {wanted}, and it holds {len(fitting)}. "
                f"{ADVICE}"
            )
        document = json.loads(blob(descriptor := fitting[0]))
    config = json.loads(blob(document["config"]))
    if (config["os"], config["architecture"]) != ("linux", wanted):
        raise PackagingError(
            f"The base image is for {config['os']}/{config['architecture']}, and the programs are "
            f"for linux/{wanted}."
        )
    if not all(layer["mediaType"].endswith("gzip") for layer in document["layers"]):
        raise PackagingError(
            "The layers of the base image must be compressed with gzip. Give skopeo "
            "`--dest-compress-format gzip`."
        )
    return BaseImage(descriptor["digest"], config, [blob(layer) for layer in document["layers"]])


def require_libraries(
    release: Release, base: BaseImage, programs: list[Path], tools: tuple[str, ...]
) -> None:
    """Fails unless the programs can start on the base, which supplies their shared libraries and
    the tools that they run.
    """
    names = set()
    versions = ["0"]
    for layer in base.layers:
        with tarfile.open(fileobj=io.BytesIO(layer), mode="r|gz") as archive:
            for entry in archive:
                names.add(name := PurePosixPath(entry.name).name)
                if (
                    GLIBC.fullmatch(name)
                    and entry.isfile()
                    and (reader := archive.extractfile(entry))
                ):
                    versions += [
                        version.decode()
                        for version in re.findall(rb"GLIBC_(\d+\.\d+)", reader.read())
                    ]
    if missing := [tool for tool in tools if tool not in names]:
        raise PackagingError(
            f"The base image lacks {' and '.join(missing)}, which the proxy's image needs."
        )
    for program in programs:
        if numbers(needed := release.glibc_version(program)) > max(map(numbers, versions)):
            raise PackagingError(
                f"{program.name} needs glibc {needed}, which the base image lacks. Take a later "
                "base, or build on an older system."
            )
        if release.needs_library(program, "libgcc_s.so.1") and "libgcc_s.so.1" not in names:
            raise PackagingError(f"{program.name} needs libgcc_s.so.1, which the base image lacks.")
