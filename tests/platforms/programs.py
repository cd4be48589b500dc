"""Runs the programs for the scenarios. They end with the scenario's namespace of process ids."""

import os
import platform
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TARGET = (ROOT / (os.environ.get("CARGO_TARGET_DIR") or "target")).absolute()
PROGRAMS = Path(os.environ.get("IKADA_BIN_DIR") or TARGET / "debug").absolute()
API = "http://127.0.0.1:5681"
SECURE_API = "https://127.0.0.1:5682"


class Failure(Exception):
    pass


def expect(holds: object, problem: str) -> None:
    if not holds:
        raise Failure(problem)


def run(
    *command: object,
    env: dict[str, str] | None = None,
    cwd: Path = ROOT,
    stdin: str = "",
    fails_with: str = "",
) -> str:
    """Returns the output of a command. It must succeed, or fail with the text `fails_with`."""
    words = list(map(str, command))
    done = subprocess.run(
        words,
        env=os.environ | (env or {}),
        cwd=cwd,
        input=stdin,
        capture_output=True,
        text=True,
        check=False,
    )
    as_wanted = (
        done.returncode != 0 and fails_with in done.stderr if fails_with else done.returncode == 0
    )
    expect(
        as_wanted, f"{' '.join(words)}: exit code {done.returncode}:\n{done.stdout}{done.stderr}"
    )
    return done.stdout


def start_node(
    work: Path, *command: object, env: dict[str, str] | None = None
) -> subprocess.Popen[bytes]:
    """Starts a control plane and waits until it is ready. Its log is node.log."""
    with (work / "node.log").open("wb") as log:
        node = subprocess.Popen(
            list(map(str, command)), cwd=work, env=os.environ | (env or {}), stdout=log, stderr=log
        )
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    end = time.monotonic() + 300
    while node.poll() is None and time.monotonic() < end:
        try:
            direct.open("http://127.0.0.1:5680/ready", timeout=60).close()
            return node
        except OSError:
            time.sleep(0.3)
    raise Failure(f"the node did not become ready:\n{(work / 'node.log').read_text()}")


def package(programs: Path, out: Path, *options: object, fails_with: str = "") -> None:
    arch = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
    common = (
        f"--programs={programs}",
        f"--out={out}",
        f"--arch={arch}",
        "--compression=0",
        "--any-glibc",
    )
    run(sys.executable, ROOT / "packaging", *common, *options, fails_with=fails_with)
