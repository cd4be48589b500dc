"""Tests the budget, the report and the saved state of `make soak` with small real processes."""

import math
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.system.harness import wait_until
from tests.system.harness.process import children

from . import __main__ as tiers
from . import rust, soak, soak_plan
from .jobs import Job
from .prerequisites import ROOT
from .report import Report
from .soak import BatchResult, SoakRun, SoakState, SoakTest


def shell(folder: Path, name: str, script: str, seeds: int = 0, timeout: float = 600) -> SoakTest:
    return SoakTest(Job(name, ["sh", "-c", script], folder, timeout=timeout), seeds)


def finish(folder: Path, *tests: SoakTest, budget: float = math.inf) -> SoakRun:
    with soak.open_run(list(tests), budget, folder, "commit", None) as run:
        run.run()
    return run


def test_fast_and_slow_tests_get_equal_shares_of_the_budget(tmp_path):
    seconds_per_seed = {"fast": 0.01, "slow": 9.0, "fixed": 30.0}
    tests = [shell(tmp_path, name, "{count}", 2) for name in ("fast", "slow")]
    tests.append(shell(tmp_path, "fixed", "", 2))
    run = SoakRun(tests, 7200, tmp_path, SoakState("commit", 0))

    while batch := run.next_batch():
        test, count = batch
        result = BatchResult(0, count, 1 + count * seconds_per_seed[test.job.name], 0, None, [])
        run.state.batches.setdefault(test.job.name, []).append(result)

    assert 0 <= run.seconds_left() < 10
    assert list(map(run.seconds_of, tests)) == pytest.approx([2400] * 3, rel=0.1)


def test_seeds_advance_until_a_failure_that_the_printed_command_repeats(tmp_path):
    script = "echo $IKADA_SEED >> seeds; test $(wc -l < seeds) -lt 3"
    run = finish(tmp_path, shell(tmp_path, "third fails", script, 5))

    command = list(run.summary())[-1].partition("repeat: ")[2]
    assert subprocess.run(command, shell=True, check=False).returncode == 1
    seeds = (tmp_path / "seeds").read_text().split()
    assert [int(seed) - run.state.first_seed for seed in seeds] == [0, 5, 10, 10]


def test_a_test_that_hangs_fails_and_the_run_goes_on(tmp_path):
    hangs = shell(tmp_path, "hangs", "sleep 600", timeout=0.1)
    run = finish(tmp_path, hangs, shell(tmp_path, "next", "true"))
    assert re.findall(r"(?m)^\w+", "\n".join(run.summary())) == ["FAILED", "ok"]


def test_tests_that_do_not_fit_into_the_budget_fail_the_run(tmp_path, capsys):
    tests = [shell(tmp_path, "long", "sleep 0.3"), shell(tmp_path, "late", "true")]
    report = Report("soak")

    tiers.report_soak(finish(tmp_path, *tests, budget=0.1), report)

    assert capsys.readouterr().out.count("NOT RUN") == 1
    assert list(report.summary())[-1] == "1 passed, 1 failed, 1 skipped"


def test_a_batch_that_fails_after_the_end_of_the_budget_fails_its_test(tmp_path):
    test = shell(tmp_path, "fails late", "sleep 0.3; exit 7", 1)
    passed = BatchResult(0, 1, 0.01, 0, None, [])
    run = SoakRun([test], 0.1, tmp_path, SoakState("commit", 0, batches={"fails late": [passed]}))

    run.run()

    assert run.failure(test) == "exit code 7"


def test_a_run_after_one_that_has_ended_has_a_new_seed(tmp_path):
    assert len({finish(tmp_path).state.first_seed for _ in range(3)}) > 1


def run_until_killed(folder: Path) -> SoakRun:
    script = "echo $IKADA_SEED >> seeds; test -e pid || { echo $$ > new; mv new pid; sleep 600; }"
    return finish(
        folder, shell(folder, "fails", "echo ran >> runs; false"), shell(folder, "waits", script)
    )


def test_a_killed_run_leaves_no_process_and_continues_with_its_results(tmp_path):
    code = f"from tests.runner.test_soak import *; run_until_killed(Path({str(tmp_path)!r}))"
    with subprocess.Popen([sys.executable, "-c", code], cwd=ROOT) as runner:
        try:
            wait_until((tmp_path / "pid").exists, "the second test runs", timeout=120)
            wait_until(lambda: len(children(runner.pid)) == 2, "its watchdog runs", timeout=120)
            with pytest.raises(SystemExit, match="Another"):
                finish(tmp_path)
        finally:
            runner.kill()
    program = Path(f"/proc/{int((tmp_path / 'pid').read_text())}/exe")
    wait_until(lambda: not program.exists(), "the test is killed", timeout=120)

    run = run_until_killed(tmp_path)

    assert list(map(run.failure, run.tests)) == ["exit code 1", None]
    assert (tmp_path / "runs").read_text() == "ran\n"
    assert (tmp_path / "seeds").read_text().split() == [str(run.state.first_seed)] * 2


