"""Directories in the cgroup2 tree. They only group processes, and have no limits."""

import contextlib
import fcntl
import os
import tempfile
from pathlib import Path

PREFIX = "ikada-machine-"
# On a host that has only cgroup2, the kernel refuses to mount it directly over itself.
ENTER = """\
echo $$ > "$0/cgroup.procs"
exec unshare --cgroup --mount sh -ec '
  mount -t tmpfs tmpfs /sys/fs/cgroup
  mount -t cgroup2 cgroup2 /sys/fs/cgroup
  echo $$ > "/sys/fs/cgroup/$0/cgroup.procs"
  exec "$@"' "$@"
"""


def cgroup_root() -> Path:
    return next(
        Path(line.split()[1])
        for line in Path("/proc/mounts").read_text().splitlines()
        if line.split()[2] == "cgroup2"
    )


def remove_cgroups(top: Path) -> None:
    for folder, _, _ in os.walk(top, topdown=False):
        with contextlib.suppress(OSError):
            os.rmdir(folder)


class Cgroups:
    """The cgroups of a machine without systemd.

    They outlast their sandbox. So this process locks them, and removes those that have no lock.
    """

    def __init__(self, name: str) -> None:
        root = cgroup_root()
        root_lock = lock(root, fcntl.LOCK_EX)

        for other in root.glob(f"{PREFIX}*"):
            with contextlib.suppress(BlockingIOError):
                os.close(lock(other, fcntl.LOCK_EX | fcntl.LOCK_NB))
                remove_cgroups(other)

        self.top = Path(tempfile.mkdtemp(prefix=f"{PREFIX}{name}-", dir=root))
        self.top.chmod(0o755)
        lock(self.top, fcntl.LOCK_EX)
        os.close(root_lock)

    def create(self, path: str) -> Path:
        """Creates a cgroup such as `system.slice/web.service`, unless it exists."""
        (self.top / path).mkdir(parents=True, exist_ok=True)
        return self.top / path

    def entering(self, path: str = ".") -> list[object]:
        """Returns the words before a command that runs in a cgroup, and sees only this machine's
        at /sys/fs/cgroup.
        """
        self.create(path)
        return ["sh", "-ec", ENTER, self.top, path]


def lock(directory: Path, mode: int) -> int:
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, mode)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor
