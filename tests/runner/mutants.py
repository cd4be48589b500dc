"""Shows that a simulation finds bugs: breaks the code in one way at a time, and runs seeds until
one fails.

Each mutant is a text in a source file and what takes its place. The copy that is broken and built
is target/mutants/src, and the repository itself is left alone. Exit status: 0 every mutant was
caught, 1 one was not, 2 one does not apply any more or does not build."""

import argparse
import os
import pathlib
import re
import shutil
import subprocess
import sys
from dataclasses import dataclass

ROOT = pathlib.Path(__file__).resolve().parents[2]
COPY = ROOT / "target/mutants/src"


@dataclass(frozen=True)
class MutatedSimulation:
    """Its test prints `seed N: reason` after a failure, and `runs in` at its end."""

    package: str
    # The name of the test in the package's program `sim`.
    test: str
    # Hundreds of runs repay the optimization of these crates.
    optimized: tuple[str, ...]
    # `{seeds}` stands for their number.
    variables: dict[str, str]
    # By name: what is broken, the file, the text, and its replacement.
    mutants: dict[str, tuple[str, str, str, str]]
    default_seeds: int


def tracked() -> list[str]:
    listed = subprocess.run(
        ["git", "ls-files", "-co", "--exclude-standard"],
        cwd=ROOT,
        check=True,
        capture_output=True,
        text=True,
    )
    return [name for name in listed.stdout.splitlines() if (ROOT / name).is_file()]


def copy_sources() -> None:
    """Copies what differs, so that only what a mutant touches is built again. The copy has a
    version of its own: cargo shares what is built of dependencies, and must never take a broken
    crate for the real one."""
    names = set(tracked())
    for name in names - {"Cargo.lock"}:
        target = COPY / name
        content = (ROOT / name).read_bytes()
        if name == "Cargo.toml":
            content, count = re.subn(
                rb'(?m)^version = "([^"]+)"$', rb'version = "\1-mutant"', content, count=1
            )
            if count != 1:
                sys.exit("Cargo.toml has no version of the workspace")
        if not target.exists() or target.read_bytes() != content:
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_bytes(content)
    if not (COPY / "Cargo.lock").exists():
        shutil.copyfile(ROOT / "Cargo.lock", COPY / "Cargo.lock")
    for path in COPY.rglob("*"):
        if path.is_file() and str(path.relative_to(COPY)) not in names:
            path.unlink()


def run(simulation: MutatedSimulation, name: str, seeds: int) -> int:
    what, file, text, replacement = simulation.mutants[name]
    copy_sources()
    path = COPY / file
    code = path.read_text()
    if code.count(text) != 1:
        print(f"{name}: {file} has {code.count(text)} times: {text}")
        return 2
    path.write_text(code.replace(text, replacement))

    variables = {key: value.format(seeds=seeds) for key, value in simulation.variables.items()}
    env = os.environ | variables | {"CARGO_TARGET_DIR": str(ROOT / "target")}
    cargo = ["cargo"]
    for crate in simulation.optimized:
        cargo += ["--config", f"profile.dev.package.{crate}.opt-level=1"]
    cargo += ["test", "--quiet", "--offline", "-p", simulation.package, "--test", "sim"]
    cargo += ["--", "--exact", simulation.test, "--nocapture"]
    done = subprocess.run(cargo, check=False, cwd=COPY, env=env, capture_output=True, text=True)

    caught = re.search(r"^seed (\d+): (.*)$", f"{done.stdout}\n{done.stderr}", re.MULTILINE)
    if caught:
        print(f"{name}: {what}\n  caught by seed {caught[1]}: {caught[2]}")
        return 0
    if "runs in" in done.stdout:
        print(f"{name}: {what}\n  NOT caught by {seeds} seeds")
        return 1
    print(f"{name}: it does not build\n{done.stderr[-3000:]}")
    return 2


def main(simulation: MutatedSimulation) -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n\n")[0])
    parser.add_argument("--seeds", type=int, default=simulation.default_seeds)
    parser.add_argument("mutant", nargs="*", choices=[[], *simulation.mutants])
    args = parser.parse_args()

    worst = 0
    for name in args.mutant or simulation.mutants:
        worst = max(worst, run(simulation, name, args.seeds))
        sys.stdout.flush()
    return worst
