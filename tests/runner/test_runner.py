"""Tests the Makefile's check of prerequisites, the queue, the report and the handling of cargo
features. `make test` runs it.
"""

import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import unittest
from pathlib import Path
from typing import Any
from unittest import mock

from tests.system.harness import wait_until

from . import jobs, packaged, prerequisites, rust, targets, workspace_hack
from .jobs import Job
from .prerequisites import ROOT
from .report import Report

MAKEFILE = (ROOT / "Makefile").read_text()
# These need nothing, not even Python.
UNCHECKED = {"help", "clean"}


def make(*arguments: str, programs: tuple[str, ...]) -> subprocess.CompletedProcess[str]:
    """Asks make what it would do on a machine that has only these programs."""
    with tempfile.TemporaryDirectory() as folder:
        for name in ("make", "uname", "find", *programs):
            Path(folder, name).symlink_to(shutil.which(name) or name)
        command = ["make", "--dry-run", f"PYTHON={sys.executable}", *arguments]
        return subprocess.run(
            command, cwd=ROOT, env={"PATH": folder}, capture_output=True, text=True, check=False
        )


class Prerequisites(unittest.TestCase):
    def test_every_target_has_a_row(self) -> None:
        self.assertEqual(
            set(re.findall(r"^([a-z][\w-]*):(?!=)", MAKEFILE, re.MULTILINE)) - UNCHECKED,
            set(targets.table()),
        )

    def test_no_rule_runs_on_a_machine_without_programs(self) -> None:
        # `make site` needs only mdBook, which may already be in the virtual environment.
        for name in sorted(set(targets.table()) - {"setup", "gui-if-possible", "site"}):
            with self.subTest(name):
                done = make(name, programs=())
                self.assertEqual((done.returncode, done.stdout), (2, ""))
                self.assertIn("cannot run on this machine", done.stderr)

    def test_an_old_toolchain_is_rejected(self) -> None:
        rust, gcc, *_ = prerequisites.RUST
        for need, old, current in (
            (rust, "rustc 1.99.0", "rustc 1.100.1"),
            (gcc, "15.2.0", "16"),
            (prerequisites.NODE, "v24.19.0", "v26.0.0"),
        ):
            with (
                self.subTest(current),
                mock.patch.object(prerequisites, "output", side_effect=[old, current]),
            ):
                self.assertFalse(need.is_met())
                self.assertTrue(need.is_met())

    def test_packages_need_the_tools_of_their_formats(self) -> None:
        self.assertIn("rpmbuild is missing", make("packages", programs=()).stderr)
        self.assertNotIn("rpmbuild", make("packages", "FORMATS=deb tar", programs=()).stderr)

    def test_only_the_selected_suites_are_needed(self) -> None:
        problems = make("test-system", "SUITES=browser", programs=()).stderr
        self.assertIn("Chromium is missing", problems)
        self.assertNotIn("systemd-nspawn", problems)

    def test_an_incomplete_folder_of_kuma_is_explained(self) -> None:
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "bin").mkdir()
            Path(folder, "bin/kuma-cp").touch()
            done = make("test-system", "SUITES=kuma", f"KUMA_DIR={folder}", programs=())

        self.assertIn("lacks bin/kuma-dp, bin/kumactl, chart/Chart.yaml.", done.stderr)

    def test_only_the_full_form_of_the_suites_needs_kuma(self) -> None:
        strict = ("test-system", "IKADA_NO_SKIPS=1")
        self.assertIn("KUMA_DIR", make(*strict, programs=()).stderr)
        self.assertNotIn("KUMA_DIR", make(*strict, "SHORT=1", programs=()).stderr)

    def test_the_first_check_of_ci_does_not_need_kuma(self) -> None:
        script = (ROOT / ".ci/run").read_text().splitlines()
        check = next(line for line in script if "tests.runner.targets" in line)

        done = subprocess.run(
            ["/bin/sh", "-c", f"{check.replace('python3', sys.executable)} --dry-run"],
            cwd=ROOT,
            env={"PATH": "/nonexistent", "IKADA_NO_SKIPS": "1"},
            capture_output=True,
            text=True,
            check=False,
        )

        self.assertIn("Chromium is missing", done.stderr)
        self.assertNotIn("KUMA_DIR", done.stderr)

    def test_make_test_installs_no_package(self) -> None:
        with (
            mock.patch.object(targets, "install") as install,
            mock.patch.object(targets, "problems", return_value=[]),
        ):
            targets.check(["demo", "test"], may_install=True)
        install.assert_called_once_with([])


