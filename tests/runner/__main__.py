"""Runs one tier of the tests. The make targets of the same names install what it needs and then
call it.

build        Only compiles what the other tiers need. CI runs it while their tools are installed,
             so it uses only the standard library.
lint         Formatting, lints, types, licenses, features, workflows and the manual's site.
check        The linters, and the quick tests of the changed crates and their dependents.
test         Every test that needs only the clone: neither root nor a system package.
test-system  The suites that need heavy components or root. The variable SUITES selects some.
conformance  Everything that reads Kuma's test data and recordings.
ci-queue     The jobs of `conformance` and of `test-system --short` in a random order, within a time
             budget. With --full, all of them.
soak         The seeded and the slow tests, within a time budget. With --full, each at its full
             size, and also the system suites and reproducible packages.
bench        The benchmarks.
"""

import argparse
import math
import os
import platform
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, replace
from pathlib import Path

from . import (
    conformance,
    jobs,
    packaged,
    prerequisites,
    rust,
    soak,
    soak_plan,
    suites,
    targets,
    tools,
)
from .jobs import Job
from .prerequisites import ROOT, Need
from .report import Report
from .suites import GUI, SUITES

TOOLS = Path(sys.executable).parent
# `make check` leaves out tests that are recorded to take longer, in seconds.
QUICK = 5
SOAK_BUDGET = "2h"
# With jobs.OVERTIME_SECONDS, CI ends well within its limit of 90 minutes.
CI_BUDGET = "55m"
# Settings of the caller's shell that would change what the programs under test do.
FOREIGN_VARIABLE = re.compile(
    r"(?i:(http|https|all)_proxy)|(?!KUMA_DIR$)(KUMA|IKADA_API|IKADACTL|OTEL)_.*"
)
# A soak run continues only while these variables keep their values.
SOAK_SETTING = re.compile(r"(IKADA|PROPTEST)_.*|SEEDS|KUMA_DIR")
BENCHMARKS = [
    f"bench-{name}"
    for name in (
        "xds",
        "scale",
        "features",
        "policies",
        "store",
        "zones",
        "envoy",
        "opa",
        "rate-limit",
        "ca",
        "kubernetes",
    )
]
GUI_UNIT_TESTS = Job(
    "gui unit tests", ["npm", "run", "--silent", "test"], GUI, estimate=(4, 5), proof=" passed"
)


def git(*arguments: str) -> str | None:
    return prerequisites.output("git", "-C", str(ROOT), *arguments)


def seed() -> int:
    """Returns the first seed of randomized tests. In CI it comes from the commit hash, so that each
    commit tries other seeds.
    """
    commit = git("rev-parse", "HEAD") if os.environ.get("CI") else None
    return int(os.environ.get("IKADA_SEED") or (int(commit[:7], 16) if commit else 0))


def changed_files(base: str | None) -> list[str]:
    """Returns the files that differ from `base`, or else from the upstream branch, or else from the
    last commit.
    """
    base = base or (git("merge-base", "HEAD", "@{upstream}") or "HEAD").strip()
    changed = git("diff", "--name-only", "--no-renames", "-z", base, "--")
    if changed is None:
        sys.exit(
            f"git cannot compare the working tree with {base}. Name a commit: make check BASE=main"
        )
    return [
        name
        for name in (
            changed + (git("ls-files", "--others", "--exclude-standard", "-z") or "")
        ).split("\0")
        if name
    ]


def linter(name: str, *command: str | Path, seconds: float = 1) -> Job:
    return Job(name, list(map(str, command)), ROOT, estimate=(seconds, seconds))


def report_soak(run: soak.SoakRun, report: Report) -> None:
    print("", *run.summary(), sep="\n")
    for test in filter(run.batches, run.tests):
        cpu = sum(batch.cpu_seconds for batch in run.batches(test))
        report.jobs.append(
            replace(test.job, wall=run.seconds_of(test), cpu=cpu, failure=run.failure(test))
        )
    if missing := [test.job.name for test in run.tests if not run.batches(test)]:
        report.skipped["The run ended before they had a result."] += missing
        advice = "Raise BUDGET" if run.state.has_ended else "The same command continues the run"
        report.errors.append(f"{len(missing)} tests have no result. {advice}.")


@dataclass
class Run:
    report: Report
    only: str
    cores: float
    base: str | None
    short: bool
    # Tests that this machine cannot run fail the run, as CI wants it.
    no_skips: bool
    # The tests install these packages and start their programs, instead of those of the debug
    # build.
    packages: Path | None
    # The options of `soak` and `ci-queue`.
    budget_seconds: float
    is_full: bool
    # The options of `ci-queue`. Its budget counts from this Unix time.
    started: float
    has_conformance: bool

    def skip(self, todo: list[Job], reason: str) -> None:
        for job in todo:
            self.report.skipped[reason].append(job.name)

    def given(self, needs: tuple[Need, ...], todo: list[Job]) -> list[Job]:
        """Returns the jobs if this machine has what they need, and otherwise reports them as
        skipped.
        """
        if not (obstacle := prerequisites.obstacle(needs)):
            return todo
        self.skip(todo, obstacle)
        if self.no_skips:
            self.report.errors.append(f"IKADA_NO_SKIPS is set, and tests were skipped. {obstacle}")
        return []

    def build(self, packages: list[str]) -> list[rust.Test]:
        with self.report.phase("build"):
            return rust.build(packages)

    def everyday(self, tests: list[rust.Test]) -> list[Job]:
        """Returns the jobs of the tests that belong to no other tier."""
        for reason, target in rust.TARGET_OF_REASON.items():
            self.skip(
                [test.job() for test in tests if test.reason == reason],
                f"They run in `make {target}`.",
            )
        return [test.job() for test in tests if not test.reason]

    def selected(self, todo: list[Job]) -> list[Job]:
        self.skip(
            [job for job in todo if self.only not in job.name], f"Their names lack {self.only!r}."
        )
        return [job for job in todo if self.only in job.name]

    def prepare_environment(self) -> dict[str, Path]:
        """Sets the variables that all jobs inherit. Returns the folders that commands may name."""
        target = rust.target_directory()
        programs = packaged.programs(self.packages, target) if self.packages else target / "debug"
        for name in [name for name in os.environ if FOREIGN_VARIABLE.fullmatch(name)]:
            del os.environ[name]
        os.environ.update(IKADA_BIN_DIR=str(programs), PROPTEST_DISABLE_FAILURE_PERSISTENCE="1")
        if self.packages:
            print(f"The programs are those of {self.packages}.", flush=True)
            os.environ["IKADA_PACKAGES_DIR"] = str(self.packages)
        return {"target": target, "programs": programs}

    def queue(
        self, todo: list[Job], phase: str = "tests", budget: jobs.Budget | None = None
    ) -> None:
        first = str(seed())
        folders = self.prepare_environment()
        os.environ.update(IKADA_SEED=first, PROPTEST_RNG_SEED=first)
        chosen = [job.filled(seed=first, **folders) for job in self.selected(todo)]

        with self.report.phase(phase), tempfile.TemporaryDirectory(prefix="ikada-tests-") as logs:
            print(
                f"Running {len(chosen)} jobs on {self.cores:g} cores with IKADA_SEED={first}.",
                flush=True,
            )
            left_out = jobs.run(chosen, self.cores, Path(logs), self.report.add, budget)
        self.report.left_out += [job.name for job in left_out]

    def clippy(self, packages: list[str]) -> None:
        with self.report.phase("clippy"):
            if warnings := rust.lint(packages):
                self.report.errors.append(f"clippy: {warnings} warnings")

    def linters(self) -> list[Job]:
        scripts = sorted(
            path.relative_to(ROOT)
            for top in ("packaging", "crates/testing/bench")
            for path in (ROOT / top).rglob("*.sh")
        )
        mypy = (TOOLS / "mypy", "--no-error-summary", "--cache-dir={target}/mypy")
        # Jobs run without the caller's proxy settings, so the downloads come first.
        subprocess.run(["cargo", "fetch", "--quiet", "--locked"], cwd=ROOT, check=True)
        prerequisites.obstacle([tools.CARGO_DENY])
        prerequisites.obstacle([tools.ACTIONLINT])
        site = linter("site", sys.executable, "-m", "tests.runner.book", seconds=4)
        # Advisories have their own target: they need the network, and change without a commit.
        deny = linter(
            "cargo deny",
            tools.cargo_deny() or "",
            "--locked",
            "check",
            "licenses",
            "bans",
            "sources",
            seconds=9,
        )
        return [
            linter("rustfmt", "cargo", "fmt", "--all", "--check", seconds=8),
            linter("ruff format", TOOLS / "ruff", "format", "--check", "--quiet", "--no-cache"),
            linter("ruff check", TOOLS / "ruff", "check", "--quiet", "--no-cache"),
            linter("mypy", *mypy, seconds=25),
            linter(
                "oxlint",
                TOOLS.parent / "oidc/node_modules/.bin/oxlint",
                "--deny-warnings",
                "tests/fixtures/oidc",
            ),
            linter("biome", "npm", "run", "--prefix", GUI, "--silent", "lint"),
            linter("style", sys.executable, "-m", "tests.runner.style", seconds=4),
            linter("features", sys.executable, "-m", "tests.runner.workspace_hack", "check"),
            linter("rebuilds", sys.executable, "-m", "tests.runner.rebuilds", seconds=10),
            *self.given(
                (prerequisites.SHELLCHECK,),
                [linter("shellcheck", "shellcheck", ".ci/run", ".ci/as-user", *scripts)],
            ),
            *self.given((tools.CARGO_DENY,), [deny]),
            *self.given((tools.ACTIONLINT,), [linter("actionlint", tools.actionlint() or "")]),
            *self.given((tools.MDBOOK,), [site]),
        ]

    def build_all(self) -> None:
        with self.report.phase("build"):
            rust.cargo("build", [], "--bins")

    def lint(self) -> None:
        self.clippy([])
        self.queue(self.linters(), "linters")

    def check(self) -> None:
        packages = rust.affected(changed_files(self.base))
        print(f"Affected crates: {', '.join(packages) or 'none'}")
        todo = self.linters()
        if packages:
            self.clippy(packages)
            recorded = jobs.read_durations()
            for job in self.everyday(self.build(packages)):
                if (
                    job.name.startswith(rust.END_TO_END)
                    or recorded.get(job.name, job.estimate)[0] > QUICK
                ):
                    self.skip(
                        [job],
                        f"They start programs or take over {QUICK} s, and run in `make test`.",
                    )
                else:
                    todo.append(job)
        self.queue(todo + ([suites.GUI_TYPES, GUI_UNIT_TESTS] if "ikada-cp" in packages else []))

    def test(self) -> None:
        own = Job(
            "runner",
            [sys.executable, "-m", "pytest", "tests/runner"],
            ROOT,
            estimate=(10, 8),
            proof=" passed",
        )
        rows = Job(
            "every alert and finding has a row in the fault matrix",
            [sys.executable, "-m", "pytest", "tests/system/faults/test_coverage.py"],
            ROOT,
            proof=" passed",
        )
        examples = Job(
            "examples in doc comments",
            ["cargo", "test", "--locked", "--doc", "-pikada-send-sync", "-pikada-workspace-hack"],
            ROOT,
            estimate=(3, 3),
            proof="compile fail ... ok",
        )
        chaos = self.given(prerequisites.NAMESPACES, [suites.chaos(30, zones=False)])
        self.queue([*self.everyday(self.build([])), *chaos, GUI_UNIT_TESTS, own, rows, examples])

    def system_jobs(self, tests: list[rust.Test]) -> list[Job]:
        todo = []
        named = suites.named()
        for name, suite in SUITES.items():
            if not suite.has_form(self.short):
                continue
            own = [
                *(suite.short if self.short else suite.full),
                *(test.job() for test in tests if test.reason == suite.reason),
            ]
            if named and name not in named:
                self.skip(own, "SUITES leaves them out.")
            elif own:
                todo += self.given(suite.needs, own)
        tools.link_monitoring_programs()
        return todo

    def test_system(self) -> None:
        self.queue(self.system_jobs(self.build([])))

    def conformance_jobs(self, tests: list[rust.Test]) -> list[Job]:
        return [
            *(test.job() for test in tests if test.reason == rust.NEEDS_SHARED),
            *conformance.JOBS,
            *self.given(prerequisites.FIREWALL, [conformance.MADS_WITH_PROXIES]),
        ]

    def test_conformance(self) -> None:
        self.queue(self.conformance_jobs(self.build([])))

    def ci_queue(self) -> None:
        seconds_left = self.started + self.budget_seconds - time.time()
        budget = jobs.Budget(seed(), math.inf if self.is_full else time.monotonic() + seconds_left)

        tests = self.build([])
        todo = self.system_jobs(tests)
        if self.has_conformance:
            todo += self.conformance_jobs(tests)
        else:
            self.skip(self.conformance_jobs(tests), "NO_CONFORMANCE leaves them out.")
        self.queue(todo, budget=budget)

    def full_plan(self, tests: list[rust.Test]) -> list[soak.SoakTest]:
        reproducible = soak_plan.make("reproducible", f"PACKAGES={self.packages or ''}")
        slow = [test.job() for test in tests if test.reason == rust.SOAK]
        todo = [
            *(replace(job, timeout=soak_plan.FULL_TIMEOUT_SECONDS) for job in slow),
            *self.system_jobs(tests),
            *self.given(suites.MESH_CHAOS, [soak_plan.LONG_CHAOS]),
            *self.given((prerequisites.shared_folder("recorded"),), [soak_plan.RECORDED_REQUESTS]),
            *self.given(targets.table()["reproducible"].needs, [reproducible]),
            soak_plan.simulation(),
        ]
        return list(map(soak.SoakTest, self.selected(todo)))

    def budgeted_plan(self, tests: list[rust.Test]) -> list[soak.SoakTest]:
        self.report.skipped["They run in `make soak FULL=1`."] += [
            "the seeded tests at their full size",
            "the full system suites",
            soak_plan.RECORDED_REQUESTS.name,
            "make reproducible",
        ]
        return [
            test
            for test, needs in soak_plan.budgeted(tests)
            if self.selected([test.job]) and self.given(needs, [test.job])
        ]

    def soak_fingerprint(self) -> str:
        settings = sorted(item for item in os.environ.items() if SOAK_SETTING.fullmatch(item[0]))
        tarball = packaged.tarball(self.packages).read_bytes() if self.packages else b""
        return soak.digest(f"{soak.source_fingerprint(ROOT)} {settings}".encode() + tarball)

    def run_soak(self) -> None:
        fingerprint = self.soak_fingerprint()
        first_seed = seed() if os.environ.get("IKADA_SEED") else None
        tests = self.build([])
        plan = self.full_plan(tests) if self.is_full else self.budgeted_plan(tests)
        if any(test.job.name == "make sim" for test in plan):
            with self.report.phase("build the simulation"):
                # If this fails, so does the simulation's first batch.
                subprocess.run(soak_plan.simulation("SEEDS=0").command, cwd=ROOT, check=False)

        folders = self.prepare_environment()
        plan = [replace(test, job=test.job.filled(**folders)) for test in plan]
        # Each selection has its own state, so that a run of one test keeps that of a long run.
        selection = soak.digest(repr((self.is_full, self.only, suites.named())).encode())[:8]
        folder = folders["target"] / "soak-runs" / selection
        budget = math.inf if self.is_full else self.budget_seconds
        with (
            self.report.phase("tests"),
            soak.open_run(plan, budget, folder, fingerprint, first_seed) as run,
        ):
            try:
                run.run()
            finally:
                report_soak(run, self.report)

    def bench(self) -> None:
        # A benchmark starts the programs that were compiled with it.
        os.environ.pop("IKADA_BIN_DIR", None)
        for target in BENCHMARKS:
            job = Job(f"make {target}", ["make", "--no-print-directory", target], ROOT)
            if self.selected([job]) and self.given(targets.table()[target].needs, [job]):
                with self.report.phase(target):
                    code = subprocess.run(job.command, cwd=ROOT, check=False).returncode
                _, wall, cpu = self.report.phases[-1]
                self.report.add(
                    replace(job, wall=wall, cpu=cpu, failure=f"exit code {code}" if code else None)
                )
        compiled = rust.target_directory() / f"{platform.machine()}-unknown-linux-gnu/dist"
        if (
            self.packages
            and self.report.jobs
            and (other := packaged.differing(self.packages, compiled))
        ):
            self.report.errors.append(
                f"the benchmarks measured this tree's {', '.join(other)}, which differ from those "
                f"in {self.packages}"
            )


