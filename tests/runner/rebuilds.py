"""Checks that cargo compiles a crate only once, whichever of our commands asks for it.

Cargo names each build of a crate by a hash of all that influences it, and creates a folder of that
name before it compiles anything. So a command's builds can be listed without compiling: it runs in
an empty target directory, with a compiler that only answers questions.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from .workspace_hack import DEMO, PROGRAMS, ROOT

TESTS = ["build", "--workspace", "--lib", "--bins", "--tests"]
# What packaging/compile.sh selects for the packages, and what it adds for the benchmarks.
PACKAGED = [
    "build",
    "--profile=dist",
    "--target=host-tuple",
    *(f"--package={name}" for name in PROGRAMS if name != "ikada-demo"),
]
BENCHMARKS = [*PACKAGED, "--package=ikada-bench", "--package=ikada-loadgen"]
# The demo builds these with other features on purpose.
REDUCED_IN_DEMO = frozenset({*PROGRAMS, "ikada-profiler"})
# `cargo test -p` is tried with these, which are spread over the layers.
TESTED_ALONE = ("ikada-log", "ikada-envoy", "ikada-api")

NOT_COMPILING = "only listing the builds"
COMPILER = f"""#!/bin/sh
case "$*" in *--emit=*) echo "{NOT_COMPILING}" >&2; exit 1 ;; esac
exec "$@"
"""


def planned_builds(arguments: list[str], workspace: Path = ROOT) -> set[str]:
    """Returns `PACKAGE-HASH` for each build that this cargo command needs."""
    with tempfile.TemporaryDirectory(prefix="ikada-rebuilds-") as target:
        compiler = Path(target, "compiler")
        compiler.write_text(COMPILER)
        compiler.chmod(0o755)

        result = subprocess.run(
            ["cargo", *arguments, "--locked", f"--target-dir={target}"],
            cwd=workspace,
            env=os.environ | {"RUSTC_WRAPPER": str(compiler), "CARGO_BUILD_BUILD_DIR": target},
            capture_output=True,
            text=True,
            check=False,
        )
        builds = {
            f"{found.parents[1].name}-{found.parent.name}"
            for found in Path(target).glob("**/build/*/*/fingerprint")
        }

    if NOT_COMPILING not in result.stderr or not builds:
        sys.exit(f"The builds of `cargo {' '.join(arguments)}` cannot be listed:\n{result.stderr}")
    return builds


def packages_of(builds: set[str]) -> set[str]:
    return {build.rpartition("-")[0] for build in builds}


def main() -> None:
    tests = planned_builds(TESTS)
    demo = planned_builds(["build", *DEMO])
    rebuilt = {
        "`make test` after `make demo`": packages_of(demo - tests) - REDUCED_IN_DEMO,
        "A benchmark after `make packages`": packages_of(
            planned_builds(PACKAGED) - planned_builds(BENCHMARKS)
        ),
    }
    for name in TESTED_ALONE:
        alone = planned_builds(["test", f"--package={name}"])
        rebuilt[f"`cargo test -p {name}` after `make test`"] = packages_of(alone - tests)

    problems = [
        f"{command} compiles these again: {', '.join(sorted(packages))}"
        for command, packages in rebuilt.items()
        if packages
    ]
    if problems:
        sys.exit(
            "\n".join(problems)
            + "\nThe lowest of them has other features, or only one command uses it both in a "
            "program and in a macro or build script. `cargo tree --workspace -e features -i CRATE` "
            "shows why. Add the missing use to tests/demo/Cargo.toml, and run `make fmt`."
        )


if __name__ == "__main__":
    main()