class Queue(unittest.TestCase):
    def run_jobs(self, *todo: Job) -> Report:
        report = Report("none")
        with tempfile.TemporaryDirectory() as logs, mock.patch("builtins.print"):
            jobs.run(list(todo), 1, Path(logs), report.add)
        return report

    def test_the_summary_names_failed_and_retried_tests(self) -> None:
        report = self.run_jobs(
            Job("browser", ["echo", "RETRIED: map.spec.ts: the map"], ROOT),
            Job("empty", ["true"], ROOT, proof="1 passed"),
        )
        expected = [
            "RETRIED browser: map.spec.ts: the map",
            "FAILED empty: its output lacks '1 passed'",
            "1 passed, 1 failed, 0 skipped",
        ]
        self.assertEqual(list(report.summary())[-3:], expected)

    def test_the_summary_says_why_a_test_failed(self) -> None:
        script = "echo 'thread panicked at sync.rs:7:'; echo 'no zone'; seq 500; exit 1"
        report = self.run_jobs(Job("sync", ["sh", "-c", script], ROOT))
        self.assertIn("CAUSE sync: thread panicked at sync.rs:7: no zone 1 2 3", report.summary())

    def test_a_timeout_kills_the_other_process_groups_of_a_job(self) -> None:
        script = "set -m; sleep 600 & echo $!; wait"
        job = Job("hangs", ["bash", "-c", script], ROOT, timeout=3)
        self.assertEqual(len(self.run_jobs(job).failures()), 1)
        # A process that was killed has no program, even before it is reaped.
        program = Path(f"/proc/{int(job.output)}/exe")
        wait_until(lambda: not program.exists(), "the job's child is killed", timeout=30)

    def test_a_job_that_would_pass_the_second_time_fails(self) -> None:
        with tempfile.TemporaryDirectory() as folder:
            flaky = Job("flaky", ["sh", "-c", "test -e ran || ! touch ran"], Path(folder))
            report = self.run_jobs(flaky)
        self.assertEqual(report.failures(), ["flaky: exit code 1"])

    def test_a_background_job_runs_beside_a_full_queue_at_a_low_priority(self) -> None:
        with tempfile.TemporaryDirectory() as folder:
            waiter = Job(
                "waiter",
                ["sh", "-c", "until test -e ran; do sleep 0.1; done"],
                Path(folder),
                estimate=(9, 9),
                timeout=120,
            )
            report = self.run_jobs(
                waiter,
                Job(
                    "computer",
                    ["sh", "-c", "nice; touch ran"],
                    Path(folder),
                    proof=str(min(os.nice(0) + 10, 19)),
                    background=True,
                ),
            )
        self.assertEqual(report.failures(), [])

    def test_a_job_that_runs_alone_comes_before_longer_ones(self) -> None:
        alone = Job("alone", ["sleep", "0.3"], ROOT, estimate=(1, 0), alone=True)
        report = self.run_jobs(Job("longer", ["true"], ROOT, estimate=(9, 0)), alone)
        self.assertEqual([job.name for job in report.jobs], ["alone", "longer"])

    def test_recording_a_tier_forgets_only_its_own_old_tests(self) -> None:
        with (
            tempfile.TemporaryDirectory() as folder,
            mock.patch.object(jobs, "DURATIONS", Path(folder, "durations.json")),
        ):
            jobs.DURATIONS.write_text(
                '{"a": {"gone": [2, 2], "failed": [3, 3]}, "b": {"other": [4, 4]}}'
            )
            jobs.record_durations(
                "a",
                [Job("new", [], ROOT, wall=5, cpu=1), Job("failed", [], ROOT, wall=9, failure="x")],
                is_whole_tier=True,
            )
            self.assertEqual(
                jobs.read_durations(), {"new": (5, 1), "failed": (3, 3), "other": (4, 4)}
            )


class Packaged(unittest.TestCase):
    def test_the_programs_of_the_tarball_replace_those_of_the_debug_build(self) -> None:
        with tempfile.TemporaryDirectory() as name:
            work = Path(name)
            (work / "debug").mkdir()
            for program in ("ikada-cp", "ikada-chaos"):
                (work / "debug" / program).touch(0o755)
            self.assertRaisesRegex(SystemExit, "one tarball", packaged.programs, work, work)
            (work / "ikada-1-linux-amd64.tar.gz").write_text("cut short")
            self.assertRaisesRegex(SystemExit, "cannot be read", packaged.programs, work, work)
            for content in ("first", "second"):
                (work / "program").write_text(content)
                with tarfile.open(work / "ikada-1-linux-amd64.tar.gz", "w:gz") as archive:
                    for program in packaged.NAMES:
                        archive.add(work / "program", f"ikada-1/bin/{program}")
                found = {
                    file.name: file.read_text() for file in packaged.programs(work, work).iterdir()
                }
                self.assertEqual(
                    found, dict.fromkeys(packaged.NAMES, content) | {"ikada-chaos": ""}
                )
            self.assertEqual(packaged.differing(work, packaged.programs(work, work)), [])
            self.assertEqual(packaged.differing(work, work / "debug"), list(packaged.NAMES))


def member(name: str, *dependencies: str) -> Any:
    """Returns a package as `cargo metadata` describes it. A question mark makes a dependency
    optional.
    """
    listed: list[Any] = [
        {
            "name": one.strip("?"),
            "optional": "?" in one,
            "kind": None,
            "source": not one.startswith("ikada"),
            "features": [],
        }
        for one in dependencies
    ]
    return {
        "name": name,
        "targets": [],
        "dependencies": [*listed, {"name": workspace_hack.NAME, "kind": "dev", "source": None}],
    }


class Workspace(unittest.TestCase):
    def test_what_is_behind_a_feature_stays_out_of_the_hack(self) -> None:
        packages = [
            member("ikada-cp", "serde", "allocator?", "ikada-k8s?"),
            member("ikada-k8s", "kube", "serde"),
            member("ikada-bench", "allocator", "plotter"),
        ]
        text = workspace_hack.manifest({package["name"]: package for package in packages})
        self.assertEqual(
            text.removeprefix(workspace_hack.HEAD),
            "\n[dependencies]\nplotter.workspace = true\nserde.workspace = true\n",
        )

    def test_the_makefile_builds_the_demo_that_is_checked(self) -> None:
        self.assertIn(f"\nPROGRAMS := -p {' -p '.join(workspace_hack.PROGRAMS)}\n", MAKEFILE)
        self.assertIn(
            "\nDEMO := $(PROGRAMS) --no-default-features --features ikada-demo/as-in-tests\n",
            MAKEFILE,
        )

    def test_no_crate_with_unit_tests_has_them_turned_off(self) -> None:
        for package in rust.metadata()["packages"]:
            own = [
                target
                for target in package["targets"]
                if target["kind"] in (["lib"], ["bin"], ["proc-macro"])
            ]
            if not any(target["test"] for target in own):
                files = {
                    file for target in own for file in Path(target["src_path"]).parent.rglob("*.rs")
                }
                tested = [
                    os.path.relpath(file, ROOT)
                    for file in files
                    if re.search(r"^\s*#\[(tokio::)?test\b", file.read_text(), re.MULTILINE)
                ]
                self.assertEqual(
                    tested, [], f"{package['name']} has `test = false`, so these tests never run"
                )


if __name__ == "__main__":
    unittest.main()
