"""Private network, mount and PID namespaces.

All ports are free in a sandbox, no packet leaves it, and its processes end with it. A user other
than root also gets a user namespace, and is root in it.
"""

import ctypes
import os
import shutil
import signal
import sys
import tempfile
import traceback
from pathlib import Path
from typing import NoReturn

from .programs import ip, run

LIBC = ctypes.CDLL(None, use_errno=True)
PR_SET_PDEATHSIG = 1

_is_inside = False


def new_folder() -> Path:
    """Returns a folder that other users may enter. Its path is short enough for Unix sockets."""
    folder = Path(tempfile.mkdtemp(prefix="ikada-"))
    folder.chmod(0o755)
    return folder


def fork_sandbox() -> int:
    """Returns 0 in a new process in a sandbox, and a process id in the caller, like `os.fork`.

    That id's process exits with the code of the new one, and killing it ends the sandbox.
    """
    global _is_inside
    sys.stdout.flush()
    sys.stderr.flush()
    if pid := os.fork():
        return pid
    try:
        _unshare()
        # Only a child enters the new PID namespace. It is process 1 there, and reaps orphans.
        _fork_and_supervise()
        _fork_and_supervise()
        run("mount", "--make-rprivate", "/")
        run("mount", "-t", "proc", "proc", "/proc")
        # Envoy and libfaketime name shared memory by a number, and `ip netns` keeps files in /run.
        for shared in ("/dev/shm", "/run"):
            run("mount", "-t", "tmpfs", "tmpfs", shared)
        ip("link set lo up")
    except BaseException:  # noqa: BLE001
        traceback.print_exc()
        os._exit(1)
    _is_inside = True
    return 0


def require_sandbox() -> None:
    """Guards code that would otherwise change the network or the mounts of the machine."""
    if not _is_inside:
        raise RuntimeError("This needs the marker `sandbox`, or a call of `enter_sandbox`.")


def enter_sandbox() -> Path:
    """Continues this program in a sandbox, and returns a folder for it.

    This is for benchmarks. Tests have the marker `sandbox`. The folder is kept after a failure.
    """
    folder = new_folder()
    pid = fork_sandbox()
    if not pid:
        return folder
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    if code:
        print(f"The logs are in {folder}.")
    else:
        shutil.rmtree(folder)
    sys.exit(code)


def hide_cloud_credentials(home: Path) -> None:
    """Keeps the programs of this sandbox from finding the user's or the machine's credentials."""
    require_sandbox()
    for name in [name for name in os.environ if name.startswith(("AWS_", "VAULT_", "ACTIONS_"))]:
        del os.environ[name]
    os.environ["HOME"] = str(home)
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"


def _unshare() -> None:
    user = os.geteuid()
    group = os.getegid()
    flags = os.CLONE_NEWNET | os.CLONE_NEWNS | os.CLONE_NEWPID
    os.unshare(flags | os.CLONE_NEWUSER if user else flags)
    if user:
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"0 {user} 1")
        Path("/proc/self/gid_map").write_text(f"0 {group} 1")


def _fork_and_supervise() -> None:
    """Returns only in the child. The calling process is killed when its own parent exits."""
    LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if child := os.fork():
        _exit_with(child)


def _exit_with(child: int) -> NoReturn:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    while True:
        pid, status = os.wait()
        if pid == child:
            os._exit(os.WEXITSTATUS(status) if os.WIFEXITED(status) else 1)
