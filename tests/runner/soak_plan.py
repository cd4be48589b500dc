"""Lists the tests of `make soak`, and how each of them takes its seeds."""

import os
import sys
from dataclasses import replace
from pathlib import Path

from . import rust, suites
from .jobs import Job
from .prerequisites import ROOT, Need, shared_folder
from .soak import MAX_BATCH_SECONDS, SoakTest

BATCH_TIMEOUT_SECONDS = 4 * MAX_BATCH_SECONDS
FULL_TIMEOUT_SECONDS = 6 * 3600
COUNT = {"IKADA_SEEDS": "{count}"}
ORACLE = {"IKADA_ORACLE_SEEDS": "{seed}..{end}"}
SYNC = {"IKADA_SYNC_SEEDS": "{seed}..{end}"}
# The smallest batch and the variables of each Rust test with a share of its own, by the name of its
# function. Many of them check that their cases are varied, which a smaller batch could miss by
# chance. Other seeded tests are found in the sources.
RUST_TESTS: dict[str, tuple[int, dict[str, str]]] = {
    "predictions_hold_for_thousands_of_meshes": (20, ORACLE),
    "predictions_hold_with_transparent_proxies": (20, ORACLE),
    "protections_hold_in_thousands_of_meshes_or_are_reported": (20, ORACLE),
    "answers_of_a_global_hold_for_thousands_of_meshes": (40, ORACLE),
    "steps_keep_the_traffic_of_hundreds_of_meshes": (20, ORACLE),
    "no_call_is_cut_off_in_thousands_of_meshes": (60, COUNT),
    # The seed selects one of four namings.
    "a_tenant_harms_no_other_in_thousands_of_writes": (4, COUNT),
    "an_acknowledged_denial_holds_in_thousands_of_runs": (200, COUNT),
    "many_seeds_of_diffs": (4, COUNT),
    "many_seeds_of_the_catalogue": (6, COUNT),
    "many_seeds_with_automatic_services": (6, COUNT),
    "many_seeds_exercise_every_kind_of_policy": (6, COUNT),
    "every_side_goes_through_states_that_the_other_had_and_all_agree_in_the_end": (10, SYNC),
    "after_backups_and_stale_disks_no_zone_goes_back_without_a_decision": (30, SYNC),
    "backups_and_stale_disks_that_lose_no_policy_freeze_no_zone": (10, SYNC),
    # These have a fixed number of seeds.
    "a_narrow_role_changes_nothing_outside_of_it_in_many_writes": (4, {}),
    "a_node_survives_many_products_of_large_resources": (18, {}),
    "generated_calls_of_builtins_agree_or_fail": (1, {}),
    "generated_modules_get_the_answers_of_opa": (1, {}),
    "memory_levels_off_under_random_changes": (
        1,
        {"IKADA_EDITS": os.environ.get("IKADA_EDITS", "10000")},
    ),
}
# Takes a test program and the names of its tests. As in `make test`, each test has its own process,
# because some depend on global state.
SEED_LOOP = (
    "for seed in $(seq {seed} $(({end} - 1))); do for name; do "
    'echo "IKADA_SEED=$seed PROPTEST_RNG_SEED=$seed $name"; '
    'IKADA_SEED=$seed PROPTEST_RNG_SEED=$seed "$0" --exact "$name" --include-ignored --nocapture '
    "|| exit; done; done"
)
THREE_WAYS = "applications/test_three_ways.py"
# The suite, the job and the smallest batch of each seeded system test.
SYSTEM_TESTS = (
    ("chaos", suites.chaos(60, zones=False), 1),
    ("chaos", suites.chaos(60, zones=True), 1),
    ("chaos", suites.mesh_chaos("one zone", seconds=420), 1),
    ("chaos", suites.mesh_chaos("zones", "--zones", seconds=420), 1),
    ("chaos", suites.mesh_chaos("closed zones", "--closed-zones", seconds=420), 1),
    ("chaos", suites.maintenance("one seed", seconds=360), 1),
    (
        "applications",
        replace(suites.pytest(THREE_WAYS, "--seeds={count}", seconds=60), name=THREE_WAYS),
        20,
    ),
    (
        "applications",
        suites.pytest("applications/test_open_connections.py", "-m", "not short", seconds=60),
        1,
    ),
    ("openapi", suites.pytest("openapi", "-m", "short", seconds=60), 1),
)
# Its one lasting fault outlasts the nodes' real timeouts.
LONG_CHAOS = suites.mesh_chaos("real timeouts", "--speedup=1", seconds=1420)
RECORDED_REQUESTS = Job(
    "recorded requests",
    [sys.executable, "-m", "tests.conformance.recorded_requests"],
    ROOT,
    timeout=1800,
)