def test_a_foreign_or_damaged_state_does_not_count(tmp_path):
    file = tmp_path / "state"
    SoakState("commit", 1234).save(file)
    saved = file.read_bytes()

    assert soak.load_state(file, "commit") == SoakState("commit", 1234)
    assert "other sources" in str(soak.load_state(file, "another commit"))
    for content in (b"", b"\xff\n{}", saved[:-1], saved.replace(b"1234", b"1235")):
        file.write_bytes(content)
        assert soak.load_state(file, "commit") == "The saved run is damaged."


def test_a_commit_or_an_edit_changes_the_fingerprint(tmp_path):
    commit = "git -c user.name=a -c user.email=a@b commit --no-gpg-sign --allow-empty -qm a"
    steps = (f"git init -q; {commit}", commit, "echo 1 >a", "echo 2 >a", "git add a", "echo 3 >a")
    seen = set()
    for step in steps:
        subprocess.run(step, shell=True, cwd=tmp_path, check=True)
        seen.add(soak.source_fingerprint(tmp_path))

    assert len(seen) == len(steps)
    assert soak.source_fingerprint(tmp_path) in seen


@pytest.mark.parametrize("text", ["", "2", "0h", "-1h", "infh", "2 hours"])
def test_a_budget_needs_a_positive_number_and_a_unit(text):
    with pytest.raises(ValueError):
        soak.duration(text)


def test_every_row_of_the_plan_names_a_rust_test():
    patterns = [f"-efn {name}(" for name in soak_plan.RUST_TESTS]
    command = ["grep", "-rhoF", "--include=*.rs", *patterns, "crates", "tests"]
    found = subprocess.check_output(command, cwd=ROOT, text=True)
    assert sorted(re.findall(r"fn (\w+)", found)) == sorted(soak_plan.RUST_TESTS)


def test_a_row_that_matches_no_built_test_stops_the_run():
    with pytest.raises(SystemExit, match=r"No test is named .*many_seeds_of_the_catalogue"):
        soak_plan.budgeted([])


def test_the_smallest_batch_of_the_tenants_has_all_four_namings():
    assert soak_plan.RUST_TESTS["a_tenant_harms_no_other_in_thousands_of_writes"][0] == 4


SOURCES = {
    "main.rs": """
fn first() -> u64 {
    ikada_testkit::seed()
}
mod tests {
    proptest! {
        fn property(a in 0..1) {}
    }
    fn plain() {}
    fn closure() {
        proptest!(|(a in 0..1)| {});
    }
}
""",
    "child.rs": """
async fn indirect() {
    super::first();
}
fn variable() {
    number("IKADA_SEED");
}
""",
}


@pytest.fixture
def program(tmp_path, monkeypatch):
    """Stands in for a test program. It records its calls, and `closure` fails with the seed 8."""
    monkeypatch.setattr(rust, "cargo_variables", lambda _: {})
    monkeypatch.setattr(soak_plan, "RUST_TESTS", {})
    for name, text in SOURCES.items():
        (tmp_path / name).write_text(text)
    (tmp_path / "program.d").write_text("".join(f"{tmp_path / name}:\n" for name in SOURCES))
    file = tmp_path / "program"
    file.write_text(
        "#!/bin/sh\necho $2 $IKADA_SEED $PROPTEST_RNG_SEED >> calls\n"
        "test $2$IKADA_SEED != closure8 && echo 'ok. 1 passed;'\n"
    )
    file.chmod(0o755)
    return file


def plan_of(program: Path, **reasons: str | None) -> list[SoakTest]:
    tests = [rust.Test(program, program.parent, "crate", *item) for item in reasons.items()]
    return [test for test, _ in soak_plan.budgeted(tests) if test.job.name.startswith("crate")]


def test_seeded_tests_are_found_in_the_sources(program):
    expected = {"first", "property", "closure", "indirect", "variable"}
    assert rust.seeded_functions(program) == expected


def test_long_seeded_tests_have_their_own_share(program):
    names = [test.job.name for test in plan_of(program, closure=None, indirect="long")]
    assert names == ["crate seeded tests", "crate seeded tests (long)"]


def test_each_seeded_test_gets_each_seed_in_its_own_process_until_one_fails(program, tmp_path):
    [test] = plan_of(program, closure=None, plain=None, property=None)
    run = SoakRun([test], math.inf, tmp_path, SoakState("commit", 6))

    run.run_batch(test, 1)
    run.run_batch(test, 5)

    assert [batch.failure for batch in run.batches(test)] == [None, "exit code 1"]
    calls = (tmp_path / "calls").read_text().splitlines()
    assert calls == ["closure 6 6", "property 6 6", "closure 7 7", "property 7 7", "closure 8 8"]


def test_a_slow_test_without_a_row_runs_once(program):
    assert [test.min_seeds for test in plan_of(program, new=rust.SOAK)] == [0]
