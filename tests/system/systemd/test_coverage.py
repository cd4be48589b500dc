"""No deployment file and no marked block of the manual is left without a scenario."""

import fnmatch
from pathlib import Path

import pytest

from .scenarios import SCENARIOS, must_run

pytestmark = pytest.mark.short


def test_a_scenario_claims_every_file_and_marked_section() -> None:
    assert must_run() == {name for one in SCENARIOS.values() for name in one.claimed()}


def test_every_row_has_its_file_and_every_claim_matches() -> None:
    names = must_run()
    for file, scenario in SCENARIOS.items():
        assert Path(__file__).with_name(file).exists()
        for pattern in scenario.claims:
            assert fnmatch.filter(names, pattern)
