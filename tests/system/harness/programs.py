"""Where the programs under test are, and commands that run to their end."""

import os
import shlex
import subprocess
from collections.abc import Mapping
from pathlib import Path

from .waiting import Failure

ROOT = Path(__file__).absolute().parents[3]
TARGET = (ROOT / (os.environ.get("CARGO_TARGET_DIR") or "target")).resolve()
PROGRAMS = Path(os.environ.get("IKADA_BIN_DIR") or TARGET / "debug").absolute()
ENVOY = Path(os.environ.get("IKADA_ENVOY") or ROOT / ".venv/envoy").absolute()


def attempt(
    *command: object,
    env: Mapping[str, str] | None = None,
    stdin: str = "",
    cwd: Path | None = None,
    timeout: float | None = None,
) -> subprocess.CompletedProcess[str]:
    """Like `run`, but returns the exit code and both outputs of a command that may fail."""
    return subprocess.run(
        [str(word) for word in command],
        env={**os.environ, **(env or {})},
        input=stdin,
        cwd=cwd,
        timeout=timeout,
        capture_output=True,
        text=True,
        check=False,
    )


def run(
    *command: object,
    env: Mapping[str, str] | None = None,
    stdin: str = "",
    cwd: Path | None = None,
    timeout: float | None = None,
    check: bool = True,
    with_stderr: bool = False,
) -> str:
    """Returns the standard output. With `check`, an exit code other than 0 raises a `Failure`.

    `env` is added to this process's environment. `with_stderr` appends the standard error.
    """
    words = [str(word) for word in command]
    done = attempt(*words, env=env, stdin=stdin, cwd=cwd, timeout=timeout)
    output = done.stdout + done.stderr
    if check and done.returncode:
        raise Failure(f"{shlex.join(words)}: exit code {done.returncode}: {output}")
    return output if with_stderr else done.stdout


def ip(*commands: str) -> None:
    """Runs commands of `ip`, such as `link set lo up`."""
    for command in commands:
        run("ip", *command.split())
