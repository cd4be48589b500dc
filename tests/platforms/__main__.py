"""Tests what only some users build: the FIPS programs, the image on a base, and ikadactl for
Windows.

Each scenario first builds what it needs, unless IKADA_PLATFORM_DIR names a folder with those
programs. It then runs in a network namespace without a route out."""

import argparse
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import fips
import image
import windows
from programs import PROGRAMS, Failure, run

# Each scenario's build, which returns the folder of its programs, and its test, which also gets a
# temporary folder.
SCENARIOS: dict[str, tuple[Callable[[], Path], Callable[[Path, Path], None]]] = {
    "base-image": (lambda: PROGRAMS, image.test),
    "fips": (fips.build, fips.test),
    "windows": (windows.build, windows.test),
}


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("scenario", choices=SCENARIOS)
    parser.add_argument("--inside", type=Path, nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    build, test = SCENARIOS[options.scenario]
    if options.inside:
        run("ip", "link", "set", "lo", "up")
        test(*options.inside)
        print(f"{options.scenario}: passed")
        return 0
    programs = Path(os.environ.get("IKADA_PLATFORM_DIR") or build()).absolute()
    user = ["--user", "--map-root-user"] if os.geteuid() else []
    unshare = [
        "unshare",
        *user,
        "--net",
        "--mount",
        "--pid",
        "--fork",
        "--kill-child",
        "--mount-proc",
    ]
    with tempfile.TemporaryDirectory(prefix="ikada-platforms-") as work:
        return subprocess.run(
            [*unshare, sys.executable, *sys.argv, "--inside", programs, work], check=False
        ).returncode


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Failure as failure:
        sys.exit(f"failed: {failure}")
