"""Lets root run a command in this clone as an ordinary user without capabilities.

Usage: .ci/as-user COMMAND...

The user owns the clone until the command ends. Everything else is arranged in a private mount
namespace, so the machine gets no new account, and no permission outside of the clone changes.
The clone and the toolchains keep their paths even below a closed folder, so cargo reuses what root
has built. The user's home, /tmp, /dev/shm and downloaded crates are discarded at the end.

It runs before the virtual environment exists, so it may use only the standard library.
"""

import collections
import contextlib
import ctypes
import grp
import os
import pwd
import re
import shutil
import signal
import stat
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

CLONE = Path(__file__).resolve().parents[2]
TARGET = (CLONE / (os.environ.get("CARGO_TARGET_DIR") or "target")).resolve()
CARGO_HOME = Path(os.environ.get("CARGO_HOME") or Path.home() / ".cargo").absolute()
RUSTUP_HOME = Path(os.environ.get("RUSTUP_HOME") or Path.home() / ".rustup").absolute()
USER = "ikada-ci"
HOME = Path("/tmp") / USER
TAKEN_IDS = {user.pw_uid for user in pwd.getpwall()} | {group.gr_gid for group in grp.getgrall()}
USER_ID = min(set(range(59_000, 60_000)) - TAKEN_IDS)
# Variables with a path that the command reads, and variables with a path that only root can write.
INPUT_VARIABLE = re.compile(r"PYENV_ROOT|IKADA_(ENVOY|\w+_DIR)|\w+_(CERT\w*|CA_BUNDLE|CAINFO)")
ROOT_VARIABLE = re.compile(r"TMPDIR|TE?MP|XDG_\w+|PIP_CACHE_DIR|(?i:npm_config_(cache|userconfig))")

LIBC = ctypes.CDLL(None, use_errno=True)
AT_FDCWD = -100
AT_EMPTY_PATH = 0x1000
MOUNT_ATTR_IDMAP = 0x100000
MOVE_MOUNT_F_EMPTY_PATH = 4
OPEN_TREE_CLONE = 1


def checked(result: int, action: str) -> int:
    if result < 0:
        raise OSError(f"cannot {action}: {os.strerror(ctypes.get_errno())}")
    return result


def mount(*arguments: str | Path) -> None:
    subprocess.run(["mount", "--no-mtab", "--no-canonicalize", *arguments], check=True)


def pin(path: Path) -> Path:
    """Returns a path that leads to this file even after a mount has covered it."""
    return Path(f"/proc/{os.getpid()}/fd/{os.open(path, os.O_PATH)}")


def walk(top: Path) -> Iterator[tuple[str, os.stat_result]]:
    """Yields a folder and everything below it. It follows no symbolic link."""
    yield str(top), top.lstat()
    for folder, folders, files in os.walk(top):
        for name in folders + files:
            with contextlib.suppress(FileNotFoundError):
                yield f"{folder}/{name}", os.lstat(f"{folder}/{name}")


@contextlib.contextmanager
def user_owns_clone() -> Iterator[None]:
    entries = dict(walk(CLONE))
    links = collections.Counter(status.st_ino for status in entries.values())
    # What the user owns already is left from a run that was killed.
    owners = {
        path: (status.st_uid, status.st_gid)
        for path, status in entries.items()
        if status.st_uid != USER_ID
    }
    try:
        for path, status in entries.items():
            # Git and micromamba make hard links to files outside, and chown clears set-ID bits.
            is_shared = status.st_nlink > links[status.st_ino]
            sets_id = status.st_mode & (stat.S_ISUID | stat.S_ISGID)
            if stat.S_ISDIR(status.st_mode) or not (is_shared or sets_id):
                os.lchown(path, USER_ID, USER_ID)
        yield
    finally:
        for path, status in walk(CLONE):
            if status.st_uid == USER_ID:
                os.lchown(path, *owners.get(path, (0, 0)))


def needed_paths() -> list[Path]:
    """Returns what the user must be able to reach, parents first."""
    paths = [CLONE, TARGET, RUSTUP_HOME, Path(sys.base_prefix)]
    paths += [CARGO_HOME / name for name in ("bin", "config.toml", "registry", "git")]
    paths += [Path(value) for name, value in os.environ.items() if INPUT_VARIABLE.fullmatch(name)]
    paths += [
        Path(found).parent for name in ("cargo", "python3", "node") if (found := shutil.which(name))
    ]
    if npm := shutil.which("npm"):
        paths.append(Path(npm).resolve().parent.parent)
    existing = {path for path in paths if path.is_absolute() and path.exists()}
    return sorted(existing | {path.resolve() for path in existing})


def closed_parent(path: Path) -> Path | None:
    """Returns the first folder above this path that the user cannot enter."""
    for parent in reversed(path.parents):
        if parent.exists() and parent.stat().st_uid != USER_ID:
            if parent.stat().st_mode & stat.S_IXOTH:
                continue
            return parent
    return None


def cover(folder: Path, options: str = "mode=755") -> None:
    folder.mkdir(parents=True, exist_ok=True)
    mount("-t", "tmpfs", "-o", options, USER, folder)


