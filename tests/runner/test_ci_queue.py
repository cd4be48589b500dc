"""Tests the queue of CI: its order, its deadline and its summary."""

import os
import signal
import sys
import time
from pathlib import Path

import pytest

from . import __main__ as runner
from . import conformance, jobs, rust, tools
from .jobs import Budget, Job
from .prerequisites import ROOT
from .report import Report
from .suites import Suite

CORES = 2


def shell(
    name: str,
    script: str,
    folder: Path,
    load: float = CORES,
    alone: bool = False,
    background: bool = False,
) -> Job:
    command = ["sh", "-c", script]
    return Job(
        name, command, folder, estimate=(1, load), timeout=60, alone=alone, background=background
    )


def seed_for(*order: Job) -> int:
    """Returns a seed that puts the jobs into this order."""
    return next(
        seed for seed in range(10_000) if sorted(order, key=Budget(seed).position) == list(order)
    )


def run(todo: list[Job], budget: Budget, logs: Path) -> tuple[list[Job], list[Job]]:
    """Returns the jobs that have ended, in that order, and those that were left out."""
    ended: list[Job] = []
    return ended, jobs.run(todo, CORES, logs, ended.append, budget)


def names(todo: list[Job]) -> list[str]:
    return [job.name for job in todo]


def test_the_seed_alone_decides_the_order(tmp_path):
    todo = [shell(f"job {number}", "true", tmp_path) for number in range(8)]

    first = names(run(todo, Budget(1), tmp_path)[0])

    assert sorted(first) == names(todo)
    assert names(run(todo[::-1], Budget(1), tmp_path)[0]) == first
    assert names(run(todo, Budget(2), tmp_path)[0]) != first


def test_a_job_that_has_started_ends_after_the_deadline_and_no_other_starts(tmp_path):
    slow = shell("slow", "sleep 1.2", tmp_path)
    late = shell("late", "touch ran", tmp_path)

    ended, left_out = run(
        [late, slow], Budget(seed_for(slow, late), time.monotonic() + 1), tmp_path
    )

    assert names(ended) == ["slow"]
    assert slow.failure is None
    assert left_out == [late]
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("background", [False, True])
def test_a_job_that_hangs_fails_at_the_end_of_the_overtime(tmp_path, background):
    hangs = shell("hangs", "sleep 600", tmp_path, background=background)

    run([hangs], Budget(0, time.monotonic() + 1, overtime_seconds=0.1), tmp_path)

    assert "long after the budget's end" in str(hangs.failure)


def test_a_job_that_runs_alone_keeps_its_turn_and_has_no_company(tmp_path):
    before = shell("before", "sleep 0.3; echo before >> order", tmp_path, load=0.3)
    alone = shell(
        "alone", "echo start >> order; sleep 0.3; echo end >> order", tmp_path, alone=True
    )
    after = shell("after", "echo after >> order", tmp_path, load=0.3)

    run([before, alone, after], Budget(seed_for(before, alone, after)), tmp_path)

    assert (tmp_path / "order").read_text().split() == ["before", "start", "end", "after"]


def test_jobs_share_the_cores_and_a_waiting_job_does_not_hold_up_the_background(tmp_path):
    wait = "until test -e second -a -e background; do sleep 0.05; done"
    todo = [
        shell("first", wait, tmp_path, load=1),
        shell("second", "touch second", tmp_path, load=1),
        shell("alone", "true", tmp_path, alone=True),
        shell("background", "touch background", tmp_path, background=True),
    ]

    ended, _ = run(todo, Budget(seed_for(*todo)), tmp_path)

    assert [job.failure for job in ended] == [None] * 4


def test_the_summary_names_every_job_that_was_left_out_and_counts_it_as_skipped():
    left_out = [f"suite test_{number}" for number in range(30)]

    summary = list(Report("none", jobs=[Job("ran", [], ROOT)], left_out=left_out).summary())

    assert {f"  NOT RUN {name}" for name in left_out} <= set(summary)
    assert "Nothing was skipped." not in summary
    assert summary[-1] == "1 passed, 0 failed, 30 skipped"


@pytest.fixture
def ci_queue(tmp_path, monkeypatch, capsys):
    """Calls the runner with one conformance job and one suite, and returns its last line."""
    suite = Suite((), short=(shell("system", "touch system", tmp_path),))
    monkeypatch.setattr(os, "environ", os.environ | {"SUITES": "", "IKADA_NO_SKIPS": "1"})
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr(runner, "SUITES", {"only": suite})
    monkeypatch.setattr(conformance, "JOBS", (shell("corpus", "true", tmp_path),))
    monkeypatch.setattr(conformance, "MADS_WITH_PROXIES", shell("mads", "true", tmp_path))
    monkeypatch.setattr("tests.runner.prerequisites.FIREWALL", ())
    monkeypatch.setattr(rust, "build", lambda _: [])
    monkeypatch.setattr(rust, "target_directory", lambda: tmp_path)
    monkeypatch.setattr(tools, "link_monitoring_programs", lambda: None)

    def call(minutes_ago: float, *options: str) -> str:
        started = f"--started={time.time() - 60 * minutes_ago}"
        monkeypatch.setattr(sys, "argv", ["runner", "ci-queue", started, *options])
        assert runner.main() == 0
        return str(capsys.readouterr().out.splitlines()[-1])

    return call


def test_the_budget_is_55_minutes_from_the_start_of_ci(ci_queue):
    assert ci_queue(50) == "3 passed, 0 failed, 0 skipped"
    assert ci_queue(55) == "0 passed, 0 failed, 3 skipped"


def test_a_full_run_has_no_budget(ci_queue):
    assert ci_queue(500, "--full") == "3 passed, 0 failed, 0 skipped"


def test_the_conformance_jobs_can_be_skipped(ci_queue):
    assert ci_queue(0, "--no-conformance") == "1 passed, 0 failed, 2 skipped"
