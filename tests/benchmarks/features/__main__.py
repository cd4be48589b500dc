"""Times every command of ikadactl and every route of the GUI in the mesh of a generated company.

The table begins with the worst gap, which is a cost divided by its target. The targets are:

  - Ten times the size costs at most 13 times the CPU time and memory.
  - A job takes at most a fifth of Kuma's CPU time.
  - An answer about one service or policy takes 0.2 CPU seconds.
  - `apply`, `diff` or `--prune` of all files takes 10 CPU seconds, or 2 if nothing has changed.
  - Work that nobody waits for ends within 0.2 CPU seconds.
  - A command is not silent on a terminal for over 2 s.

A cell has the cost of the nodes + that of ikadactl. The nodes' includes what they do afterwards,
and leaves out what they use at rest. Memory is the peak at the largest size. `>` marks a row that
has timed out, which is not tried at larger sizes, and `!` one that has failed. A share of Kuma's
time has `<` if Kuma has timed out, and `>` if its time is too short to measure.

A row named `.first` asks nodes that have just started, and one named `.abandoned` kills its client.
Before any other, a permission of another service changes. The exit code is 1 if a row has failed.
"""

import argparse
import contextlib
import json
import os
import shlex
import shutil
import signal
import sys
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path

from tests.system.harness import PROGRAMS
from tests.system.harness.sandbox import new_folder

from ..company import MIN_SERVICES, Company
from ..scale import real_path
from .feature import Feature, SetupName
from .measurement import client_command
from .report import FeatureResult, table, worst_first
from .schedule import GroupRun, RowGroup, by_start
from .setups import SETUPS, CompanyFolder
from .table import FEATURES

# Their nodes dial addresses and ports that may be in use on this machine.
NEED_A_SANDBOX = (SetupName.ZONES, SetupName.CONNECTED)


class BenchmarkRun:
    def __init__(self, options: argparse.Namespace, folder: Path) -> None:
        self.options = options
        self.folder = folder
        self.results = {feature.name: FeatureResult(feature) for feature in FEATURES}
        # By the id of the process.
        self.running: dict[int, GroupRun] = {}
        self.has_crashed = False
        if options.resume and options.json.exists():
            self.load()

    def load(self) -> None:
        saved = json.loads(self.options.json.read_text())
        if saved["seed"] != self.options.seed:
            sys.exit(f"{self.options.json} is from a run with the seed {saved['seed']}.")
        for row in saved["rows"]:
            if result := self.results.get(row["name"]):
                result.load(row)

    def save(self, run: GroupRun) -> None:
        for name, costs in run.costs().items():
            self.results[name].by_size(run.group.is_kuma)[run.group.size] = costs
        if run.group.features:
            rows = [result.to_json() for result in worst_first(self.results.values())]
            saved = {"seed": self.options.seed, "rows": rows}
            self.options.json.write_text(json.dumps(saved, indent=1))

    def is_due(self, feature: Feature, size: int, is_kuma: bool) -> bool:
        by_size = self.results[feature.name].by_size(is_kuma)
        has_timed_out = any(it.has_timed_out for other, it in by_size.items() if other < size)
        return size not in by_size and not has_timed_out and (feature.in_kuma or not is_kuma)

    def groups_of(self, size: int, setup: SetupName) -> Iterator[RowGroup]:
        chosen = [it for it in self.options.features if it.setup == setup]
        if self.options.fill:
            if chosen:
                yield RowGroup(size, setup, is_kuma=False, features=[])
            return

        has_kuma = self.options.kuma_cp and size <= self.options.kuma_up_to
        for is_kuma in (True, False) if has_kuma else (False,):
            for features in by_start(it for it in chosen if self.is_due(it, size, is_kuma)):
                yield RowGroup(size, setup, is_kuma, features)

    def wait_for_a_group(self) -> None:
        pid, status = os.wait()
        run = self.running.pop(pid)
        self.save(run)
        run.clean_up(has_crashed=bool(status))
        self.has_crashed |= bool(status)

    def measure_all(self) -> None:
        # The last setups have the longest groups, which should not be left for the end.
        setups = [(size, name) for size in self.options.sizes for name in reversed(SetupName)]
        groups = (group for size, name in setups for group in self.groups_of(size, name))
        try:
            for number, group in enumerate(groups):
                run = GroupRun(group, self.options, self.folder / str(number))
                self.running[run.launch()] = run
                if len(self.running) == self.options.jobs:
                    self.wait_for_a_group()
            while self.running:
                self.wait_for_a_group()
        finally:
            for pid, run in self.running.items():
                os.kill(pid, signal.SIGKILL)
                self.save(run)

    def has_failed(self) -> bool:
        costs = (costs for it in self.results.values() for costs in it.ikada.values())
        return self.has_crashed or any(it.failure for it in costs)


