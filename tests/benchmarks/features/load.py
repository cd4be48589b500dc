"""The CPU time and memory of servers, without what they use at rest."""

import contextlib
import time
from collections.abc import Sequence
from pathlib import Path

from tests.system.harness import Process

from ..measured_nodes import CpuMeter, resident_bytes

# Work begins again within this time after a write, when a controller has gathered its changes.
WRITE_REST_SECONDS = 0.1
# What is left of a read goes on without a pause.
READ_REST_SECONDS = 0.03
# Servers rest if they use less than this share of a core, beyond twice their idle rate.
REST_CORES = 0.03
# What counts as the idle rate until that is known.
HIGHEST_IDLE_CORES = 0.1
# The controllers begin one after another.
RESTS_AFTER_A_START = 5
START_CPU_SECONDS = 120
# A limit of CPU time also ends after so many times as long, in case nothing works.
WALL_FACTOR = 10


def is_runnable(server: Process) -> bool:
    """On a busy machine, a server with work may get no CPU time for a while."""
    for file in Path(f"/proc/{server.pid}/task").glob("*/stat"):
        with contextlib.suppress(OSError):
            if file.read_text().rpartition(") ")[2][0] in "RD":
                return True
    return False


class ServerLoad:
    # The idle rate is the lowest of these windows, which are in seconds.
    idle_windows: Sequence[float] = (0.2, 0.2, 0.2)

    def __init__(self, servers: Sequence[Process]) -> None:
        self.servers = servers
        self.cpu = CpuMeter(*servers)
        self.idle_cores = 0.0

    def cores_during(self, seconds: float) -> float:
        before = self.cpu.read()
        start = time.monotonic()
        time.sleep(seconds)
        return (self.cpu.read() - before) / (time.monotonic() - start)

    def learn_idle_rate(self) -> None:
        self.idle_cores = HIGHEST_IDLE_CORES
        for _ in range(RESTS_AFTER_A_START):
            self.wait_for_rest(WorkLimit(self, START_CPU_SECONDS))
        self.idle_cores = min(map(self.cores_during, self.idle_windows))

    def wait_for_rest(self, limit: WorkLimit, window: float = WRITE_REST_SECONDS) -> bool:
        """Returns false if the servers still work at the limit."""
        while not limit.is_reached():
            is_slow = self.cores_during(window) < REST_CORES + 2 * self.idle_cores
            if is_slow and not any(map(is_runnable, self.servers)):
                return True
        return False

    def work_seconds(self) -> float:
        """A clock that advances only with the CPU time beyond the idle rate."""
        return self.cpu.read() - self.idle_cores * time.monotonic()

    def reset_peak(self) -> None:
        for server in self.servers:
            Path(f"/proc/{server.pid}/clear_refs").write_text("5")

    def peak_bytes(self) -> int:
        return sum(resident_bytes(server, "VmHWM") for server in self.servers)


class WorkLimit:
    """A limit of CPU time from now on, which means the same on a busy machine."""

    def __init__(self, load: ServerLoad, cpu_seconds: float) -> None:
        self.load = load
        self.last_work = load.work_seconds() + cpu_seconds
        self.deadline = time.monotonic() + WALL_FACTOR * cpu_seconds

    def is_reached(self, client_seconds: float = 0) -> bool:
        work = self.load.work_seconds() + client_seconds
        return work > self.last_work or time.monotonic() > self.deadline