def show_needed_paths(scratch: Path) -> None:
    """Covers the shared and the closed folders with empty ones, and puts the needed paths back."""
    sources = {path: pin(path) for path in needed_paths()}
    (scratch / "tmp").mkdir()
    (scratch / "tmp").chmod(0o1777)
    mount("--bind", scratch / "tmp", "/tmp")
    cover(Path("/dev/shm"), "mode=1777")

    for path in sorted({CARGO_HOME, *sources}):
        if closed := closed_parent(path):
            cover(closed)
        if path == CARGO_HOME:
            cover(path, f"mode=755,uid={USER_ID},gid={USER_ID}")
        elif not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            if sources[path].is_dir():
                path.mkdir()
            else:
                path.touch()
            mount("--rbind", sources[path], path)


def allow_downloads(cache: Path) -> None:
    """Puts a writable layer over one of cargo's caches."""
    upper = tempfile.mkdtemp(dir=CARGO_HOME)
    work = tempfile.mkdtemp(dir=CARGO_HOME)
    mount("-t", "overlay", "-o", f"lowerdir={cache},upperdir={upper},workdir={work}", USER, cache)
    for path, status in walk(cache):
        # chown copies a file into the layer, so the crates stay root's if the user can read them.
        is_crate = re.match(r"/(src|cache)/[^/]+/", path.removeprefix(str(cache)))
        if not (is_crate and status.st_mode & stat.S_IROTH):
            os.lchown(path, USER_ID, USER_ID)


def map_owner_to_user(folder: Path) -> None:
    """Shows root's files in a folder as the user's. On the disk they stay root's."""
    action = f"make an ID-mapped mount of {folder}"
    holder = ["unshare", "--user", "sh", "-c", "echo; read line"]
    with subprocess.Popen(holder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        next(iter(process.stdout or ()), None)
        for name in ("uid_map", "gid_map"):
            Path(f"/proc/{process.pid}/{name}").write_text(f"0 {USER_ID} 1")
        namespace = os.open(f"/proc/{process.pid}/ns/user", os.O_RDONLY)

    tree = checked(LIBC.open_tree(AT_FDCWD, bytes(folder), OPEN_TREE_CLONE | os.O_CLOEXEC), action)
    mapping = (ctypes.c_uint64 * 4)(MOUNT_ATTR_IDMAP, 0, 0, namespace)
    checked(LIBC.mount_setattr(tree, b"", AT_EMPTY_PATH, mapping, ctypes.sizeof(mapping)), action)
    checked(LIBC.move_mount(tree, b"", AT_FDCWD, bytes(folder), MOVE_MOUNT_F_EMPTY_PATH), action)


def add_account() -> None:
    HOME.mkdir()
    os.chown(HOME, USER_ID, USER_ID)
    for name, fields in (("passwd", f"{USER_ID}::{HOME}:/bin/sh"), ("group", "")):
        accounts = Path("/etc", name).read_text().rstrip("\n")
        (HOME / f".{name}").write_text(f"{accounts}\n{USER}:x:{USER_ID}:{fields}\n")
        mount("--bind", HOME / f".{name}", f"/etc/{name}")


def environment() -> dict[str, str]:
    kept = {name: value for name, value in os.environ.items() if not ROOT_VARIABLE.fullmatch(name)}
    # With a closed folder in PATH, a missing program would be reported as "Permission denied".
    folders = [folder for folder in os.get_exec_path() if not closed_parent(Path(folder, "any"))]
    return kept | {
        "HOME": str(HOME),
        "USER": USER,
        "LOGNAME": USER,
        "PATH": os.pathsep.join(folders),
        "CARGO_HOME": str(CARGO_HOME),
        "RUSTUP_HOME": str(RUSTUP_HOME),
    }


def execute_as_user(command: list[str], scratch: Path) -> None:
    os.umask(0o022)
    has_outside_target = not TARGET.is_relative_to(CLONE)
    if has_outside_target:
        TARGET.mkdir(parents=True, exist_ok=True)

    os.unshare(os.CLONE_NEWNS)
    mount("--make-rprivate", "/")
    show_needed_paths(scratch)
    for cache in filter(Path.exists, (CARGO_HOME / "registry", CARGO_HOME / "git")):
        allow_downloads(cache)
    if has_outside_target:
        map_owner_to_user(TARGET)
    add_account()

    os.chdir(CLONE)
    # Python ignores these signals, and the command would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    identity = [f"--reuid={USER_ID}", f"--regid={USER_ID}", "--clear-groups"]
    limits = ["--inh-caps=-all", "--bounding-set=-all", "--pdeathsig=TERM"]
    os.execvpe("setpriv", ["setpriv", *identity, *limits, "--", *command], environment())


def main(command: list[str]) -> int:
    if not command or os.geteuid():
        sys.exit("Usage, as root: .ci/as-user COMMAND...")
    # This process stays outside of the namespace, so that it never deletes through a mount.
    with user_owns_clone(), tempfile.TemporaryDirectory(prefix=f"{USER}-") as scratch:
        if not (child := os.fork()):
            try:
                execute_as_user(command, Path(scratch))
            except (OSError, AttributeError, subprocess.CalledProcessError) as error:
                print(f"The command cannot start as {USER}: {error}", file=sys.stderr, flush=True)
            finally:
                os._exit(125)

        def forward(number: int, _: object) -> None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(child, number)

        # The terminal sends Ctrl-C to the command too.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.signal(signal.SIGTERM, forward)
        signal.signal(signal.SIGHUP, forward)
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    return code if code >= 0 else 128 - code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
