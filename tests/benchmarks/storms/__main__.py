"""Causes storms of reconnects among three nodes with a CPU quota each, so that a small machine
stands for a large mesh. It needs root, nftables and ss.

  return   no storm: the nodes' CPU time for a proxy that returns, and for a new one
  start    all proxies start at the same instant
  outage   no simulated proxy reaches a node for a while
  leader   the leader is killed
  power    all nodes are killed, and one returns late
  rolling  one node after the other restarts

They run in this order on one mesh. A storm fails if it does not end, the number of configured
proxies falls, there is an election other than that for a lost leader, a call fails, a denial takes
over 5 s, or a proxy is deleted. The exit code is then 1. The baseline's failures do not count.
"""

import argparse
import json
import os
import resource
import shutil
import signal
import sys
import traceback
from contextlib import nullcontext
from dataclasses import asdict
from pathlib import Path
from typing import NoReturn

from tests.system.harness import ENVOY, PROGRAMS, Failure
from tests.system.harness.sandbox import fork_sandbox, new_folder

from ..load_generator import proxies_per_connection
from ..scale import real_path
from .cluster import NODES
from .faults import STORMS
from .mesh import StormMesh
from .quota import CpuQuotas
from .results import RunResults, StormRow, is_slower
from .returns import measure_return
from .watch import StormWatch

PARTS = ["return", *STORMS]
# Without a quota, these must be no slower than with the baseline.
COMPARED_STORMS = ("start", "leader")
# The nodes use this much of a calibrated quota at rest.
RESTING_USE = 0.8
# Each simulated proxy uses this many other services.
SERVICES_IN_USE = 20


def choose_quotas(mesh: StormMesh, storms: list[str], notes: list[str]) -> dict[str, float]:
    """Returns the cores of a node in each storm."""
    if mesh.options.cpu_share:
        return dict.fromkeys(storms, mesh.options.cpu_share)

    rest = mesh.measure_rest(any(STORMS[name].loses_node for name in storms))
    quota = rest.all_nodes / RESTING_USE
    notes.append(f"The busiest of three nodes uses {rest.all_nodes:.3f} cores at rest.")
    if rest.after_loss is None:
        return dict.fromkeys(storms, quota)

    verdict = "too little" if rest.after_loss >= quota else "enough"
    notes.append(
        f"After the loss of a node it uses {rest.after_loss:.3f}, for which the quota of "
        f"{quota:.3f} is {verdict}. Storms that lose a node have a quota for that use."
    )
    after_loss = rest.after_loss / RESTING_USE
    return {name: after_loss if STORMS[name].loses_node else quota for name in storms}


def run_storm(mesh: StormMesh, name: str, cores: float | None, notes: list[str]) -> StormRow:
    storm = STORMS[name]
    mesh.restore(storm.begins_with_proxies)

    row = StormRow(name)
    watch = StormWatch(mesh, row)
    if mesh.quotas and cores:
        row.quota = mesh.quotas.limit(cores)
        if row.quota > cores * 1.05:
            notes.append(f"The quota of {cores:.3f} for {name} needs a longer --cpu-period.")

    mesh.print_progress(f"the storm {name} begins")
    watch.run(storm.cause)
    mesh.needs_rebalance = storm.begins_with_proxies or row.seconds is None
    return row


def run_parts(mesh: StormMesh, results: RunResults) -> None:
    mesh.start()
    if "return" in mesh.options.only:
        results.return_cost = measure_return(mesh)
        mesh.print_progress(str(results.return_cost))

    storms = [name for name in STORMS if name in mesh.options.only]
    if not storms:
        return

    mesh.start_traffic()
    quotas = choose_quotas(mesh, storms, results.notes) if mesh.quotas else {}
    for note in results.notes:
        mesh.print_progress(note)

    for name in storms:
        results.rows.append(run_storm(mesh, name, quotas.get(name), results.notes))
        mesh.print_progress(str(results.rows[-1]))


def run_in_sandbox(
    options: argparse.Namespace, programs: Path, file: Path, quotas: CpuQuotas | None
) -> NoReturn:
    """Saves the results in the file. Its exit ends all programs, and the firewall with them."""
    results = RunResults(str(programs))
    try:
        most_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
        run_parts(StormMesh(options, programs, file.parent, quotas), results)
        results.error = ""
    except Exception as error:  # noqa: BLE001
        traceback.print_exc()
        results.error = " ".join(f"{type(error).__name__}: {error}".split())
    finally:
        try:
            results.save(file)
        finally:
            os._exit(0)


def measure(options: argparse.Namespace, programs: Path, folder: Path) -> RunResults:
    """The cgroups belong to this process, because it outlasts the nodes."""
    folder.mkdir(parents=True)
    file = folder / "results.json"
    RunResults(str(programs)).save(file)

    quotas = None if options.no_quota else CpuQuotas(NODES, options.cpu_period)
    with quotas.created() if quotas else nullcontext():
        sandbox = fork_sandbox()
        if not sandbox:
            run_in_sandbox(options, programs, file, quotas)
        try:
            os.waitpid(sandbox, 0)
        except BaseException:
            os.kill(sandbox, signal.SIGKILL)
            raise

    results = RunResults.load(file)
    print(f"\n{results}\n", flush=True)
    return results


