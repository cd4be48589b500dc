"""Times the phases of a run, and prints the closing summary."""

import collections
import contextlib
import re
import resource
import time
from collections.abc import Iterator
from dataclasses import dataclass, field

from .jobs import Job

SLOWEST = 10
# Of a failed job, only the end of the output is printed.
LAST_LINES = 150
CAUSE = re.compile(r"panicked at|^Error: |^E   ")
CAUSE_LINES = 5
CAUSE_CHARACTERS = 600


def cpu_seconds() -> float:
    return sum(
        usage.ru_utime + usage.ru_stime
        for usage in map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    )


def causes(lines: list[str]) -> list[str]:
    """Returns the lines with which a test's panics, errors and failed assertions begin."""
    return [
        line[:2000]
        for at, first in enumerate(lines)
        if CAUSE.search(first)
        for line in lines[at : at + CAUSE_LINES]
    ]


def show(job: Job, verdict: str) -> None:
    if job.failure or job.show_output:
        lines = job.output.splitlines()
        # A test prints the logs of its programs after its panic, which would push the cause out of
        # view.
        print("\n".join(causes(lines[:-LAST_LINES])[:20] + lines[-LAST_LINES:]))
    print(f"{verdict:6} {job.wall:6.1f} s {job.cpu:6.1f} CPU s  {job.name}", flush=True)


@dataclass
class Report:
    tier: str
    # The name, wall seconds and CPU seconds of each phase.
    phases: list[tuple[str, float, float]] = field(default_factory=list)
    jobs: list[Job] = field(default_factory=list)
    # The names of what did not run, by reason.
    skipped: dict[str, list[str]] = field(default_factory=lambda: collections.defaultdict(list))
    # The names of the jobs that had not started when the budget ended.
    left_out: list[str] = field(default_factory=list)
    # The names of the browser tests that Playwright ran again after they had failed.
    retried: list[str] = field(default_factory=list)
    # What failed outside of the queue.
    errors: list[str] = field(default_factory=list)

    @contextlib.contextmanager
    def phase(self, name: str) -> Iterator[None]:
        print(f"\n== {name}", flush=True)
        wall = time.monotonic()
        cpu = cpu_seconds()
        try:
            yield
        finally:
            self.phases.append((name, time.monotonic() - wall, cpu_seconds() - cpu))

    def add(self, job: Job) -> None:
        self.jobs.append(job)
        # A test reports an optional part that it left out with such a line.
        for part in set(re.findall(r"SKIPPED: (.*)", job.output)):
            self.skipped[f"A part of the test did not run: {part}."].append(job.name)
        self.retried += [f"{job.name}: {test}" for test in re.findall(r"RETRIED: (.*)", job.output)]
        show(job, "FAILED" if job.failure else "ok")

    def failures(self) -> list[str]:
        return [f"{job.name}: {job.failure}" for job in self.jobs if job.failure] + self.errors

    def times(self) -> Iterator[str]:
        yield f"{self.tier:24} {'wall s':>8} {'CPU s':>8}"
        for name, wall, cpu in self.phases:
            yield f"{name:24} {wall:8.0f} {cpu:8.0f}"
        yield (
            f"{'total':24} {sum(phase[1] for phase in self.phases):8.0f} "
            f"{sum(phase[2] for phase in self.phases):8.0f}"
        )

    def summary(self) -> Iterator[str]:
        if self.jobs:
            yield f"\n{'wall s':>8} {'CPU s':>8}  slowest tests"
            yield from (
                f"{job.wall:8.1f} {job.cpu:8.1f}  {job.name}"
                for job in sorted(self.jobs, key=Job.seconds, reverse=True)[:SLOWEST]
            )
        yield ""
        yield from self.times()
        yield ""
        if not (self.jobs or self.skipped or self.left_out or self.errors):
            return
        for reason, names in self.skipped.items():
            yield f"Skipped {len(names)}. {reason}"
            suites = collections.Counter(name.split()[0] for name in names)
            yield from (
                f"  {line}"
                for line in (
                    names
                    if len(names) <= 20
                    else (f"{count} in {suite}" for suite, count in suites.items())
                )
            )
        if self.left_out:
            yield f"Skipped {len(self.left_out)}. The budget ended first. FULL=1 runs all jobs."
            yield from (f"  NOT RUN {name}" for name in sorted(self.left_out))
        elif not self.skipped:
            yield "Nothing was skipped."
        yield from (f"RETRIED {name}" for name in self.retried)
        # A log that is cut to its end must still say why a test failed.
        for job in self.jobs:
            if job.failure and (lines := causes(job.output.splitlines())):
                yield f"CAUSE {job.name}: {' '.join(lines[:CAUSE_LINES])[:CAUSE_CHARACTERS]}"
        yield from (f"FAILED {failure}" for failure in self.failures())
        passed = sum(not job.failure for job in self.jobs)
        skipped = sum(map(len, self.skipped.values())) + len(self.left_out)
        yield f"{passed} passed, {len(self.failures())} failed, {skipped} skipped"
