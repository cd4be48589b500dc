"""A cgroup for each node, which limits its CPU time. It needs root, and cgroup v1 or v2."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.system.harness import Failure, Process, wait_for_success

CGROUPS = Path("/sys/fs/cgroup")
# The kernel accepts no smaller quota for a period.
SMALLEST_QUOTA_MICROSECONDS = 1000


class CpuQuotas:
    def __init__(self, count: int, period_milliseconds: int) -> None:
        self.is_v2 = (CGROUPS / "cgroup.controllers").exists()
        self.period_microseconds = 1000 * period_milliseconds
        self.root = CGROUPS if self.is_v2 else CGROUPS / "cpu"
        self.groups = [self.root / f"ikada-storms-{os.getpid()}-{n}" for n in range(count)]

    @contextmanager
    def created(self) -> Iterator[None]:
        """Creates the cgroups, and removes them once their processes have exited."""
        controllers = self.root / "cgroup.subtree_control"
        if self.is_v2 and "cpu" not in controllers.read_text().split():
            raise Failure(f"the CPU controller is off: write +cpu to {controllers}")

        try:
            for group in self.groups:
                group.mkdir()
            yield
        finally:
            for group in filter(Path.exists, self.groups):
                wait_for_success(group.rmdir, f"{group} is removed", timeout=60)

    def confine(self, process: Process, number: int) -> None:
        """Makes each later launch of the process begin in a cgroup."""
        members = self.groups[number] / "cgroup.procs"
        process.command = ["sh", "-c", 'echo $$ > "$0" && exec "$@"', members, *process.command]

    def limit(self, cores: float) -> float:
        """Gives each cgroup this share of a core, or the smallest one. Returns what they got."""
        quota = max(round(cores * self.period_microseconds), SMALLEST_QUOTA_MICROSECONDS)
        self._write(str(quota))
        return quota / self.period_microseconds

    def lift(self) -> None:
        self._write("max" if self.is_v2 else "-1")

    def _write(self, quota: str) -> None:
        for group in self.groups:
            if self.is_v2:
                (group / "cpu.max").write_text(f"{quota} {self.period_microseconds}")
            else:
                (group / "cpu.cfs_period_us").write_text(str(self.period_microseconds))
                (group / "cpu.cfs_quota_us").write_text(quota)
