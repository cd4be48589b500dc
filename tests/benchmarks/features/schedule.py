"""Divides the rows into groups, and runs each group in a sandbox of its own.

The rows of a group share one start of their setup. Groups share only the filled stores, so several
can run at once. CPU time and memory are read for each process, and do not include a neighbour's.
"""

import argparse
import contextlib
import json
import os
import shutil
import sys
import traceback
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass
from http.client import HTTPException
from pathlib import Path
from typing import NoReturn

from tests.system.harness import Failure
from tests.system.harness.sandbox import fork_sandbox

from ..company import Company
from .feature import Feature, SetupName
from .kuma import KumaSetup
from .measurement import Costs, measure, one_line
from .report import cpu_cell
from .setups import SETUPS, CompanyFolder, Setup

SETUP_ERRORS = (Failure, OSError, HTTPException, AssertionError)


@dataclass(frozen=True)
class RowGroup:
    size: int
    setup: SetupName
    is_kuma: bool
    # A group without rows only fills the setup's store.
    features: list[Feature]


def by_start(features: Iterable[Feature]) -> Iterator[list[Feature]]:
    """Splits the rows of one setup wherever they need new nodes."""
    group: list[Feature] = []
    for feature in features:
        if group and (feature.is_first or group[-1].spoils):
            yield group
            group = []
        group.append(feature)
    if group:
        yield group


class GroupRun:
    """A group in a child process, which adds a line to a file after each row."""

    def __init__(self, group: RowGroup, options: argparse.Namespace, folder: Path) -> None:
        self.group = group
        self.options = options
        self.folder = folder
        self.lines = folder / "costs.jsonl"
        self.setup: Setup | None = None
        self.start_failure = ""

    def launch(self) -> int:
        """Returns the id of the process."""
        self.folder.mkdir()
        self.lines.touch()
        return fork_sandbox() or self.run_and_exit()

    def costs(self) -> dict[str, Costs]:
        rows = map(json.loads, self.lines.read_text().splitlines())
        return {row["name"]: Costs(**row["costs"]) for row in rows}

    def run_and_exit(self) -> NoReturn:
        code = 1
        try:
            with contextlib.closing(self):
                self.run()
            code = 0
        except Exception:  # noqa: BLE001
            traceback.print_exc()
        finally:
            os._exit(code)

    def run(self) -> None:
        group = self.group
        if not group.features:
            self.new_setup().fill_store()

        for feature in group.features:
            costs = self.measure(feature)
            with self.lines.open("a") as lines:
                print(json.dumps({"name": feature.name, "costs": asdict(costs)}), file=lines)
            sys.stderr.write(
                f"{group.size:,} services, {'Kuma, ' * group.is_kuma}{group.setup}: "
                f"{feature.name}  {cpu_cell(costs)} CPU s in {costs.wall:.1f} s {costs.failure}\n"
            )

    def new_setup(self) -> Setup:
        options = self.options
        kept = CompanyFolder(Company(self.group.size, options.seed), options.programs, options.work)
        if self.group.is_kuma:
            return KumaSetup(kept, self.folder, self.group.setup, options.kuma_cp)
        return SETUPS[self.group.setup](kept, self.folder)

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

    def measure(self, feature: Feature) -> Costs:
        """After an error or a timeout, the next row gets new nodes."""
        profile = None
        if self.options.perf and not self.group.is_kuma:
            profile = self.options.perf / f"{feature.name}.{self.group.size}"

        try:
            costs = measure(feature, self.running_setup(), self.options.limit, profile)
        except SETUP_ERRORS as error:
            self.close()
            return Costs(failure=one_line(str(error)))

        if costs.has_timed_out:
            self.close()
        return costs

    def close(self) -> None:
        if self.setup:
            self.setup.close()
        self.setup = None

    def clean_up(self, has_crashed: bool) -> None:
        """Keeps the logs of a group that has failed."""
        if has_crashed or any(costs.failure for costs in self.costs().values()):
            print(f"The logs are in {self.folder}.", file=sys.stderr)
        else:
            shutil.rmtree(self.folder)
