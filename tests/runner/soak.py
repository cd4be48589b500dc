"""Shares a time budget among tests, and keeps their results so that a run can continue.

A test runs in batches of consecutive seeds, one process at a time. Each test first runs its
smallest batch. After that, the test that has had the least time goes next. A batch counts only when
it has ended and is saved, so an interrupted batch runs again. soak_plan.py lists the tests.

The budget decides only which batches start. Many tests report their failing seeds at the end, so
stopping a batch early could hide a fault.
"""

import contextlib
import fcntl
import hashlib
import json
import os
import re
import secrets
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

from . import jobs
from .jobs import Job
from .prerequisites import ROOT
from .report import show

# This limits the work that an interruption loses.
MAX_BATCH_SECONDS = 600
# A batch starts only if it would still fit into the budget when it is this many times slower.
TIME_MARGIN = 1.5
# Tests add to their seed, and some keep it in 32 bits.
SEED_LIMIT = 2**28
PROGRAM_VARIABLES = ("IKADA_BIN_DIR", "IKADA_PACKAGES_DIR", "IKADA_ENVOY")
# Its input ends when the runner dies, even by SIGKILL.
WATCHDOG = (
    "import sys; sys.stdin.read(); "
    "from tests.runner.jobs import kill_session; kill_session(int(sys.argv[1]))"
)


@dataclass(frozen=True)
class SoakTest:
    # Its command and variables may contain {seed}, {count} and {end}, which is their sum.
    job: Job
    # The seeds of its smallest batch. With 0, the test runs only once.
    min_seeds: int = 0

    def takes_count(self) -> bool:
        texts = (*self.job.command, *self.job.env.values())
        return any("{count}" in text or "{end}" in text for text in texts)

    def job_for(self, seed: int, count: int) -> Job:
        variables = self.job.env | {"IKADA_SEED": "{seed}", "PROPTEST_RNG_SEED": "{seed}"}
        return replace(self.job, env=variables, background=False, show_output=False).filled(
            seed=seed, count=count, end=seed + count
        )


@dataclass(frozen=True)
class BatchResult:
    seed: int
    count: int
    seconds: float
    cpu_seconds: float
    failure: str | None
    # The lines in which the test reported what it left out or retried.
    notes: list[str]


@dataclass
class SoakState:
    # Identifies what is tested. Results with another fingerprint do not count.
    fingerprint: str
    first_seed: int
    has_ended: bool = False
    batches: dict[str, list[BatchResult]] = field(default_factory=dict)

    def save(self, file: Path) -> None:
        body = json.dumps(asdict(self)).encode()
        with file.with_suffix(".new").open("wb") as out:
            out.write(digest(body).encode() + b"\n" + body)
            out.flush()
            os.fsync(out.fileno())
        file.with_suffix(".new").replace(file)


def digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


def duration(text: str) -> float:
    """Returns the seconds of a text such as 90s, 30m or 1.5h."""
    found = re.fullmatch(r"(\d+(?:\.\d+)?)([smh])", text)
    if not found or not float(found[1]):
        raise ValueError(text)
    return float(found[1]) * {"s": 1, "m": 60, "h": 3600}[found[2]]


def source_fingerprint(clone: Path) -> str:
    """Identifies the commit and the uncommitted changes. Without git, it never repeats."""

    def git(*arguments: str) -> bytes:
        return subprocess.check_output(["git", *arguments], cwd=clone)

    try:
        untracked = git("ls-files", "--others", "--exclude-standard", "-z")
        files = [clone / os.fsdecode(name) for name in untracked.split(b"\0")]
        parts = [git("rev-parse", "HEAD"), git("diff", "--binary", "HEAD", "--"), untracked]
        parts += [file.read_bytes() for file in files if file.is_file()]
    except OSError, subprocess.CalledProcessError:
        return secrets.token_hex()
    return digest("".join(map(digest, parts)).encode())


def load_state(file: Path, fingerprint: str) -> SoakState | str:
    """Returns the state of the run to continue, or the reason why there is none."""
    if not file.exists():
        return "No run is saved."
    checksum, _, body = file.read_bytes().partition(b"\n")
    if checksum != digest(body).encode():
        return "The saved run is damaged."
    saved = json.loads(body)
    if saved["fingerprint"] != fingerprint:
        return "The saved run had other sources, packages or settings."
    if saved["has_ended"]:
        return "The last run has ended."
    batches = {
        name: [BatchResult(**batch) for batch in results]
        for name, results in saved["batches"].items()
    }
    return SoakState(fingerprint, saved["first_seed"], batches=batches)


def run_job(job: Job, log: Path) -> None:
    running = jobs.start(job, log, load=1)
    command = [sys.executable, "-B", "-c", WATCHDOG, str(running.process.pid)]
    with subprocess.Popen(
        command, cwd=ROOT, stdin=subprocess.PIPE, start_new_session=True
    ) as guard:
        try:
            while not running.poll():
                time.sleep(0.02)
        finally:
            running.abort()
            guard.kill()


