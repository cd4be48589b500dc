"""Builds earlier releases from git, for the tests that upgrade them."""

import os
import re
import textwrap
from pathlib import Path

from .packages import PACKAGE_NAMES
from .programs import ROOT, TARGET, run

LAST_RELEASE = "06cfee43"


def build_release(commit: str) -> Path:
    """Returns the directory with the programs of a commit."""
    source = TARGET / "released" / commit
    print(f"Building the release {commit} in {source}", flush=True)
    source.mkdir(parents=True, exist_ok=True)
    run("git", "archive", f"--output={source}/source.tar", commit, cwd=ROOT)
    run("tar", "-xf", "source.tar", cwd=source)
    command = ["cargo", "build", "--locked", *(f"--package={name}" for name in PACKAGE_NAMES)]
    run(*command, cwd=source, env={"CARGO_TARGET_DIR": str(source / "target")})
    return source / "target/debug"


def last_release_programs() -> Path:
    """Returns the directory with the programs of the last release.

    It builds them unless IKADA_RELEASED_DIR is set. A build may download crates, so call this
    outside of a sandbox.
    """
    return Path(os.environ.get("IKADA_RELEASED_DIR") or build_release(LAST_RELEASE)).absolute()


def printed_steps(report: str) -> dict[str, str]:
    """Returns the text that a report of `ikadactl check --upgrade` says to add to each file."""
    blocks = re.findall(r"^To keep .*? (/etc/\S+) .*:\n((?:  .*\n)+)", report, re.MULTILINE)
    return {file: textwrap.dedent(text) for file, text in blocks}
