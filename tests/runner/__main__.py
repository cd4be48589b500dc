"""Runs one tier of the tests. The make targets of the same names install what it needs and then call it.

check        Format, clippy and the quick tests of the changed crates and their dependents.
test         Linters and every test that needs only the clone.
conformance  Everything that reads Kuma's test data and recordings.
soak         Many simulation seeds, long chaos, slow tests, the packages on systemd machines and the benchmarks.
"""

import argparse
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

import jobs
import prerequisites
import prometheus
import rust
from jobs import Job
from prerequisites import ROOT
from report import Report

TOOLS = Path(sys.executable).parent
GUI = ROOT / "crates/gui"
WORKSPACE = ["--workspace"]
# `make check` leaves out tests that are recorded to take longer, in seconds.
QUICK = 5
OTHER_TIER = {rust.NEEDS_SHARED: "they run in `make conformance`", rust.SOAK: "they run in `make soak`"}
# Settings of the caller's shell that would change what the programs under test do.
FOREIGN_VARIABLE = re.compile(r"(?i:(http|https|all)_proxy)|(KUMA|IKADA_API|IKADACTL|OTEL)_.*")
BENCHMARKS = ["bench-store", "bench-xds", "bench-policies", "bench-zones"]


def sh(*command: str | Path) -> None:
    print("$", shlex.join(map(str, command)), flush=True)
    subprocess.run(command, cwd=ROOT, check=True)


def git(*arguments: str) -> str | None:
    return prerequisites.output("git", "-C", str(ROOT), *arguments)


def seed() -> int:
    """Returns the first seed of randomized tests. In CI it comes from the commit hash, so that each commit tries other seeds."""
    commit = git("rev-parse", "HEAD") if os.environ.get("CI") else None
    return int(os.environ.get("IKADA_SEED") or (int(commit[:7], 16) if commit else 0))


def changed_files(base: str | None) -> list[str]:
    """Returns the files that differ from `base`, or else from the upstream branch, or else from the last commit."""
    base = base or (git("merge-base", "HEAD", "@{upstream}") or "HEAD").strip()
    changed = git("diff", "--name-only", "--no-renames", "-z", base, "--")
    if changed is None:
        sys.exit(f"git cannot compare the working tree with {base}. Name a commit: make check BASE=main")
    return [name for name in (changed + (git("ls-files", "--others", "--exclude-standard", "-z") or "")).split("\0") if name]


@dataclass
class Run:
    report: Report
    only: str
    cores: float
    base: str | None
    # Tests that this machine cannot run fail the run, as CI wants it.
    no_skips: bool

    def skip(self, names: list[str], obstacle: str) -> None:
        self.report.skipped[obstacle] += names
        if self.no_skips:
            self.report.error = f"IKADA_NO_SKIPS is set, and tests were skipped because {obstacle}"

    def lint(self, selection: list[str]) -> None:
        with self.report.phase("lint"):
            sh("cargo", "fmt", "--all", "--check")
            sh(TOOLS / "ruff", "format", "--check", "--quiet", "--no-cache")
            sh(TOOLS / "ruff", "check", "--quiet", "--no-cache")
            for program in ("tests/runner", "tests/deploy", "tests/openapi", "tests/bench_lists.py", "packaging"):
                sh(TOOLS / "mypy", "--strict", "--no-error-summary", f"--cache-dir={rust.programs('mypy')}/{program}", program)
            if shutil.which("shellcheck"):
                sh("shellcheck", *sorted(path.relative_to(ROOT) for top in ("packaging", "crates/bench") for path in (ROOT / top).rglob("*.sh")))
            else:
                self.skip(["shellcheck"], "shellcheck is not installed")
            sh(TOOLS.parent / "oidc/node_modules/.bin/oxlint", "--deny-warnings", "tests/oidc")
            sh("npm", "run", "--prefix", GUI.relative_to(ROOT), "--silent", "lint")
            sh("make", "--no-print-directory", "check-features")
            if selection:
                sh("cargo", "clippy", "--locked", "--lib", "--bins", "--tests", *selection, "--", "-D", "warnings")

    def build(self, selection: list[str]) -> list[rust.Test]:
        with self.report.phase("build"):
            return rust.build(selection)

    def everyday(self, tests: list[rust.Test]) -> list[Job]:
        """Returns the jobs of the tests that belong to no other tier and can run on this machine."""
        chosen, obstacle = [], prerequisites.root_obstacle()
        for test in tests:
            if test.reason in OTHER_TIER:
                self.report.skipped[OTHER_TIER[test.reason]].append(test.job().name)
            elif test.reason == rust.NEEDS_ROOT and obstacle:
                self.skip([test.job().name], obstacle)
            elif test.reason == rust.NEEDS_PROMETHEUS and (why := prometheus.obstacle()):
                self.skip([test.job().name], why)
            elif test.reason == rust.NEEDS_KUMA_SD and (why := prometheus.kuma_sd_obstacle()):
                # IKADA_NO_SKIPS allows this, because no package of Debian has that build.
                self.report.skipped[why].append(test.job().name)
            else:
                chosen.append(test.job())
        return chosen

    def chaos(self, seconds: int) -> list[Job]:
        command = [str(rust.programs() / "ikada-chaos"), "run", f"--time={seconds}", f"--seed={seed()}", f"--out={rust.programs('chaos')}"]
        both = [
            Job(f"ikada-chaos {seconds} s, {name}", command + more, ROOT, estimate=(seconds + 15, seconds), timeout=seconds + 600, show_output=True)
            for name, more in (("one cluster", []), ("zones", ["--zones"]))
        ]
        if obstacle := prerequisites.chaos_obstacle():
            self.skip([job.name for job in both], obstacle)
            return []
        return both

    def deploy(self) -> list[Job]:
        command = [sys.executable, "tests/deploy"]
        both = [
            Job("deploy short", [*command, "short"], ROOT, estimate=(150, 170), timeout=900, show_output=True),
            Job("deploy formats", [*command, "formats"], ROOT, estimate=(25, 22)),
        ]
        if obstacle := prerequisites.deploy_obstacle():
            self.skip([job.name for job in both], obstacle)
            return []
        return both

    def openapi(self, length: str, seconds: int) -> list[Job]:
        command = [sys.executable, "tests/openapi", length]
        return [Job(f"openapi {length}", command, ROOT, estimate=(seconds, seconds), timeout=seconds * 10 + 600)]

    def gui(self) -> list[Job]:
        """The type check generates the client from the built ikada-cp, so it cannot be part of the lint phase."""
        return [
            Job("gui types", ["npm", "run", "--silent", "types"], GUI, estimate=(25, 30)),
            Job("gui unit tests", ["npm", "run", "--silent", "test"], GUI, estimate=(4, 5), proof=" passed"),
        ]

    def browser(self) -> list[Job]:
        job = Job("gui in a browser", ["npm", "run", "--silent", "e2e"], GUI, estimate=(380, 380), timeout=2400, proof=" passed")
        if obstacle := prerequisites.browser_obstacle():
            self.skip([job.name], obstacle)
            return []
        return [job]

    def queue(self, todo: list[Job], phase: str = "tests") -> None:
        chosen = [job for job in todo if self.only in job.name]
        if len(chosen) < len(todo):
            self.report.skipped[f"their names lack {self.only!r}"] += [job.name for job in todo if self.only not in job.name]
        with self.report.phase(phase), tempfile.TemporaryDirectory(prefix="ikada-tests-") as logs:
            print(f"Running {len(chosen)} tests on {self.cores:g} cores with IKADA_SEED={seed()}.", flush=True)
            for name in [name for name in os.environ if FOREIGN_VARIABLE.fullmatch(name)]:
                del os.environ[name]
            first = str(seed())
            os.environ.update(IKADA_BIN_DIR=str(rust.programs()), IKADA_SEED=first, PROPTEST_RNG_SEED=first, PROPTEST_DISABLE_FAILURE_PERSISTENCE="1")
            jobs.run(chosen, self.cores, Path(logs), self.report.add)

    def check(self) -> None:
        packages = rust.affected(changed_files(self.base))
        print(f"Affected crates: {', '.join(packages) or 'none'}")
        # Without the hack, a plain `cargo build -p` would choose other features.
        selection = [f"--package={name}" for name in sorted({*packages, "ikada-workspace-hack"})] if packages else []
        self.lint(selection)
        if not packages:
            return
        recorded, quick = jobs.read_durations(), []
        for job in self.everyday(self.build(selection)):
            if job.name.startswith(rust.END_TO_END) or recorded.get(job.name, job.estimate)[0] > QUICK:
                self.report.skipped[f"they start programs or take over {QUICK} s, and run in `make test`"].append(job.name)
            else:
                quick.append(job)
        self.queue(quick + (self.gui() if "ikada-cp" in packages else []))

    def test(self) -> None:
        self.lint(WORKSPACE)
        self.queue(self.everyday(self.build(WORKSPACE)) + self.chaos(30) + self.deploy() + self.openapi("short", 60) + self.gui() + self.browser())

    def conformance(self) -> None:
        tests = [test.job() for test in self.build(WORKSPACE) if test.reason == rust.NEEDS_SHARED]
        corpus = [sys.executable, "tests/conformance.py"]
        tests.append(Job("corpus", corpus, ROOT, estimate=(150, 200), timeout=1800, show_output=True))
        tests.append(Job("corpus api-crud, three nodes", [*corpus, "--nodes=3", "--suite=api-crud"], ROOT, estimate=(60, 30), show_output=True))
        tests.append(Job("recorded differences", [sys.executable, "tests/conformance_differences.py"], ROOT, estimate=(10, 5)))
        tests.append(Job("recorded legacy policies and gateways", [sys.executable, "tests/conformance_recordings.py"], ROOT, estimate=(30, 60)))
        mads = [sys.executable, "tests/conformance_mads.py"]
        tests.append(Job("recorded MADS", mads, ROOT, estimate=(45, 4)))
        scraped = Job("recorded MADS targets, real proxies", [*mads, "--proxies"], ROOT, estimate=(20, 15))
        if obstacle := prerequisites.root_obstacle():
            self.skip([scraped.name], obstacle)
        else:
            tests.append(scraped)
        self.queue(tests)

    def soak(self) -> None:
        replay = Job("recorded requests", [sys.executable, "tests/recorded_requests.py"], ROOT, estimate=(200, 200), timeout=1800)
        tests = [test.job() for test in self.build(WORKSPACE) if test.reason == rust.SOAK] + self.chaos(300) + self.openapi("long", 2400)
        if prerequisites.shared("recorded").is_dir():
            tests.append(replay)
        else:
            self.skip([replay.name], "the recordings are missing: set IKADA_SHARED_DIR")
        self.queue(tests)
        for target in ("test-deploy", "reproducible", "sim", *BENCHMARKS):
            if target == "test-deploy" and (obstacle := prerequisites.deploy_obstacle()):
                self.skip([target], obstacle)
            elif self.only in target:
                with self.report.phase(target):
                    sh("make", "--no-print-directory", target)
            else:
                self.report.skipped[f"their names lack {self.only!r}"].append(target)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tier", choices=["lint", "check", "test", "conformance", "soak"])
    parser.add_argument("--only", default="", metavar="TEXT", help="run only the tests whose names contain this text")
    parser.add_argument("--base", metavar="COMMIT", help="what `check` compares the working tree with")
    parser.add_argument("--cores", type=float, default=len(os.sched_getaffinity(0)), help="how many cores to keep busy [%(default)s]")
    parser.add_argument("--record", action="store_true", help="write the measured times to tests/runner/durations.json")
    options = parser.parse_args()
    if options.cores <= 0:
        parser.error("--cores must be positive")
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    report = Report(options.tier)
    run = Run(report, options.only, options.cores, options.base, bool(os.environ.get("IKADA_NO_SKIPS")))
    tiers = {"lint": lambda: run.lint(WORKSPACE), "check": run.check, "test": run.test, "conformance": run.conformance, "soak": run.soak}
    try:
        tiers[options.tier]()
    except subprocess.CalledProcessError as error:
        report.error = f"{shlex.join(map(str, error.cmd))}: exit code {error.returncode}"
    except KeyboardInterrupt:
        report.error = "the run was interrupted"
    if options.only and not report.jobs and options.tier != "soak":
        report.error = report.error or f"no test has {options.only!r} in its name"
    print("\n".join(report.summary()))
    if options.record and not report.failures():
        jobs.record_durations(report.jobs)
    return 1 if report.failures() else 0


if __name__ == "__main__":
    sys.exit(main())
