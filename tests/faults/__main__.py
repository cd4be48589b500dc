"""The fault matrix. Each row causes a real fault on real processes, and waits until
`ikadactl check` and the shipped alerts in a real Prometheus show it and nothing else. It then
follows their advice, and waits until they show nothing.

Rows with the same bed run one after the other on the same processes. Beds run side by side.
"""

import argparse
import importlib
import os
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import matrix
from bed import run
from matrix import ROWS, Row

for module in ("of_node", "of_credentials", "of_cluster", "of_proxies", "of_zones"):
    importlib.import_module(module)


def run_inside(folder: Path, rows: list[Row]) -> int:
    """Runs rows until one fails, and writes the name of each that passed to a file."""
    run("ip", "link", "set", "lo", "up")
    # libfaketime names its shared memory by process id, and `ip netns` keeps its files in /run.
    for shared in ("/dev/shm", "/run"):
        run("mount", "-t", "tmpfs", "tmpfs", shared)
    bed = None
    for row in rows:
        began = time.monotonic()
        try:
            if not bed:
                bed = row.bed(folder)
                bed.wait_until_healthy()
            row.run(bed)
        except Exception:  # noqa: BLE001
            findings = "".join(
                f"  {finding}\n" for finding in (bed.last.findings if bed and bed.last else [])
            )
            print(
                f"FAILED {row.name}\n{traceback.format_exc()}{findings}The logs are in {folder}.",
                flush=True,
            )
            return 1
        print(
            f"ok {time.monotonic() - began:5.1f} s  {row.name}: {' '.join(sorted(row.raises)) or 'nothing is raised'}",
            flush=True,
        )
        with (folder / "passed").open("a") as passed:
            print(row.name, file=passed)
    return 0


def run_bed(rows: list[Row]) -> list[str]:
    """Returns the rows that failed. After a failure, the other rows get a new bed."""
    names = [row.name for row in rows]
    failed = []
    user = ["--user", "--map-root-user"] if os.geteuid() else []
    while names:
        folder = Path(tempfile.mkdtemp(prefix="ikada-faults-"))
        (folder / "passed").touch()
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
        subprocess.run(
            [*unshare, sys.executable, str(Path(__file__).parent), f"--inside={folder}", *names],
            check=False,
        )
        names = names[len((folder / "passed").read_text().split()) :]
        if names:
            failed.append(names.pop(0))
        else:
            shutil.rmtree(folder)
    return failed


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "names",
        nargs="*",
        help="run only these rows, the rows of these beds, or those that raise these alerts or findings",
    )
    parser.add_argument("--short", action="store_true", help="run the few rows that CI runs")
    parser.add_argument(
        "--list",
        action="store_true",
        help="print the matrix, and fail if an alert or a finding has no row",
    )
    parser.add_argument(
        "--beds", type=int, default=6, help="how many beds run at a time [%(default)s]"
    )
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.list:
        for row in ROWS:
            print(f"{row.bed.__name__:12}{row.name:36}{' '.join(sorted(row.raises))}")
        for name, reason in matrix.NOT_CAUSED.items():
            print(f"{'':12}{'not caused':36}{name}: {reason}")
        print(*(gaps := matrix.gaps()), sep="\n")
        return 1 if gaps else 0
    names = {row.name: {row.name, row.bed.__name__, *row.raises} for row in ROWS}
    if unknown := set(options.names).difference(*names.values()):
        parser.error(f"no row has {', '.join(sorted(unknown))}; --list prints them")
    if options.inside:
        return run_inside(options.inside, [row for row in ROWS if row.name in options.names])
    rows = [
        row
        for row in ROWS
        if (row.is_short or not options.short)
        and (not options.names or names[row.name] & set(options.names))
    ]
    began = time.monotonic()
    beds = dict.fromkeys(row.bed for row in rows)
    with ThreadPoolExecutor(max(options.beds, 1)) as pool:
        failed = [
            name
            for names in pool.map(
                run_bed, ([row for row in rows if row.bed is bed] for bed in beds)
            )
            for name in names
        ]
    print(
        f"{len(rows) - len(failed)} rows passed and {len(failed)} failed in {time.monotonic() - began:.0f} s",
        *failed,
    )
    return 1 if failed or not rows else 0


if __name__ == "__main__":
    sys.exit(main())
