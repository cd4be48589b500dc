"""Compiles the programs of other platforms. That needs the network, which sandboxes lack."""

import os
from pathlib import Path

import pytest

from tests.system.harness import (
    ROOT,
    TARGET,
    Failure,
    run,
)

TRIPLE = "x86_64-pc-windows-gnu"
# The folder of the programs that each fixture returns.
BUILT = pytest.StashKey[dict[str, Path]]()


def build_fips() -> Path:
    run("make", "programs", "FIPS=1", cwd=ROOT, env={"CARGO_TARGET_DIR": str(TARGET / "fips")})
    return TARGET / "fips/debug"


def build_windows() -> Path:
    command = ["cargo", "build", "--locked", "-p", "ikadactl", "--target", TRIPLE]
    env = {"CARGO_TARGET_DIR": str(TARGET / "windows")}
    sysroot = run("rustc", "--print=sysroot", cwd=ROOT).strip()
    if not Path(sysroot, "lib/rustlib", TRIPLE).is_dir():
        # These unstable switches compile the standard library too. They are good for a test, and
        # not for a release.
        sources = (
            Path(os.environ.get("IKADA_RUST_SRC_DIR") or ROOT / ".venv/rust-src")
            / "lib/rustlib/src/rust/library"
        )
        command = [*command, "-Zbuild-std"]
        env = env | {"RUSTC_BOOTSTRAP": "1", "__CARGO_TESTS_ONLY_SRC_ROOT": str(sources)}
    run(*command, cwd=ROOT, env=env)
    return TARGET / "windows" / TRIPLE / "debug"


BUILDS = {"fips_programs": build_fips, "windows_programs": build_windows}


def pytest_collection_finish(session: pytest.Session) -> None:
    if session.testsfailed or session.config.option.collectonly:
        return
    used = {name for item in session.items for name in getattr(item, "fixturenames", ())}
    try:
        session.config.stash[BUILT] = {
            fixture: Path(os.environ.get("IKADA_PLATFORM_DIR") or build()).absolute()
            for fixture, build in BUILDS.items()
            if fixture in used
        }
    except Failure as failure:
        pytest.exit(str(failure), pytest.ExitCode.TESTS_FAILED)


@pytest.fixture(scope="module")
def fips_programs(pytestconfig: pytest.Config) -> Path:
    return pytestconfig.stash[BUILT]["fips_programs"]


@pytest.fixture(scope="module")
def windows_programs(pytestconfig: pytest.Config) -> Path:
    return pytestconfig.stash[BUILT]["windows_programs"]
