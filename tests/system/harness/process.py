"""Programs that run in the background."""

import contextlib
import ctypes
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from .sandbox import LIBC
from .waiting import TIMEOUT, wait_until

# Every process that was launched. A failed test shows their logs, and `kill_all` ends them.
launched: list[Process] = []


class Process:
    """A program that can be started again.

    Its working directory is `folder/name`, and its log is `folder/name.log`. Changes of `command`
    and `env` apply from the next launch on.
    """

    # Whether its standard input and output are pipes of `child`.
    uses_pipes = False

    def __init__(self, folder: Path, name: str, *command: object, user: int | None = None) -> None:
        self.folder = folder
        self.name = name
        self.home = folder / name
        self.log = folder / f"{name}.log"
        self.command = list(command)
        self.env: dict[str, str] = {}
        self.user = user
        self.child: subprocess.Popen[bytes] | None = None
        self.create_home()

    def create_home(self) -> None:
        self.home.mkdir(exist_ok=True)
        if self.user is not None:
            os.chown(self.home, self.user, self.user)

    def clear_home(self) -> None:
        """Deletes all that the program has saved."""
        shutil.rmtree(self.home)
        self.create_home()

    def launch(self) -> None:
        """Starts the program, and does not wait for it."""
        with self.log.open("ab") as log:
            self.child = subprocess.Popen(
                [str(word) for word in self.command],
                cwd=self.home,
                env=os.environ | {"TMPDIR": str(self.home)} | self.env,
                stdin=subprocess.PIPE if self.uses_pipes else subprocess.DEVNULL,
                stdout=subprocess.PIPE if self.uses_pipes else log,
                stderr=log,
                process_group=0,
                user=self.user,
                group=self.user,
                extra_groups=None if self.user is None else [],
            )
        if self not in launched:
            launched.append(self)

    @property
    def pid(self) -> int:
        assert self.child, f"{self.name} was not started"
        return self.child.pid

    def is_running(self) -> bool:
        return self.child is not None and self.child.poll() is None

    def wait_while_running(
        self, condition: Callable[[], object], what: str, timeout: float = TIMEOUT
    ) -> None:
        """Like `wait_until`, but fails at once if the program exits."""

        def holds() -> object:
            assert self.is_running(), f"{self.name} has exited:\n{self.last_lines()}"
            return condition()

        wait_until(holds, what, timeout=timeout, interval=0.1)

    def stop(self, number: int = signal.SIGTERM) -> None:
        """Sends a signal to the program alone, and waits until it exits."""
        if self.child and self.is_running():
            self.child.send_signal(number)
            self.child.wait(TIMEOUT)
        self.child = None

    def kill(self) -> None:
        self.stop(signal.SIGKILL)

    def last_lines(self, count: int = 15) -> str:
        lines = self.log.read_text(errors="replace").splitlines() if self.log.exists() else []
        relevant = [line for line in lines if "Deprecated field" not in line]
        return "".join(f"  {line[:400]}\n" for line in relevant[-count:])


def kill_all(folder: Path) -> None:
    """Kills the programs that were launched in a folder, with their process groups."""
    for process in [one for one in launched if one.home.is_relative_to(folder)]:
        if process.is_running():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        process.kill()
        launched.remove(process)


def children(pid: int) -> list[int]:
    files = Path(f"/proc/{pid}/task").glob("*/children")
    return [int(child) for file in files for child in file.read_text().split()]


@contextlib.contextmanager
def paused(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def cpu_seconds(pid: int) -> float:
    """Returns the user and system time of a process, without that of its children."""
    # The times in /proc have steps of 10 ms, which is too coarse for an idle process.
    clock = ctypes.c_int()
    if error := LIBC.clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(error, f"the CPU time of process {pid} cannot be read")
    return time.clock_gettime(clock.value)


def memory_bytes(file: str, field: str) -> int:
    """Reads a size from /proc, such as `VmRSS` in /proc/1/status. A zombie's sizes are 0."""
    found = re.search(rf"^{field}:\s+(\d+) kB", Path(file).read_text(), re.MULTILINE)
    return int(found[1]) << 10 if found else 0