def compare(results: RunResults, baseline: RunResults) -> bool:
    """Prints the times of both, and returns whether a storm was slower than with the baseline."""
    has_slower = False
    for row, base in zip(results.rows, baseline.rows, strict=False):
        if row.storm in COMPARED_STORMS and row.seconds is not None and base.seconds is not None:
            verdict = "ok"
            if is_slower(row.seconds, base.seconds):
                verdict = "FAILED: slower"
                has_slower = True
            print(f"{row.storm}: {row.seconds:.1f} s, the baseline {base.seconds:.1f} s: {verdict}")
    return has_slower


def new_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="tests.benchmarks.storms",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )

    def add_number(flag: str, kind: type, default: float, meaning: str) -> None:
        parser.add_argument(
            flag, type=kind, default=default, metavar="N", help=f"{meaning}; default: %(default)s"
        )

    def add_path(flag: str, meaning: str, default: object = None) -> None:
        parser.add_argument(flag, type=real_path, default=default, metavar="PATH", help=meaning)

    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="default: all")
    add_path("--programs", "the folder with ikada-cp, ikada-dp and ikada-loadgen", PROGRAMS)
    add_path("--loadgen", "another ikada-loadgen, to measure the programs of an earlier release")
    add_path("--baseline", "also measure the ikada-cp and ikada-dp in this folder, and compare")
    add_path("--keep", "a new folder for the data and logs, which stays")
    add_path("--json", "default: %(default)s", "target/bench/storms.json")

    quota = parser.add_mutually_exclusive_group()
    quota.add_argument(
        "--cpu-share",
        type=float,
        metavar="CORES",
        help="the quota of each node; default: so that the busiest uses 80%% of it at rest",
    )
    quota.add_argument("--no-quota", action="store_true", help="do not limit the nodes")
    add_number("--cpu-period", int, 20, "the period of the quota, in milliseconds")
    add_number("--rest-seconds", int, 15, "the shortest measurement at rest")

    add_number("--proxies", int, 3000, "the simulated proxies")
    parser.add_argument(
        "--services", type=int, metavar="N", help="default: a third of the proxies, at most 1,000"
    )
    add_number("--stock-envoys", float, 0.1, "the share of the proxies that dial as Envoy does")
    add_number("--old-sidecars", float, 0.1, "the share of the proxies with another generator")
    add_number("--churn", float, 0.5, "the changes of instances a second")
    parser.add_argument(
        "--raft-profile", choices=["lan", "wan"], default="lan", help="default: %(default)s"
    )

    add_number("--outage-seconds", int, 35, "the shortest outage; it lasts until all have noticed")
    add_number("--late-seconds", int, 30, "how long after the election the late node starts")
    add_number("--timeout", int, 900, "the longest wait, in seconds")
    add_number("--stall-timeout", int, 120, "the same while no further proxy is configured")
    return parser


def arguments() -> argparse.Namespace:
    parser = new_parser()
    options = parser.parse_args()
    options.loadgen = options.loadgen or options.programs / "ikada-loadgen"
    options.services = options.services or min(1000, options.proxies // 3)
    options.per_connection = proxies_per_connection(options.proxies)

    if not SERVICES_IN_USE < options.services <= options.proxies:
        parser.error(f"there must be over {SERVICES_IN_USE} services, with a proxy for each")
    if options.per_connection > 1 and (options.stock_envoys or options.old_sidecars):
        parser.error(
            "so many proxies share connections: raise the limit of open files, "
            "or set --stock-envoys and --old-sidecars to 0"
        )
    if options.cpu_share is not None and options.cpu_share <= 0:
        parser.error("--cpu-share must be above 0")
    if not 1 <= options.cpu_period <= 1000:
        parser.error("--cpu-period must be from 1 to 1000")
    if options.keep and options.keep.exists():
        parser.error(f"{options.keep} exists already")

    folders = filter(None, [options.programs, options.baseline])
    programs = [folder / name for folder in folders for name in ("ikada-cp", "ikada-dp")]
    for program in [*programs, options.loadgen, ENVOY]:
        if not program.is_file():
            parser.error(f"{program} does not exist")
    return options


def main() -> int:
    options = arguments()
    # Leaving through the exception ends the sandbox, and removes the cgroups.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: sys.exit(1))
    folder = options.keep or new_folder()
    print(
        f"{options.proxies:,} proxies of {options.services:,} services, {os.cpu_count()} cores. "
        f"The logs are in {folder}.",
        flush=True,
    )

    try:
        runs = [measure(options, options.programs, folder / "new")]
        if options.baseline:
            runs.append(measure(options, options.baseline, folder / "old"))
    except (Failure, OSError) as error:
        print(f"The run has ended early: {error}.")
        return 1

    options.json.parent.mkdir(parents=True, exist_ok=True)
    options.json.write_text(json.dumps([asdict(run) for run in runs], indent=1))

    has_failed = runs[0].has_failed()
    if options.baseline and options.no_quota:
        has_failed |= compare(*runs)
    if not has_failed and not options.keep:
        shutil.rmtree(folder)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
