"""Asks cargo which packages a change affects, builds their tests, and lists them."""

import json
import os
import re
import subprocess
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from .jobs import Job
from .prerequisites import ROOT
from .suites import SUITES

# The reasons that `#[ignore = "…"]` may give. crates/testing/testkit says what each means.
NEEDS_SHARED = "needs shared"
SOAK = "soak"
CHILD = "child process"
TARGET_OF_REASON = {NEEDS_SHARED: "conformance", SOAK: "soak"} | {
    suite.reason: "test-system" for suite in SUITES.values() if suite.reason
}
END_TO_END = "ikada-tests/e2e"
# These suites have neither real time nor real sockets.
COMPUTE_ONLY = ("ikada-raft/sim", "ikada-xds-planner/planner")
SEED_USE = re.compile(r'\bproptest!|testkit::seed\b|(?<![\w.])seed\(\)|"IKADA_SEED"')
# These two rely on formatted code, where a block ends at the indentation of its first line.
FUNCTION = re.compile(r"(?ms)^( *)(?:pub\S* )?(?:async )?fn (\w+)(?=([^\n]*[;}]$|.*?^\1\}))")
PROPTEST_BLOCK = re.compile(r"(?ms)^( *)(?:proptest::)?proptest! \{(.*?)^\1\}")


@cache
def metadata() -> Any:
    return json.loads(
        subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"], cwd=ROOT)
    )


def target_directory() -> Path:
    return Path(metadata()["target_directory"])


def affected(files: list[str]) -> list[str]:
    """Returns the packages that contain these files, and all packages that depend on them. A file
    outside of packages affects all.
    """
    packages = {package["name"]: package for package in metadata()["packages"]}
    folders = {name: Path(package["manifest_path"]).parent for name, package in packages.items()}
    found: set[str] = set()
    for file in files:
        owners = [name for name, folder in folders.items() if (ROOT / file).is_relative_to(folder)]
        if not owners and file.startswith(
            ("Cargo.", ".cargo/", "crates/", "proto/", "cluster-configs/")
        ):
            return sorted(packages)
        found.update(owners)
    while (
        more := {
            name
            for name, package in packages.items()
            if any(d["name"] in found for d in package["dependencies"])
        }
        - found
    ):
        found |= more
    return sorted(found)


@cache
def cargo_variables(folder: Path) -> dict[str, str]:
    """Returns those variables of `cargo test` that tests read, for the package in this folder."""
    package = next(
        package
        for package in metadata()["packages"]
        if Path(package["manifest_path"]).parent == folder
    )
    return {
        "CARGO_MANIFEST_DIR": str(folder),
        "CARGO_PKG_NAME": package["name"],
        "CARGO_PKG_LICENSE_FILE": package["license_file"] or "",
    }


@dataclass
class Test:
    program: Path
    folder: Path
    # The package, and for an integration test its name.
    suite: str
    name: str
    # Why a plain `cargo test` ignores it.
    reason: str | None

    def function(self) -> str:
        return self.name.rpartition("::")[2]

    def job(self) -> Job:
        command = [str(self.program), "--exact", self.name, "--include-ignored", "--nocapture"]
        estimate = (10, 4) if self.suite == END_TO_END else (0.1, 0.1)
        name = f"{self.suite} {self.name}"
        variables = cargo_variables(self.folder)
        background = self.suite in COMPUTE_ONLY and self.reason in (None, SUITES["long"].reason)
        return Job(
            name,
            command,
            self.folder,
            variables,
            estimate,
            proof=" 1 passed;",
            background=background,
        )


def sources_of(program: Path) -> dict[Path, str]:
    """Returns the text of each Rust file that the compiler has read for this program."""
    names = re.findall(r"(?m)^(.*\.rs):$", program.with_suffix(".d").read_text())
    files = [ROOT / name.replace("\\ ", " ") for name in names]
    return {file: file.read_text() for file in files}


