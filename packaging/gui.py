"""Checks that ikada-cp contains the GUI, and lists the npm packages from which that is bundled."""

import base64
import json
import mmap
from dataclasses import dataclass
from pathlib import Path

from release import ROOT, PackagingError, Release

FOLDER = ROOT / "crates/rest/gui"


@dataclass(frozen=True)
class Package:
    name: str
    version: str
    licence: str
    directory: Path
    # The SHA-512 of its archive in the registry.
    checksum: str
    # The names of the packages that it imports.
    needs: tuple[str, ...]


def require_embedded(release: Release) -> None:
    """The page is embedded as it is and names the scripts by their hashes, so it identifies the
    bundle.
    """
    page = FOLDER / "dist/site/index.html"
    program = release.programs / "ikada-cp"
    if not page.is_file():
        raise PackagingError(
            "The packages must contain the GUI, and it is not built. Run `make gui`, and build "
            "the programs again."
        )
    with (
        program.open("rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content,
    ):
        if content.find(page.read_bytes()) < 0:
            raise PackagingError(
                f"{program} does not contain the GUI of this clone. Run `make gui`, and build the "
                "programs again."
            )


def packages() -> list[Package]:
    """Returns all packages of the lock file except the tools. The bundler may have dropped some of
    them as unused.
    """
    locked = json.loads((FOLDER / "package-lock.json").read_text())["packages"]
    return [
        Package(
            name=path.rpartition("node_modules/")[2],
            version=entry["version"],
            licence=entry.get("license", ""),
            directory=FOLDER / path,
            checksum=base64.b64decode(entry["integrity"].removeprefix("sha512-")).hex(),
            needs=tuple(entry.get("dependencies", {})),
        )
        for path, entry in locked.items()
        if path
        and not (
            entry.get("dev")
            or entry.get("devOptional")
            or path.rpartition("node_modules/")[2].startswith("@types/")
        )
    ]
