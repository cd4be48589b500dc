"""Runs test processes from one queue: the longest first, and more at a time than there are cores when they mostly wait."""

import contextlib
import json
import os
import signal
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

DURATIONS = Path(__file__).with_name("durations.json")
# Faster tests are not recorded. They are assumed to keep one core busy.
RECORDED_FROM = 1.0
# Even a test that only waits needs some CPU at the moment when it acts.
LEAST_LOAD = 0.3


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
    wall: float = 0
    cpu: float = 0
    failure: str | None = None
    output: str = ""


def read_durations() -> dict[str, tuple[float, float]]:
    return {name: (wall, cpu) for name, (wall, cpu) in json.loads(DURATIONS.read_text()).items()}


def record_durations(jobs: list[Job]) -> None:
    """Replaces the recorded times of these jobs with the measured ones."""
    ran = {job.name for job in jobs}
    times = {name: pair for name, pair in read_durations().items() if name not in ran}
    times |= {job.name: (round(job.wall, 1), round(job.cpu, 1)) for job in jobs if job.wall >= RECORDED_FROM}
    DURATIONS.write_text("{\n" + ",\n".join(f"{json.dumps(name)}: {json.dumps(pair)}" for name, pair in sorted(times.items())) + "\n}\n")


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

    def poll(self) -> bool:
        """Returns True once the process has exited, and then fills in the result of the job."""
        job = self.job
        job.wall = time.monotonic() - self.started
        pid, status, usage = os.wait4(self.process.pid, os.WNOHANG)
        if not pid:
            if job.wall > job.timeout:
                job.failure = f"it was killed after {job.timeout:.0f} s"
                self.kill()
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
    with log.open("wb") as out:
        env = os.environ | job.env
        process = subprocess.Popen(job.command, cwd=job.cwd, env=env, stdin=subprocess.DEVNULL, stdout=out, stderr=out, start_new_session=True)
    return Running(job, process, log, load, time.monotonic())


def run(jobs: list[Job], cores: float, logs: Path, on_exit: Callable[[Job], None]) -> None:
    """Runs all jobs. A job starts when its expected load, CPU time over wall time, fits into the cores that the running jobs leave."""
    recorded = read_durations()
    expected = {job.name: recorded.get(job.name, job.estimate) for job in jobs}
    loads = {name: min(max(cpu / wall, LEAST_LOAD), cores) for name, (wall, cpu) in expected.items()}
    waiting = sorted(jobs, key=lambda job: -expected[job.name][0])
    running: list[Running] = []
    try:
        while waiting or running:
            free = cores - sum(one.load for one in running)
            # A job may overshoot by half of its load. Otherwise one waiting test would keep a whole core idle.
            if job := next((job for job in waiting if loads[job.name] / 2 <= free), None):
                waiting.remove(job)
                running.append(start(job, logs / f"{len(waiting)}.log", loads[job.name]))
                continue
            while not (exited := [one for one in running if one.poll()]):
                # Most tests take milliseconds, so poll quickly only while one has just started.
                time.sleep(0.002 if time.monotonic() - running[-1].started < 0.1 else 0.02)
            for one in exited:
                running.remove(one)
                on_exit(one.job)
    finally:
        for one in running:
            one.kill()
