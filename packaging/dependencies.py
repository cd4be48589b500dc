"""Lists the crates and npm packages that are in the programs, for the SBOM and for the notices that
their licences require.

The list comes from `cargo tree`. A scanner of Cargo.lock would also list the tests' crates, and
would find no licences there.
"""

import json
import re
import tomllib
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path

import gui
from release import CHAOS, PROGRAMS, ROOT, Release, output

NOTICE = re.compile(r"(?i)(licen[cs]e|copying|notice|copyright).*")
# How many directories deep a crate keeps the licences of the C code that it bundles.
NOTICE_PATTERNS = ("*", "*/*")
# The crate of each program.
PROGRAM_CRATES = {name: name for name in PROGRAMS} | {CHAOS: "ikada-jepsen"}


@dataclass
class Crate:
    name: str
    version: str
    licence: str
    directory: Path
    # The SHA-256 of its archive on crates.io. The crates of this repository have none.
    checksum: str | None
    needs: set[str] = field(default_factory=set)
    # It is an npm package of the GUI, and its checksum is a SHA-512.
    is_npm: bool = False

    @property
    def reference(self) -> str:
        return f"{'npm:' if self.is_npm else ''}{self.name}@{self.version}"


def add_gui(crates: dict[str, Crate]) -> None:
    """Adds the npm packages as dependencies of the crate that embeds them."""
    bundled = [
        (
            Crate(one.name, one.version, one.licence, one.directory, one.checksum, is_npm=True),
            one.needs,
        )
        for one in gui.packages()
    ]
    embedding = next(crate for crate in crates.values() if crate.name == "ikada-gui")
    for package, needs in bundled:
        package.needs = {other.reference for other, _ in bundled if other.name in needs}
        crates[package.reference] = package
        embedding.needs.add(package.reference)


def read(release: Release) -> dict[str, Crate]:
    triple = release.architecture.triple
    features = ["--features=ikada-cp/fips"] if release.is_fips else []
    metadata = json.loads(
        output(
            "cargo",
            "metadata",
            "--locked",
            "--format-version=1",
            f"--filter-platform={triple}",
            *features,
        )
    )
    known = {(package["name"], package["version"]): package for package in metadata["packages"]}
    locked = tomllib.loads((ROOT / "Cargo.lock").read_text())["package"]
    checksums = {
        (package["name"], package["version"]): package.get("checksum") for package in locked
    }
    # Unlike `cargo metadata`, `cargo tree` resolves features as the build of these programs does.
    selection = [f"--package={PROGRAM_CRATES[name]}" for name in release.names] + features
    # A FIPS build compiles the ordinary AWS-LC too, and does not link it.
    unlinked = "aws-lc-sys" if release.is_fips else ""
    tree = output(
        "cargo",
        "tree",
        "--locked",
        "--color=never",
        "--edges=normal,no-proc-macro",
        "--prefix=depth",
        f"--target={triple}",
        *selection,
    )
    crates: dict[str, Crate] = {}
    path: list[Crate] = []
    for depth, name, version in re.findall(r"^(\d+)(\S+) v(\S+)", tree, re.MULTILINE):
        if name == unlinked:
            continue
        package = known[name, version]
        licence = (package["license"] or "").replace(" / ", "/").replace("/", " OR ")
        crate = Crate(
            name, version, licence, Path(package["manifest_path"]).parent, checksums[name, version]
        )
        crate = crates.setdefault(crate.reference, crate)
        del path[int(depth) :]
        if path:
            path[-1].needs.add(crate.reference)
        path.append(crate)
    add_gui(crates)
    return dict(sorted(crates.items()))


def notices(crates: dict[str, Crate], program: str) -> str:
    """Returns the licence texts of the crates in one program. A text that several crates share
    appears once.
    """
    linked: set[str] = set()
    todo = [crate.reference for crate in crates.values() if crate.name == PROGRAM_CRATES[program]]
    while todo:
        linked.add(reference := todo.pop())
        todo += crates[reference].needs - linked
    users: dict[str, list[str]] = defaultdict(list)
    for crate in (crates[reference] for reference in sorted(linked)):
        if crate.checksum:
            files = [
                file
                for pattern in NOTICE_PATTERNS
                for file in sorted(crate.directory.glob(pattern))
                if NOTICE.fullmatch(file.name)
            ]
            texts = [
                file.read_text(errors="replace").strip()
                for file in files
                if file.is_file() and file.suffix not in (".rs", ".js", ".mjs", ".ts", ".map")
            ]
            for text in texts or [
                "These packages name their licences and include no text of them."
            ]:
                users[text].append(f"{crate.name} {crate.version} ({crate.licence})")
    sections = (
        "\n".join(["=" * 78, *dict.fromkeys(names), "", text, ""]) for text, names in users.items()
    )
    return f"{program} contains the following software of others.\n\n" + "\n".join(sections)
