"""Runs test processes from one queue: the longest first, and more at a time than there are cores
when they mostly wait.

Jobs that only compute run beside the queue at a low priority. They take the CPU time that the
others leave while they wait.

A queue with a budget may not reach its end. It therefore has a random order in which no job
overtakes another, so that light jobs cannot starve the heavy ones and those that run alone."""

import contextlib
import hashlib
import json
import math
import os
import re
import signal
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path

DURATIONS = Path(__file__).with_name("durations.json")
# Faster tests are not recorded. They are assumed to keep one core busy.
RECORDED_FROM = 1.0
# Even a test that only waits needs some CPU at the moment when it acts.
LEAST_LOAD = 0.3
# A background job may have to wait until the whole queue has run.
BACKGROUND_TIMEOUT = 3600
# How long jobs may still run after the end of a budget. The longest job of CI takes four minutes.
OVERTIME_SECONDS = 20 * 60


@dataclass
class Job:
    """One process, and after the run its result."""

    name: str
    command: list[str]
    cwd: Path
    env: dict[str, str] = field(default_factory=dict)
    # The wall and CPU seconds to expect if none are recorded.
    estimate: tuple[float, float] = (0.1, 0.1)
    timeout: float = 600
    # The output must contain this text. It keeps a filter that matches no test from passing.
    proof: str = ""
    show_output: bool = False
    # It only computes and has no deadlines, so it may get CPU time last.
    background: bool = False
    # It fails if it gets too little CPU time, so it has the cores to itself.
    alone: bool = False
    wall: float = 0
    cpu: float = 0
    failure: str | None = None
    output: str = ""

    def filled(self, **values: object) -> Job:
        """Returns a copy with these values in place of each {name} in its command and variables."""

        def fill(text: str) -> str:
            return re.sub(r"\{(\w+)\}", lambda found: str(values.get(found[1], found[0])), text)

        env = {name: fill(value) for name, value in self.env.items()}
        return replace(self, command=list(map(fill, self.command)), env=env)

    def seconds(self) -> float:
        """Returns how long it took. The wall time of a background job says only how busy the
        machine was.
        """
        return self.cpu if self.background else self.wall


@dataclass(frozen=True)
class Budget:
    """The order of a queue, and the time after which it starts no job."""

    seed: int
    # A time of `time.monotonic`.
    deadline: float = math.inf
    # A job that still runs this long after the deadline is killed, and fails.
    overtime_seconds: float = OVERTIME_SECONDS

    def position(self, job: Job) -> bytes:
        return hashlib.sha256(f"{self.seed} {job.name}".encode()).digest()


def read_durations() -> dict[str, tuple[float, float]]:
    return {
        name: (wall, cpu)
        for tier in json.loads(DURATIONS.read_text()).values()
        for name, (wall, cpu) in tier.items()
    }


def record_durations(tier: str, jobs: list[Job], is_whole_tier: bool) -> None:
    """Records the times of the jobs that passed. After a whole tier, it forgets the tests that the
    tier no longer has.
    """
    tiers = json.loads(DURATIONS.read_text())
    ran = {job.name: job for job in jobs}
    times = {
        name: pair
        for name, pair in tiers.get(tier, {}).items()
        if (ran[name].failure if name in ran else not is_whole_tier)
    }
    tiers[tier] = times | {
        job.name: [round(job.seconds(), 1), round(job.cpu, 1)]
        for job in jobs
        if job.seconds() >= RECORDED_FROM and not job.failure
    }

    def lines(times: dict[str, list[float]]) -> str:
        return ",\n".join(
            f"  {json.dumps(name)}: {json.dumps(pair)}" for name, pair in sorted(times.items())
        )

    DURATIONS.write_text(
        "{\n"
        + ",\n".join(
            f"{json.dumps(name)}: {{\n{lines(times)}\n}}" for name, times in sorted(tiers.items())
        )
        + "\n}\n"
    )


def kill_session(leader: int) -> None:
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(ProcessLookupError, PermissionError):
            if os.getsid(pid) == leader:
                os.killpg(os.getpgid(pid), signal.SIGKILL)


