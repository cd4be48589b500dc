"""Tests the listing of builds against the real cargo."""

import shutil
import subprocess
from pathlib import Path

import pytest

from .prerequisites import ROOT
from .rebuilds import packages_of, planned_builds

MANIFESTS = {
    "low": "[features]\nextra = []",
    "apart": "",
    "middle": '[dependencies]\nlow.path = "../low"\napart.path = "../apart"',
    "other": '[dependencies]\nlow = { path = "../low", features = ["extra"] }',
}


@pytest.fixture
def workspace(tmp_path: Path) -> Path:
    shutil.copy(ROOT / "rust-toolchain.toml", tmp_path)
    (tmp_path / "Cargo.toml").write_text(f'[workspace]\nresolver = "3"\nmembers = {[*MANIFESTS]}')
    for name, rest in MANIFESTS.items():
        (tmp_path / name / "src").mkdir(parents=True)
        (tmp_path / name / "src/lib.rs").touch()
        (tmp_path / name / "Cargo.toml").write_text(f'[package]\nname = "{name}"\n{rest}')
    subprocess.run(["cargo", "generate-lockfile", "--offline"], cwd=tmp_path, check=True)
    return tmp_path


def test_another_feature_rebuilds_its_crate_and_the_dependents(workspace: Path) -> None:
    alone = planned_builds(["build", "--package=middle"], workspace)
    together = planned_builds(["build", "--workspace"], workspace)

    assert packages_of(alone - together) == {"low", "middle"}
    assert packages_of(alone & together) == {"apart"}


def test_a_command_that_cargo_rejects_does_not_pass(workspace: Path) -> None:
    with pytest.raises(SystemExit, match="cannot be listed"):
        planned_builds(["build", "--package=missing"], workspace)