TIERS = {
    "build": Run.build_all,
    "lint": Run.lint,
    "check": Run.check,
    "test": Run.test,
    "test-system": Run.test_system,
    "conformance": Run.test_conformance,
    "ci-queue": Run.ci_queue,
    "soak": Run.run_soak,
    "bench": Run.bench,
}


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("tier", choices=TIERS)
    parser.add_argument(
        "--only",
        default="",
        metavar="TEXT",
        help="run only the tests whose names contain this text",
    )
    parser.add_argument(
        "--short", action="store_true", help="run the short form of each suite of `test-system`"
    )
    parser.add_argument(
        "--base", metavar="COMMIT", help="what `check` compares the working tree with"
    )
    parser.add_argument(
        "--packages",
        type=Path,
        metavar="DIR",
        help="test these packages and their programs instead of the debug build",
    )
    parser.add_argument(
        "--cores",
        type=float,
        default=len(os.sched_getaffinity(0)),
        help="how many cores to keep busy [%(default)s]",
    )
    parser.add_argument(
        "--record",
        action="store_true",
        help="write the measured times to tests/runner/durations.json",
    )
    size = parser.add_mutually_exclusive_group()
    size.add_argument(
        "--budget",
        type=soak.duration,
        metavar="90s|30m|2h",
        help=f"how long `soak` [{SOAK_BUDGET}] or `ci-queue` [{CI_BUDGET}] starts tests",
    )
    size.add_argument("--full", action="store_true", help="run all tests, without a budget")
    parser.add_argument(
        "--started",
        type=float,
        default=time.time(),
        metavar="UNIX_TIME",
        help="when the budget of `ci-queue` began [now]",
    )
    parser.add_argument(
        "--no-conformance", action="store_true", help="run only the system suites in `ci-queue`"
    )
    options = parser.parse_args()
    is_ci_queue = options.tier == "ci-queue"
    if is_ci_queue and options.record:
        parser.error("--record belongs to `conformance` and `test-system --short`")
    if options.cores <= 0:
        parser.error("--cores must be positive")
    if options.packages:
        packaged.contents(options.packages)
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    report = Report(options.tier + ("-short" if options.short else ""))
    is_whole_tier = False
    try:
        no_skips = bool(os.environ.get("IKADA_NO_SKIPS"))
        packages = options.packages and options.packages.resolve()
        TIERS[options.tier](
            Run(
                report,
                options.only,
                options.cores,
                options.base,
                options.short or is_ci_queue,
                no_skips,
                packages,
                options.budget or soak.duration(CI_BUDGET if is_ci_queue else SOAK_BUDGET),
                options.full,
                options.started,
                not options.no_conformance,
            )
        )
        is_whole_tier = not (options.only or suites.named())
    except subprocess.CalledProcessError as error:
        report.errors.append(f"{shlex.join(map(str, error.cmd))}: exit code {error.returncode}")
    except KeyboardInterrupt:
        report.errors.append("the run was interrupted")
    if options.only and not (report.jobs or report.left_out or report.errors):
        report.errors.append(f"no test has {options.only!r} in its name")
    print("\n".join(report.summary()))
    if options.record:
        # The tests of `check` are a part of those of `test`.
        is_check = options.tier == "check"
        jobs.record_durations(
            "test" if is_check else report.tier, report.jobs, is_whole_tier and not is_check
        )
    return 1 if report.failures() else 0


if __name__ == "__main__":
    sys.exit(main())