@dataclass
class Running:
    job: Job
    process: subprocess.Popen[bytes]
    log: Path
    load: float
    started: float

    def kill(self) -> None:
        """Kills the process and whatever it left running in its process group."""
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.process.pid, signal.SIGKILL)

    def abort(self) -> None:
        """Also kills the other process groups of its session, which it had no time to stop."""
        self.kill()
        kill_session(self.process.pid)

    def poll(self, kill_at: float = math.inf) -> bool:
        """Returns True once the process has exited, and then fills in the result of the job."""
        job = self.job
        job.wall = time.monotonic() - self.started
        pid, status, usage = os.wait4(self.process.pid, os.WNOHANG)
        if not pid:
            if job.wall > (BACKGROUND_TIMEOUT if job.background else job.timeout):
                job.failure = f"it was killed after {job.wall:.0f} s"
                self.abort()
            elif time.monotonic() > kill_at:
                job.failure = f"it was killed after {job.wall:.0f} s, long after the budget's end"
                self.abort()
            return False
        self.kill()
        self.process.returncode = code = os.waitstatus_to_exitcode(status)
        job.cpu = usage.ru_utime + usage.ru_stime
        job.output = self.log.read_text(errors="replace")
        if code:
            job.failure = job.failure or f"exit code {code}"
        elif job.proof not in job.output:
            job.failure = f"its output lacks {job.proof!r}"
        return True


def start(job: Job, log: Path, load: float) -> Running:
    command = ["nice", "-n", "10", *job.command] if job.background else job.command
    with log.open("wb") as out:
        env = os.environ | job.env
        process = subprocess.Popen(
            command,
            cwd=job.cwd,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=out,
            start_new_session=True,
        )
    if job.background:
        # Some kernels share the CPU among sessions first, and then a session has a priority of its
        # own.
        with contextlib.suppress(OSError):
            Path(f"/proc/{process.pid}/autogroup").write_text("10")
    return Running(job, process, log, load, time.monotonic())


def next_job(
    waiting: list[Job], running: list[Running], loads: dict[str, float], cores: float, in_turn: bool
) -> Job | None:
    """Returns the first job that can start now. With `in_turn`, a job that has to wait holds up the
    later ones of its lane, which is either the foreground or the background.
    """
    used = {
        lane: sum(one.load for one in running if one.job.background == lane)
        for lane in (False, True)
    }
    held_up = set()
    for job in waiting:
        lane = job.background
        # A job may overshoot by half of its load. Otherwise one waiting test would keep a whole
        # core idle.
        fits = not used[lane] if job.alone else loads[job.name] / 2 <= cores - used[lane]
        if fits and lane not in held_up:
            return job
        if in_turn:
            held_up.add(lane)
    return None


def run(
    jobs: list[Job],
    cores: float,
    logs: Path,
    on_exit: Callable[[Job], None],
    budget: Budget | None = None,
) -> list[Job]:
    """Runs each job once. A job starts when its expected load, CPU time over wall time, fits into
    the cores that the running jobs leave. Returns the jobs that the budget has left out.
    """
    recorded = read_durations()
    expected = {job.name: recorded.get(job.name, job.estimate) for job in jobs}
    loads = {
        name: min(max(cpu / wall, LEAST_LOAD), cores) for name, (wall, cpu) in expected.items()
    }
    loads |= {job.name: cores for job in jobs if job.alone}
    if budget:
        waiting = sorted(jobs, key=budget.position)
        deadline = budget.deadline
        kill_at = deadline + budget.overtime_seconds
    else:
        waiting = sorted(jobs, key=lambda job: (not job.alone, -expected[job.name][0]))
        deadline = kill_at = math.inf

    running: list[Running] = []
    try:
        while True:
            job = next_job(waiting, running, loads, cores, in_turn=bool(budget))
            if job and time.monotonic() < deadline:
                waiting.remove(job)
                running.append(start(job, logs / f"{len(waiting)}.log", loads[job.name]))
                continue
            if not running:
                return waiting
            while not (exited := [one for one in running if one.poll(kill_at)]):
                # Most tests take milliseconds, so poll quickly only while one has just started.
                time.sleep(0.002 if time.monotonic() - running[-1].started < 0.1 else 0.02)
            for one in exited:
                running.remove(one)
                on_exit(one.job)
    finally:
        for one in running:
            one.abort()
