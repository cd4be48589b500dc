"""A cgroup that limits memory, and that its processes see as they would in a container. It needs
root, and cgroup v1 or v2.
"""

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path

from tests.system.harness import Process, wait_for_success

CGROUPS = Path("/sys/fs/cgroup")


class MemoryCap:
    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.is_v2 = (CGROUPS / "cgroup.controllers").exists()
        self.mount = CGROUPS if self.is_v2 else CGROUPS / "memory"
        parent = self.mount
        if not self.is_v2:
            own = re.findall(r":memory:/(.*)", Path("/proc/self/cgroup").read_text())
            parent /= own[0]
        self.group = parent / f"ikada-tunnels-{os.getpid()}"

    @contextlib.contextmanager
    def created(self) -> Iterator[None]:
        """Creates the cgroup, and removes it once its processes have exited."""
        self.group.mkdir()
        try:
            limit = "memory.max" if self.is_v2 else "memory.limit_in_bytes"
            (self.group / limit).write_text(str(self.limit_bytes))
            yield
        finally:
            wait_for_success(self.group.rmdir, f"{self.group} is removed", timeout=60)

    def confine(self, process: Process) -> None:
        """Makes each later launch of the process begin in the cgroup."""
        script = f'echo $$ > "$0/cgroup.procs" && mount --bind "$0" {self.mount} && exec "$@"'
        process.command = ["unshare", "--mount", "sh", "-c", script, self.group, *process.command]

    def peak_bytes(self) -> int:
        """It includes the page cache. With cgroup v1, it lacks the buffers of TCP."""
        file = "memory.peak" if self.is_v2 else "memory.max_usage_in_bytes"
        return int((self.group / file).read_text())

    def kills(self) -> int:
        file = "memory.events" if self.is_v2 else "memory.oom_control"
        return int(re.findall(r"oom_kill (\d+)", (self.group / file).read_text())[0])
