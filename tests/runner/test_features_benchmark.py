"""Tests that `make bench-features` leaves nothing out, and how it judges its rows."""

import math

import pytest
import yaml  # type: ignore[import-untyped]

from tests.benchmarks.company import Company
from tests.benchmarks.features import coverage
from tests.benchmarks.features.feature import Feature
from tests.benchmarks.features.files import yaml_documents
from tests.benchmarks.features.measurement import Costs, without_progress
from tests.benchmarks.features.report import FeatureResult, kuma_cell, worst_first
from tests.benchmarks.features.schedule import by_start
from tests.benchmarks.features.table import FEATURES

WHY = Feature("why", "why a b", budget=0.2)
EXPORT = Feature("export", "export")


def test_every_command_and_gui_route_has_a_row_or_a_reason():
    # Add the row to tests/benchmarks/features/table.py, or the reason to coverage.py.
    assert coverage.without_a_row(FEATURES) == set(coverage.WITHOUT_A_ROW)


def test_a_command_or_route_is_missed_once_its_row_is_gone():
    gone = ("tune", "gui-proxy-loaded", "gui-schema", "gui-logout")
    rest = [feature for feature in FEATURES if feature.name not in gone]

    missed = coverage.without_a_row(rest) - set(coverage.WITHOUT_A_ROW)

    assert missed == {"tune", "…/_loaded", "/_schemas/${kind.path}", "DELETE /auth/session"}


def test_each_row_has_its_own_name():
    assert len({feature.name for feature in FEATURES}) == len(FEATURES)


def test_rows_share_their_nodes_until_one_needs_or_spoils_new_ones():
    first = Feature("why.first", "why a b", is_first=True)
    deletion = Feature("delete", "delete mesh default", spoils=True)

    groups = list(by_start([first, WHY, first, deletion, EXPORT, deletion]))

    assert groups == [[first, WHY], [first, deletion], [EXPORT, deletion]]


def test_the_seed_decides_the_company_and_its_files_hold_it():
    policies = list(Company(30, seed=1).policies())

    assert policies == list(Company(30, seed=1).policies())
    assert policies != list(Company(30, seed=2).policies())
    assert yaml_documents(yaml.safe_load_all(yaml_documents(policies))) == yaml_documents(policies)


def test_the_progress_line_is_no_part_of_what_a_client_has_said():
    erase = "\r\x1b[2K"
    progress = f"{erase}[1 s] Working {erase}[2 s] Working {erase}"

    said = without_progress(f"Warning: a\r\n{progress}Error: b\r\n")

    assert said == "Warning: a\r\nError: b\r\n"


@pytest.mark.parametrize(
    ("result", "gap"),
    [
        (FeatureResult(EXPORT, {300: Costs(server_cpu=1), 3000: Costs(client_cpu=26)}), 2),
        (FeatureResult(EXPORT, {300: Costs(client_mib=50), 3000: Costs(client_mib=1300)}), 2),
        (FeatureResult(EXPORT, {300: Costs(server_cpu=2)}, {300: Costs(server_cpu=5)}), 2),
        (FeatureResult(EXPORT, {300: Costs(leftover_cpu=0.4)}), 2),
        (FeatureResult(EXPORT, {300: Costs(silence=5)}), 2),
        (FeatureResult(WHY, {10_000: Costs(server_cpu=0.3, client_cpu=0.1)}), 2),
        (FeatureResult(WHY, {300: Costs(failure="timed out")}), math.inf),
    ],
)
def test_a_gap_is_the_cost_divided_by_its_target(result, gap):
    fast = FeatureResult(WHY, {10_000: Costs(server_cpu=0.1)})

    assert result.worst_gap() == pytest.approx(gap)
    assert worst_first([fast, result]) == [result, fast]


@pytest.mark.parametrize(
    ("kuma", "cell"),
    [
        (Costs(server_cpu=0.1), "0.02"),
        (Costs(server_cpu=0.001), ">0.1"),
        (Costs(server_cpu=1, failure="timed out", has_timed_out=True), "<0.002"),
        (Costs(server_cpu=1, failure="404"), "-"),
    ],
)
def test_a_share_of_kumas_time_says_if_it_is_only_a_bound(kuma, cell):
    result = FeatureResult(EXPORT, {300: Costs(server_cpu=0.002)}, {300: kuma})

    assert kuma_cell(result) == cell
