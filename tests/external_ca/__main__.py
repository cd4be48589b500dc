"""Real Envoys with certificates from a real Vault, and from moto in place of AWS Private CA. Each
scenario has a network without a route out.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

HERE = Path(__file__).absolute().parent
sys.path.append(str(HERE.parent / "faults"))

import bench
import with_aws
import with_vault
from bed import run

SCENARIOS = {**with_vault.SCENARIOS, **with_aws.SCENARIOS}


def run_inside(folder: Path, name: str, proxies: int) -> None:
    run("ip", "link", "set", "lo", "up")
    # The token of a service account has a fixed place below /run.
    for shared in ("/dev/shm", "/run"):
        run("mount", "-t", "tmpfs", "tmpfs", shared)
    for variable in [
        variable for variable in os.environ if variable.startswith(("AWS_", "VAULT_"))
    ]:
        del os.environ[variable]
    os.environ |= {"HOME": str(folder), "AWS_EC2_METADATA_DISABLED": "true"}
    if name == "bench":
        return bench.compare(folder, proxies)
    began = time.monotonic()
    for step in SCENARIOS[name](folder):
        print(f"ok {time.monotonic() - began:5.1f} s  {name}: {step}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "names",
        nargs="*",
        help=f"run only these of {', '.join(SCENARIOS)}; `bench` runs the benchmark",
    )
    parser.add_argument(
        "--proxies",
        type=int,
        default=10_000,
        help="the simulated proxies of the benchmark [%(default)s]",
    )
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := set(options.names) - {*SCENARIOS, "bench"}:
        parser.error(f"there is no scenario {', '.join(sorted(unknown))}")
    if options.inside:
        run_inside(options.inside, options.names[0], options.proxies)
        return 0
    unshare = [
        "unshare",
        *(["--user", "--map-root-user"] if os.geteuid() else []),
        "--net",
        "--mount",
        "--pid",
        "--fork",
        "--kill-child",
        "--mount-proc",
    ]
    has_failed = False
    for name in options.names or SCENARIOS:
        folder = tempfile.mkdtemp(prefix="ikada-external-ca-")
        if subprocess.run(
            [
                *unshare,
                sys.executable,
                HERE,
                f"--inside={folder}",
                f"--proxies={options.proxies}",
                name,
            ],
            check=False,
        ).returncode:
            has_failed = True
            print(f"FAILED {name}. The logs are in {folder}.", flush=True)
        else:
            shutil.rmtree(folder)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