def repeat_command(job: Job) -> str:
    variables = {name: os.environ[name] for name in PROGRAM_VARIABLES if name in os.environ}
    # The URL of a proxy can contain a password.
    variables |= {name: value for name, value in job.env.items() if "_proxy" not in name.lower()}
    settings = [f"{name}={value}" for name, value in variables.items()]
    return shlex.join(["env", "-C", str(job.cwd), *settings, *job.command])


def describe_seeds(first: int, count: int) -> str:
    if count > 1:
        return f"{count} seeds, {first} to {first + count - 1}"
    return f"IKADA_SEED={first}"


@dataclass
class SoakRun:
    tests: list[SoakTest]
    budget_seconds: float
    folder: Path
    state: SoakState

    def batches(self, test: SoakTest) -> list[BatchResult]:
        return self.state.batches.get(test.job.name, [])

    def seconds_of(self, test: SoakTest) -> float:
        return sum(batch.seconds for batch in self.batches(test))

    def seconds_left(self) -> float:
        return self.budget_seconds - sum(map(self.seconds_of, self.tests))

    def log(self, test: SoakTest) -> Path:
        """Returns the file with the output of the test's last batch."""
        name = re.sub(r"\W+", "-", test.job.name)
        return self.folder / f"{self.state.first_seed}-{name}.log"

    def can_repeat(self, test: SoakTest) -> bool:
        batches = self.batches(test)
        fits = batches[0].seconds * TIME_MARGIN <= self.seconds_left()
        return test.min_seeds > 0 and not batches[-1].failure and fits

    def next_batch(self) -> tuple[SoakTest, int] | None:
        """Returns the next test and its number of seeds."""
        if self.seconds_left() <= 0:
            return None
        for test in self.tests:
            if not self.batches(test):
                return test, test.min_seeds

        candidates = list(filter(self.can_repeat, self.tests))
        if not candidates:
            return None
        test = min(candidates, key=self.seconds_of)
        if not test.takes_count():
            return test, test.min_seeds

        share = min(self.seconds_left() / max(len(candidates), TIME_MARGIN), MAX_BATCH_SECONDS)
        # The time of the first batch is an upper bound of the test's set-up.
        share -= self.batches(test)[0].seconds
        last = self.batches(test)[-1]
        return test, max(test.min_seeds, int(share / last.seconds * last.count))

    def timeout(self, test: SoakTest, count: int) -> float:
        """Returns the time after which a batch is taken to hang, which fails the test."""
        if not (batches := self.batches(test)):
            return test.job.timeout
        expected = batches[-1].seconds / batches[-1].count * count
        return MAX_BATCH_SECONDS + 4 * expected

    def run_batch(self, test: SoakTest, count: int) -> None:
        seed = self.state.first_seed + sum(batch.count for batch in self.batches(test))
        job = test.job_for(seed, count)
        job.timeout = self.timeout(test, count)
        print(f"Starting {job.name}: {describe_seeds(seed, count)}", flush=True)
        run_job(job, self.log(test))

        notes = re.findall(r"(?:SKIPPED|RETRIED)[:,] .*", job.output)
        result = BatchResult(seed, count, job.wall, job.cpu, job.failure, notes)
        self.state.batches.setdefault(job.name, []).append(result)
        self.state.save(self.folder / "state")
        show(job, "FAILED" if job.failure else "ok")

    def run(self) -> None:
        self.state.save(self.folder / "state")
        while batch := self.next_batch():
            self.run_batch(*batch)
        self.state.has_ended = True
        self.state.save(self.folder / "state")

    def failure(self, test: SoakTest) -> str | None:
        return next((batch.failure for batch in self.batches(test) if batch.failure), None)

    def summary(self) -> Iterator[str]:
        for test in self.tests:
            verdict = "FAILED" if self.failure(test) else "ok"
            if not self.batches(test):
                verdict = "NOT RUN"
            yield f"{verdict:7} {self.seconds_of(test):6.0f} s  {test.job.name}"
            yield from (f"{'':18}{line}" for line in self.details(test))

    def details(self, test: SoakTest) -> Iterator[str]:
        batches = self.batches(test)
        if passed := [batch.count for batch in batches if not batch.failure]:
            yield f"passed: {describe_seeds(self.state.first_seed, sum(passed))}"
        yield from sorted({note for batch in batches for note in batch.notes})
        if batches and (last := batches[-1]).failure:
            yield f"{last.failure}: {describe_seeds(last.seed, last.count)}"
            yield f"log: {self.log(test)}"
            yield f"repeat: {repeat_command(test.job_for(last.seed, last.count))}"


@contextlib.contextmanager
def open_run(
    tests: list[SoakTest], budget_seconds: float, folder: Path, fingerprint: str, seed: int | None
) -> Iterator[SoakRun]:
    """Continues the run that is saved in this folder, or starts one from `seed` or a random one."""
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit(f"Another `make soak` is using {folder}.")

        state = load_state(folder / "state", fingerprint)
        if isinstance(state, str):
            first_seed = secrets.randbelow(SEED_LIMIT) if seed is None else seed
            print(f"{state} A new run starts with IKADA_SEED={first_seed}.", flush=True)
            state = SoakState(fingerprint, first_seed)
        else:
            print(f"The interrupted run continues. To start again, delete {folder}.", flush=True)
        yield SoakRun(tests, budget_seconds, folder, state)