def seeded_functions(program: Path) -> set[str]:
    """Returns the names of the property tests, the functions that read the seed, and their callers.

    Calls are matched by name, so the result can include a function that takes no seed.
    """
    sources = sources_of(program)
    functions = cache(lambda file: FUNCTION.findall(sources[file]))
    properties = set()
    pending = set()
    for file, text in sources.items():
        if SEED_USE.search(text):
            pending |= {(file, name) for _, name, body in functions(file) if SEED_USE.search(body)}
            for _, block in PROPTEST_BLOCK.findall(text):
                properties.update(re.findall(r"\bfn (\w+)", block))

    found = set(pending)
    while pending:
        origin, callee = pending.pop()
        module = origin.parent if origin.stem in ("mod", "main", "lib") else origin.with_suffix("")
        call = re.compile(rf"\b{callee}\(")
        callers = {
            (file, name)
            for file, text in sources.items()
            if file == origin or file.is_relative_to(module) or f"{module.name}::" in text
            for _, name, body in functions(file)
            if callee in body and call.search(body)
        }
        pending |= callers - found
        found |= callers
    return properties | {name for _, name in found}


def ask(program: Path, *arguments: str) -> str:
    return subprocess.check_output([program, "--color=never", *arguments], text=True)


def tests_of(program: Path, folder: Path, suite: str) -> list[Test]:
    def listed(*arguments: str) -> list[str]:
        return re.findall(r"^(.*): test$", ask(program, "--list", *arguments), re.MULTILINE)

    reasons = {}
    if ignored := listed("--ignored"):
        # The harness prints the reasons only when it is asked to run the tests.
        reasons = dict(
            re.findall(
                r"^test (\S+).* \.\.\. ignored, (.*)$",
                ask(program, "--exact", *ignored),
                re.MULTILINE,
            )
        )
        known = (*TARGET_OF_REASON, CHILD)
        if unknown := [name for name in ignored if reasons.get(name) not in known]:
            raise SystemExit(
                f"No make target would run {suite} {', '.join(unknown)}. The reason in #[ignore = "
                f"…] must be one of {known}."
            )
    return [
        Test(program, folder, suite, name, reasons.get(name))
        for name in listed()
        if reasons.get(name) != CHILD
    ]


def cargo(command: str, packages: list[str], *arguments: str) -> tuple[list[Any], int]:
    """Compiles the libraries and tests of these packages, or of all. Returns the artifacts, and the
    number of warnings.
    """
    # Without the hack, a plain `cargo build -p` would choose other features.
    selection = (
        [f"--package={name}" for name in sorted({*packages, "ikada-workspace-hack"})]
        if packages
        else ["--workspace"]
    )
    line = [
        "cargo",
        command,
        "--locked",
        "--keep-going",
        "--message-format=json",
        *selection,
        "--lib",
        "--tests",
        *arguments,
    ]
    artifacts = []
    warnings = 0
    seen = set()
    with subprocess.Popen(line, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        for message in map(json.loads, process.stdout or ()):
            if message["reason"] == "compiler-artifact":
                artifacts.append(message)
            # Cargo repeats the messages about what it does not compile again. A library and its
            # unit tests share theirs.
            elif (
                message["reason"] == "compiler-message"
                and (text := message["message"]["rendered"]) not in seen
            ):
                seen.add(text)
                print(text, end="", flush=True)
                warnings += (
                    message["message"]["level"] == "warning"
                    and message["package_id"] in metadata()["workspace_members"]
                )
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, line)
    return artifacts, warnings


def lint(packages: list[str]) -> int:
    """Returns the number of clippy's warnings. Where clippy is the compiler, as in CI, they come
    from the build that the tests use.
    """
    is_compiler = Path(os.environ.get("RUSTC_WORKSPACE_WRAPPER", "")).name == "clippy-driver"
    return cargo("build" if is_compiler else "clippy", packages, "--bins")[1]


def build(packages: list[str]) -> list[Test]:
    """Builds the tests of these packages, or of all, and their programs except the benchmarks.
    Returns the tests.
    """
    chosen = [
        package for package in metadata()["packages"] if package["name"] in packages or not packages
    ]
    programs = [
        target["name"]
        for package in chosen
        for target in package["targets"]
        if target["kind"] == ["bin"]
    ]
    artifacts, _ = cargo(
        "build", packages, *(f"--bin={name}" for name in programs if name != "ikada-bench")
    )
    names = {package["manifest_path"]: package["name"] for package in metadata()["packages"]}
    tests = []
    for artifact in artifacts:
        if artifact["executable"] and artifact["profile"]["test"]:
            target = artifact["target"]
            manifest = artifact["manifest_path"]
            suite = names[manifest] + (f"/{target['name']}" if target["kind"] == ["test"] else "")
            tests += tests_of(Path(artifact["executable"]), Path(manifest).parent, suite)
    return tests
