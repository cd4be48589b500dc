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
has timed out, which is not tried at larger sizes, and `!` one that has failed.

A row named `.first` asks nodes that have just started, and one named `.abandoned` kills its client.
Before any other, a permission of another service changes. The exit code is 1 if a row has failed.
"""

import argparse
import contextlib
import json
import shlex
import signal
import sys
import tempfile
from collections.abc import Callable
from fnmatch import fnmatchcase
from functools import partial
from http.client import HTTPException
from pathlib import Path

from tests.system.harness import PROGRAMS, Failure, enter_sandbox

from ..company import MIN_SERVICES, Company
from ..scale import real_path
from .feature import Feature, SetupName
from .kuma import KumaSetup
from .measurement import Costs, client_command, measure, one_line
from .report import FeatureResult, cpu_cell, table, worst_first
from .setups import SETUPS, CompanyFolder, Setup
from .table import FEATURES

# Their nodes dial addresses and ports that may be in use on this machine.
NEED_A_SANDBOX = (SetupName.ZONES, SetupName.CONNECTED)
SETUP_ERRORS = (Failure, OSError, HTTPException, AssertionError)


class SetupRows:
    """Runs rows in one setup. It starts that anew whenever a row needs it."""

    def __init__(self, new_setup: Callable[[], Setup], limit: float) -> None:
        self.new_setup = new_setup
        self.limit = limit
        self.setup: Setup | None = None
        self.start_failure = ""

    def running_setup(self) -> Setup:
        if self.start_failure:
            raise Failure(self.start_failure)
        if not self.setup:
            self.setup = self.new_setup()
            try:
                self.setup.start()
            except SETUP_ERRORS as error:
                self.start_failure = f"{error} (the setup has not started)"
                raise
        return self.setup

    def measure(self, feature: Feature, profile: Path | None) -> Costs:
        if feature.is_first and self.setup and self.setup.is_used:
            self.close()
        try:
            costs = measure(feature, self.running_setup(), self.limit, profile)
        except SETUP_ERRORS as error:
            self.close()
            return Costs(failure=one_line(str(error)))

        if feature.spoils or costs.has_timed_out:
            self.close()
        return costs

    def close(self) -> None:
        if self.setup:
            self.setup.close()
        self.setup = None


class BenchmarkRun:
    def __init__(self, options: argparse.Namespace, folder: Path) -> None:
        self.options = options
        self.folder = folder / "nodes"
        self.work = options.work or folder / "work"
        self.results = [FeatureResult(feature) for feature in FEATURES]
        if options.resume and options.json.exists():
            self.load()

    def load(self) -> None:
        saved = json.loads(self.options.json.read_text())
        if saved["seed"] != self.options.seed:
            sys.exit(f"{self.options.json} is from a run with the seed {saved['seed']}.")
        rows = {row["name"]: row for row in saved["rows"]}
        for result in self.results:
            if row := rows.get(result.feature.name):
                result.load(row)

    def save(self) -> None:
        rows = [result.to_json() for result in worst_first(self.results)]
        self.options.json.write_text(
            json.dumps({"seed": self.options.seed, "rows": rows}, indent=1)
        )

    def measure_setup(self, kept: CompanyFolder, name: SetupName, is_kuma: bool) -> None:
        size = kept.company.size
        new_setup: Callable[[], Setup] = partial(SETUPS[name], kept, self.folder)
        chosen = [it for it in self.results if it.feature in self.options.features]
        results = [it for it in chosen if it.feature.setup == name]
        if is_kuma:
            new_setup = partial(KumaSetup, kept, self.folder, name, self.options.kuma_cp)
            results = [it for it in results if it.feature.in_kuma]

        with contextlib.closing(SetupRows(new_setup, self.options.limit)) as rows:
            for number, result in enumerate(results, 1):
                by_size = result.kuma if is_kuma else result.ikada
                if size in by_size or any(costs.has_timed_out for costs in by_size.values()):
                    continue
                profile = None
                if self.options.perf and not is_kuma:
                    profile = self.options.perf / f"{result.feature.name}.{size}"

                costs = rows.measure(result.feature, profile)
                by_size[size] = costs
                self.save()
                print(
                    f"{size:,} services, {'Kuma, ' * is_kuma}{name} {number}/{len(results)}:",
                    f"{result.feature.name}  {cpu_cell(costs)} CPU s in {costs.wall:.1f} s",
                    costs.failure,
                    file=sys.stderr,
                )

    def measure_all(self) -> None:
        for size in self.options.sizes:
            kept = CompanyFolder(Company(size, self.options.seed), self.options.programs, self.work)
            for name in SetupName:
                self.measure_setup(kept, name, is_kuma=False)
                if self.options.kuma_cp and size <= self.options.kuma_up_to:
                    self.measure_setup(kept, name, is_kuma=True)


def serve(options: argparse.Namespace, folder: Path) -> None:
    company = Company(options.sizes[-1], options.seed)
    kept = CompanyFolder(company, options.programs, options.work or folder / "work")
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

    if options.serve:
        # Leaving through the exception kills the nodes.
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
        with tempfile.TemporaryDirectory() as folder:
            serve(options, Path(folder))
        return 0

    for output in filter(None, [options.json.parent, options.perf]):
        output.mkdir(parents=True, exist_ok=True)
    run = BenchmarkRun(options, enter_sandbox())
    try:
        run.measure_all()
    finally:
        print(table(run.results), flush=True)
    return int(any(costs.failure for it in run.results for costs in it.ikada.values()))


if __name__ == "__main__":
    sys.exit(main())