def run_benchmark(options: argparse.Namespace, folder: Path) -> int:
    for output in filter(None, [options.json.parent, options.perf]):
        output.mkdir(parents=True, exist_ok=True)

    run = BenchmarkRun(options, folder)
    try:
        run.measure_all()
    finally:
        if not options.fill:
            print(table(list(run.results.values())), flush=True)
    return int(run.has_failed())


def serve(options: argparse.Namespace, folder: Path) -> int:
    company = Company(options.sizes[-1], options.seed)
    kept = CompanyFolder(company, options.programs, options.work)
    with contextlib.closing(SETUPS[options.serve](kept, folder / "nodes")) as setup:
        setup.start()
        for feature in options.features:
            if options.only and feature.setup == options.serve:
                print(f"# {feature.name}: {shlex.join(client_command(feature, setup))}")
        print(f"export IKADA_API_URL={setup.api} NODE_PID={setup.servers[0].pid}")
        print(*(f"{name.upper()}={value}" for name, value in setup.names.items()))
        print(f"# The GUI is at {setup.api}/gui/ until Ctrl-C.", flush=True)
        with contextlib.suppress(KeyboardInterrupt):
            signal.pause()
    return 0


def argument_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--sizes", type=int, nargs="+", default=[300, 3000, 10_000], help="services %(default)s")
    add("--seed", type=int, default=1, help="decides the company's shape [%(default)s]")
    add(
        "--only",
        nargs="+",
        metavar="PATTERN",
        help="the rows or setups with these names, in which * is any text [all]",
    )
    add("--skip", nargs="+", default=[], metavar="PATTERN", help="leave these out")
    add("--list", action="store_true", help="only list the rows")
    add(
        "--limit",
        type=float,
        default=60,
        metavar="SECONDS",
        help="the most CPU time of a row [%(default)s]",
    )
    add(
        "--programs",
        type=real_path,
        default=PROGRAMS,
        metavar="DIR",
        help="the folder with ikada-cp, ikadactl and ikada-loadgen",
    )
    add("--kuma-cp", type=real_path, metavar="FILE", help="also run it, and the kumactl beside it")
    add(
        "--kuma-up-to",
        type=int,
        default=10_000,
        metavar="SERVICES",
        help="the largest size for Kuma, which is filled anew for each run [%(default)s]",
    )
    add("--work", type=real_path, metavar="DIR", help="keep files and filled stores for later runs")
    add("--fill", action="store_true", help="measure nothing, and only fill the stores in --work")
    add("--jobs", type=int, default=1, help="setups at once, one for each idle core [%(default)s]")
    add("--json", type=real_path, default="target/bench/features.json", help="[%(default)s]")
    add("--resume", action="store_true", help="keep the results in that file, and add the others")
    add("--perf", type=real_path, metavar="DIR", help="record each row with perf, which slows it")
    add(
        "--serve",
        type=SetupName,
        nargs="?",
        const=SetupName.STORED,
        choices=[name for name in SetupName if name not in NEED_A_SANDBOX],
        help="measure nothing, and keep this setup of the largest size running [stored]",
    )
    return parser


def is_named(feature: Feature, patterns: list[str]) -> bool:
    return any(fnmatchcase(feature.name, it) or feature.setup == it for it in patterns)


def arguments() -> argparse.Namespace:
    parser = argument_parser()
    options = parser.parse_args()
    options.sizes = sorted(set(options.sizes))
    if options.sizes[0] < MIN_SERVICES:
        parser.error(f"a company needs at least {MIN_SERVICES} services")

    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    if options.fill and not options.work:
        parser.error("--fill needs --work")

    for pattern in (options.only or []) + options.skip:
        if not any(is_named(feature, [pattern]) for feature in FEATURES):
            parser.error(f"no row is named {pattern}; --list shows them")
    chosen = (it for it in FEATURES if is_named(it, options.only or ["*"]))
    options.features = [it for it in chosen if not is_named(it, options.skip)]

    programs = [options.programs / "ikada-cp", options.programs / "ikadactl"]
    if options.kuma_cp:
        programs += [options.kuma_cp, options.kuma_cp.with_name("kumactl")]
    for program in programs:
        if not options.list and not program.is_file():
            parser.error(f"{program} is missing")
    return options


def main() -> int:
    options = arguments()
    if options.list:
        for feature in options.features:
            print(f"{feature.name:40} {feature.setup:10} {feature.call}")
        return 0

    # Leaving through the exception kills the nodes, and keeps the results so far.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    folder = new_folder()
    options.work = options.work or folder / "work"
    try:
        return serve(options, folder) if options.serve else run_benchmark(options, folder)
    finally:
        for name in ("work", "nodes"):
            shutil.rmtree(folder / name, ignore_errors=True)
        # It stays if it has the logs of a failure.
        with contextlib.suppress(OSError):
            folder.rmdir()


if __name__ == "__main__":
    sys.exit(main())
