"""Asks cargo which packages a change affects, builds their tests, and lists them."""

import json
import re
import subprocess
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from jobs import Job
from prerequisites import ROOT

# The reasons that `#[ignore = "…"]` may give. crates/testkit says what each means.
NEEDS_ROOT, NEEDS_SHARED, SOAK, CHILD = "needs root", "needs shared", "soak", "child process"
NEEDS_PROMETHEUS, NEEDS_KUMA_SD = "needs prometheus", "needs kuma_sd"
END_TO_END = "ikada-tests/e2e"


@cache
def metadata() -> Any:
    return json.loads(subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"], cwd=ROOT))


def programs(profile: str = "debug") -> Path:
    """Returns the folder of the built programs, wherever the target directory is."""
    return Path(metadata()["target_directory"]) / profile


def affected(files: list[str]) -> list[str]:
    """Returns the packages that contain these files, and all packages that depend on them. A file outside of packages affects all."""
    packages = {package["name"]: package for package in metadata()["packages"]}
    folders = {name: Path(package["manifest_path"]).parent for name, package in packages.items()}
    found: set[str] = set()
    for file in files:
        owners = [name for name, folder in folders.items() if (ROOT / file).is_relative_to(folder)]
        if not owners and file.startswith(("Cargo.", ".cargo/", "crates/", "proto/", "cluster-configs/")):
            return sorted(packages)
        found.update(owners)
    while more := {name for name, package in packages.items() if any(d["name"] in found for d in package["dependencies"])} - found:
        found |= more
    return sorted(found)


def cargo_variables(folder: Path) -> dict[str, str]:
    """Returns those variables of `cargo test` that tests read, for the package in this folder."""
    package = next(package for package in metadata()["packages"] if Path(package["manifest_path"]).parent == folder)
    return {"CARGO_MANIFEST_DIR": str(folder), "CARGO_PKG_NAME": package["name"], "CARGO_PKG_LICENSE_FILE": package["license_file"] or ""}


@dataclass
class Test:
    program: Path
    folder: Path
    # The package, and for an integration test its name.
    suite: str
    name: str
    # Why a plain `cargo test` ignores it.
    reason: str | None

    def job(self) -> Job:
        command = [str(self.program), "--exact", self.name, "--include-ignored", "--nocapture"]
        estimate = (10, 4) if self.suite == END_TO_END else (0.1, 0.1)
        return Job(f"{self.suite} {self.name}", command, self.folder, cargo_variables(self.folder), estimate, proof=" 1 passed;")


def ask(program: Path, *arguments: str) -> str:
    return subprocess.check_output([program, "--color=never", *arguments], text=True)


def tests_of(program: Path, folder: Path, suite: str) -> list[Test]:
    def listed(*arguments: str) -> list[str]:
        return re.findall(r"^(.*): test$", ask(program, "--list", *arguments), re.MULTILINE)

    reasons = {}
    if ignored := listed("--ignored"):
        # The harness prints the reasons only when it is asked to run the tests.
        reasons = dict(re.findall(r"^test (\S+).* \.\.\. ignored, (.*)$", ask(program, "--exact", *ignored), re.MULTILINE))
        known = (NEEDS_ROOT, NEEDS_SHARED, NEEDS_PROMETHEUS, NEEDS_KUMA_SD, SOAK, CHILD)
        if unknown := [name for name in ignored if reasons.get(name) not in known]:
            raise SystemExit(f"No make target would run {suite} {', '.join(unknown)}. The reason in #[ignore = …] must be one of {known}.")
    return [Test(program, folder, suite, name, reasons.get(name)) for name in listed() if reasons.get(name) != CHILD]


def build(selection: list[str]) -> list[Test]:
    """Builds the programs and tests of the packages that the cargo arguments select, and returns the tests."""
    # `cargo test` builds the programs of a package only if that package has integration tests.
    subprocess.run(["cargo", "build", "--locked", *selection], cwd=ROOT, check=True)
    command = ["cargo", "test", "--no-run", "--locked", "--message-format=json-render-diagnostics", *selection]
    names = {package["manifest_path"]: package["name"] for package in metadata()["packages"]}
    tests = []
    for message in map(json.loads, subprocess.check_output(command, cwd=ROOT).splitlines()):
        if message.get("executable") and message["profile"]["test"]:
            target, manifest = message["target"], message["manifest_path"]
            suite = names[manifest] + (f"/{target['name']}" if target["kind"] == ["test"] else "")
            tests += tests_of(Path(message["executable"]), Path(manifest).parent, suite)
    return tests
