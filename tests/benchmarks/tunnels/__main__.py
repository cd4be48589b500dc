"""Measures the tunnels to a closed ingress. It needs root, OpenSSH, iperf3, wrk and nginx.

These parts compare a tunnel with an open ingress, and with `ssh -R` in front of one:

  throughput   one connection, on an unshaped link and at 1 Gbit/s
  requests     small requests for a second of CPU time
  connections  the round trips of a new connection, on links with a delay

These have one open ingress, and the bare tunnel processes of many closed zones:

  scale        its memory and idle CPU, with many connections
  refusals     garbage, replays and floods, with a cap on its memory

The carriers are the processes that a path to an open ingress does without: ssh and sshd, or both
tunnel processes and the open ingress's Envoy. The exit code is 1 if a goal is missed.
"""

import argparse
import asyncio
import os
import resource
import shutil
import signal
import sys
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path

from tests.system.harness import PROGRAMS, Node
from tests.system.harness.sandbox import fork_sandbox, new_folder

from ..scale import real_path
from .comparison import compare_connections, compare_requests, compare_throughput
from .crowd import Crowd
from .memory_cap import MemoryCap
from .paths import PathsMesh
from .refusals import measure_refusals
from .report import MIB, Goals
from .scale import measure_scale
from .sites import create_cloud

COMPARISONS = ("throughput", "requests", "connections")
PARTS = (*COMPARISONS, "scale", "refusals")


def run_comparisons(options: argparse.Namespace, folder: Path, goals: Goals) -> None:
    mesh = PathsMesh(folder)
    # This comes first, because a load leaves the pools of tunnels larger than they are at rest.
    if "connections" in options.only:
        compare_connections(mesh, options.rounds, options.burst, goals)
    if "throughput" in options.only:
        compare_throughput(mesh, options.rounds, options.seconds, goals)
    if "requests" in options.only:
        compare_requests(mesh, options.rounds, options.seconds, goals)


def run_scale(options: argparse.Namespace, folder: Path, goals: Goals) -> None:
    crowd = Crowd(folder, options.zones, options.connections, cap=None)
    asyncio.run(measure_scale(crowd, options.connections, options.idle_seconds, goals))


def run_refusals(options: argparse.Namespace, cap: MemoryCap, folder: Path, goals: Goals) -> None:
    crowd = Crowd(folder, options.zones, 0, cap)
    measure_refusals(crowd, cap, options.flood, options.flood_seconds, goals)


def in_sandbox(measure: Callable[[Path, Goals], None]) -> bool:
    """Returns whether the goals are met. All programs end with the sandbox."""
    folder = new_folder()
    sandbox = fork_sandbox()
    if not sandbox:
        goals = Goals()
        is_complete = False
        try:
            create_cloud()
            measure(folder, goals)
            is_complete = True
        except Exception:  # noqa: BLE001
            traceback.print_exc()
        finally:
            goals.print()
            os._exit(0 if is_complete and goals.are_met() else 1)

    try:
        _, status = os.waitpid(sandbox, 0)
    except BaseException:
        os.kill(sandbox, signal.SIGKILL)
        raise

    if status:
        print(f"\nThe logs are in {folder}.")
    else:
        shutil.rmtree(folder)
    return not status


def positive(text: str) -> int:
    if (number := int(text)) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return number


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )

    def add_number(flag: str, default: int, meaning: str) -> None:
        parser.add_argument(flag, type=positive, default=default, help=f"{meaning} [{default}]")

    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="default: all")
    parser.add_argument(
        "--node-programs",
        type=real_path,
        default=PROGRAMS,
        help="the folder of ikada-cp and ikadactl, which carry no call and need no optimization; "
        "default: that of ikada-dp, which IKADA_BIN_DIR names",
    )
    add_number("--rounds", 3, "the turns of each path in a comparison")
    add_number("--seconds", 2, "the length of a turn")
    add_number("--burst", 32, "the connections that are opened at once")
    add_number("--zones", 200, "the closed zones of one ingress")
    add_number("--connections", 10_000, "the connections that it holds")
    add_number("--idle-seconds", 10, "how long its idle CPU is measured")
    add_number("--memory", 256, "its cap during the floods, in MiB")
    add_number("--flood", 4000, "the connections that a flood keeps open")
    add_number("--flood-seconds", 6, "the length of each flood")
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    Node.programs = options.node_programs
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    # The closed ingresses would dial through it.
    for name in ("HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"):
        os.environ.pop(name, None)

    results = []
    if set(COMPARISONS) & set(options.only):
        results.append(in_sandbox(partial(run_comparisons, options)))
    if "scale" in options.only:
        results.append(in_sandbox(partial(run_scale, options)))
    if "refusals" in options.only:
        cap = MemoryCap(options.memory * MIB)
        with cap.created():
            results.append(in_sandbox(partial(run_refusals, options, cap)))
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