def make(target: str, *options: str) -> Job:
    """The target may download tools, so its job keeps the caller's proxy settings."""
    proxies = {name: value for name, value in os.environ.items() if name.lower().endswith("_proxy")}
    command = ["make", "--no-print-directory", target, *options]
    return Job(f"make {target}", command, ROOT, proxies, timeout=FULL_TIMEOUT_SECONDS)


def simulation(*options: str) -> Job:
    # The empty options override those that the outer make passes on.
    job = make("sim", "SEED=", "SHORT=", *options)
    return replace(job, env=job.env | {"IKADA_SIM_FROM": "{seed}"}, proof=" 1 passed;")


def seeded_groups(tests: list[rust.Test]) -> list[list[rust.Test]]:
    """Groups the seeded tests by program and by `ignore` reason, which decides what they need."""
    programs = {test.program for test in tests}
    seeded = {program: rust.seeded_functions(program) for program in programs}
    groups: dict[tuple[Path, str | None], list[rust.Test]] = {}
    for test in tests:
        if test.function() in seeded[test.program]:
            groups.setdefault((test.program, test.reason), []).append(test)
    return list(groups.values())


def group_job(group: list[rust.Test]) -> Job:
    first = group[0]
    name = f"{first.suite} seeded tests" + (f" ({first.reason})" if first.reason else "")
    command = ["sh", "-c", SEED_LOOP, str(first.program), *(test.name for test in group)]
    return replace(first.job(), name=name, command=command)


def budgeted(tests: list[rust.Test]) -> list[tuple[SoakTest, tuple[Need, ...]]]:
    """Returns the tests that share the budget, and their needs. Small first batches come first."""
    if unknown := sorted(RUST_TESTS.keys() - {test.function() for test in tests}):
        sys.exit(
            f"No test is named {', '.join(unknown)}. "
            "Update RUST_TESTS in tests/runner/soak_plan.py."
        )

    needs_of_reason = {
        suite.reason: suite.needs for suite in suites.SUITES.values() if suite.reason
    }
    needs_of_reason[rust.NEEDS_SHARED] = (shared_folder("recorded"),)
    rows = [(job, seeds, suites.SUITES[suite].needs) for suite, job, seeds in SYSTEM_TESTS]
    rows.insert(0, (simulation("SEEDS={count}"), 8, ()))
    others = []
    for test in sorted(tests, key=lambda test: (test.suite, test.name)):
        seeds, variables = RUST_TESTS.get(test.function(), (0, {}))
        if seeds or test.reason == rust.SOAK:
            job = test.job()
            needs = needs_of_reason.get(test.reason or "", ())
            rows.append((replace(job, env=job.env | variables), seeds, needs))
        else:
            others.append(test)
    for group in seeded_groups(others):
        rows.append((group_job(group), 1, needs_of_reason.get(group[0].reason or "", ())))
    rows.append((LONG_CHAOS, 0, suites.MESH_CHAOS))

    plan = [
        (SoakTest(replace(job, timeout=BATCH_TIMEOUT_SECONDS), seeds), needs)
        for job, seeds, needs in rows
    ]
    return sorted(plan, key=lambda row: not row[0].takes_count())
