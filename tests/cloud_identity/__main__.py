"""Proxies that join with a JWT or an IAM role, and records in Route 53. It runs real programs, in a
network without a route out.

moto stands in for AWS, with its check of signatures turned on. The issuer and the metadata services
are this suite's own."""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

HERE = Path(__file__).absolute().parent
sys.path += [str(HERE.parent / "faults"), str(HERE.parent / "runner")]
PARTS = ("jwt", "aws")


def run_inside(folder: Path, part: str) -> None:
    import with_aws
    import with_jwt
    from bed import run

    run("ip", "link", "set", "lo", "up")
    run("mount", "-t", "tmpfs", "tmpfs", "/dev/shm")
    for name in [name for name in os.environ if name.startswith(("AWS_", "ACTIONS_"))]:
        del os.environ[name]
    os.environ |= {"HOME": str(folder), "AWS_EC2_METADATA_DISABLED": "true"}
    began = time.monotonic()
    for step in (with_aws if part == "aws" else with_jwt).steps(folder):
        print(f"ok {time.monotonic() - began:5.1f} s  {step}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "part", nargs="?", choices=PARTS, help="run only this part; jwt needs no moto"
    )
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.inside:
        run_inside(options.inside, options.part)
        return 0
    user = ["--user", "--map-root-user"] if os.geteuid() else []
    for part in [options.part] if options.part else PARTS:
        folder = tempfile.mkdtemp(prefix="ikada-cloud-")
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
        if subprocess.run(
            [*unshare, sys.executable, str(HERE), f"--inside={folder}", part], check=False
        ).returncode:
            print(f"FAILED {part}. The logs are in {folder}.")
            return 1
        shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
