"""Installs the packages on machines that run systemd, by the commands of the manual. It counts the
commands and the failed requests.

It needs root. CI runs the scenarios `short` and `formats`. `make test-deploy` runs all but
`upgrade-0.2`, which `make test-system` adds."""

import argparse
import contextlib
import fnmatch
import os
import re
import shutil
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import automation
import autoscaling
import changes
import containers
import examples
import image
import lifecycle
import manual
import packages
import upgrade
import upgrade_0_2
from bed import HEADING, INSTALL, Bed
from machines import (
    CGROUP_PREFIX,
    RELAXED_RAFT,
    Failure,
    Network,
    cgroup_root,
    expect,
    host,
    remove_cgroups,
)
from manual import ROOT

TARGET = (ROOT / (os.environ.get("CARGO_TARGET_DIR") or "target")).resolve()
# In the environment of the process that runs in the new namespaces, this is the cgroup for the
# machines of its scenario.
INSIDE = "IKADA_DEPLOY_CGROUP"
TROUBLE = re.compile(r"WARN|ERROR|critical|panicked|Failed with result")


@dataclass(frozen=True)
class Scenario:
    run: Callable[[Bed], None]
    # Patterns of the files and the sections of the manual that it must run. It fails if it leaves
    # one out.
    claims: tuple[str, ...] = ()
    # It also needs the formats other than .deb.
    all_formats: bool = False
    # The system that its machines start from.
    image: str = "plain"


# They start in this order, so the long ones come first.
SCENARIOS = {
    "autoscaling": Scenario(autoscaling.run, (f"{autoscaling.PAGE}#*",), image="cloud"),
    "ansible": Scenario(automation.run, ("deploy/ansible/*",)),
    "faults": Scenario(
        lifecycle.faults,
        tuple(f"{INSTALL}#{heading}" for heading in ("Install *", "Start *", "Verify", "Undo")),
    ),
    "zones": Scenario(lifecycle.zones, (f"{INSTALL}#Add *",)),
    "chaos": Scenario(lifecycle.chaos),
    "examples": Scenario(examples.run, ("cluster-configs/*", "deploy/systemd/*.service.d/*")),
    "tarball": Scenario(packages.tarball, ("docs/operate/packages.md#*",), all_formats=True),
    "changes": Scenario(changes.run),
    "upgrade": Scenario(upgrade.run, (f"{upgrade.PAGE}#Upgrade *",)),
    "upgrade-0.2": Scenario(upgrade_0_2.run, (f"{upgrade.PAGE}#*",)),
    "containers": Scenario(containers.run, all_formats=True, image="cloud"),
    "removal": Scenario(packages.removal),
    "short": Scenario(
        lifecycle.short, ("deploy/systemd/*.service", "deploy/sysusers.d/*", "deploy/tmpfiles.d/*")
    ),
    "formats": Scenario(packages.formats, ("deploy/monitoring/*",), all_formats=True),
}
DEFAULT = [name for name in SCENARIOS if name != "upgrade-0.2"]


def must_run() -> set[str]:
    """Returns what some scenario must run. A README without commands has nothing to run.
    tests/cloud_identity and tests/kubernetes run their own files.
    """
    files = [
        file
        for folder in ("deploy", "cluster-configs")
        for file in (ROOT / folder).rglob("*")
        if file.is_file()
    ]
    elsewhere = {ROOT / "deploy" / folder for folder in ("ecs", "helm", "kubernetes")}
    runnable = [
        file
        for file in files
        if elsewhere.isdisjoint(file.parents)
        and (file.suffix != ".md" or "```sh" in file.read_text())
    ]
    return {str(file.relative_to(ROOT)) for file in runnable} | manual.marked_sections()


def claimed(scenario: Scenario) -> set[str]:
    return {name for pattern in scenario.claims for name in fnmatch.filter(must_run(), pattern)}


def prepare(options: argparse.Namespace) -> None:
    """Does what needs the internet: it builds the image and the packages, and puts what the
    machines see into files/.
    """
    unclaimed = must_run().difference(*map(claimed, SCENARIOS.values()))
    expect(not unclaimed, f"No scenario in tests/deploy runs {', '.join(sorted(unclaimed))}")
    shutil.rmtree(options.out, ignore_errors=True)
    files = options.out / "files"
    shutil.copytree(Path(__file__).parent / "guest", files / "guest")
    shutil.copy(os.environ.get("IKADA_ENVOY") or ROOT / ".venv/envoy", files / "envoy")
    if options.packages:
        shutil.copytree(options.packages, files / "packages")
    else:
        all_formats = any(SCENARIOS[name].all_formats for name in options.scenarios)
        packages.build(options.programs, files / "packages", [] if all_formats else ["deb"])
    if {"upgrade", "ansible"} & set(options.scenarios):
        programs = options.released or upgrade.build_release(upgrade.RELEASE, TARGET / "released")
        upgrade.package_release(programs, files / "packages", files / "released")
    if "upgrade-0.2" in options.scenarios:
        upgrade_0_2.fetch_release(TARGET / "released", files / "0.2.0")
    if "ansible" in options.scenarios:
        automation.install_tools(TARGET / "ansible")
    for name in {SCENARIOS[name].image for name in options.scenarios if name != "formats"}:
        (options.out / f"{name}-image").symlink_to(image.build(TARGET / "deploy-image", name))


def isolate(cgroup: Path, log: Path | None) -> subprocess.Popen[bytes]:
    """Runs this program again in namespaces of its own, for the scenario that has the cgroup's
    name.
    """
    # The shell is the first process there, and reaps orphans.
    namespaces = [
        "unshare",
        "--mount",
        "--net",
        "--pid",
        "--fork",
        "--kill-child",
        "--mount-proc",
        "sh",
        "-c",
        '"$@"; exit',
        "sh",
    ]
    command = ["setpriv", "--pdeathsig", "KILL", *namespaces, sys.executable, *sys.argv]
    cgroup.mkdir(parents=True)
    with log.open("w") if log else contextlib.nullcontext() as output:
        return subprocess.Popen(
            command, env=os.environ | {INSIDE: str(cgroup)}, stdout=output, stderr=output
        )


def run_all(options: argparse.Namespace) -> list[str]:
    """Runs several scenarios at a time, because each waits a lot. Returns those that have failed."""
    cgroup = cgroup_root() / f"{CGROUP_PREFIX}{os.getpid()}"
    for old in cgroup.parent.glob(f"{CGROUP_PREFIX}*"):
        if not Path("/proc", old.name.removeprefix(CGROUP_PREFIX)).exists():
            remove_cgroups(old)
    waiting = list(dict.fromkeys(options.scenarios))
    failed = []
    jobs = 1 if options.keep else min(max(options.jobs, 1), len(waiting))
    logs = {name: options.out / f"{name}.log" for name in waiting if jobs > 1}
    running: dict[str, subprocess.Popen[bytes]] = {}
    try:
        while waiting or running:
            while waiting and len(running) < jobs:
                name = waiting.pop(0)
                running[name] = isolate(cgroup / name, logs.get(name))
            time.sleep(0.5)
            for name in [name for name, process in running.items() if process.poll() is not None]:
                if running.pop(name).returncode != 0:
                    failed.append(name)
                print(logs[name].read_text() if logs else "", end="", flush=True)
        return failed
    finally:
        for process in running.values():
            process.kill()
            process.wait()
        remove_cgroups(cgroup)
        shutil.rmtree(options.out / "files")


def run(name: str, options: argparse.Namespace) -> bool:
    print(f"\n{HEADING}  {name.upper()}", flush=True)
    system = (options.out / f"{SCENARIOS[name].image}-image").resolve()
    network = Network(
        options.out / name,
        system,
        options.out / "files",
        Path(os.environ[INSIDE]),
        RELAXED_RAFT if options.slow_host else "",
    )
    bed = Bed(network, options.programs, TARGET)
    began = time.monotonic()
    try:
        SCENARIOS[name].run(bed)
        left_out = claimed(SCENARIOS[name]) - bed.covered
        expect(not left_out, f"the scenario did not run {', '.join(sorted(left_out))}")
        return True
    except Exception as error:  # noqa: BLE001
        print(
            f"FAILED in {bed.phases[-1].name!r}: {error if isinstance(error, Failure) else traceback.format_exc()}"
        )
        network.save_journals()
        for log in sorted(network.home.glob("*.log")):
            print(
                f"--- {log}",
                *[line for line in log.read_text().splitlines() if TROUBLE.search(line)][-5:],
                sep="\n",
                flush=True,
            )
        if options.keep:
            print(
                f"The machines keep running until you press ^C. Look at them with {network.enter} MACHINE 'COMMAND'.",
                flush=True,
            )
            signal.pause()
        return False
    finally:
        network.close()
        print(
            f"The scenario took {time.monotonic() - began:.0f} s, and its machines used {network.cpu_seconds():.0f} s of CPU.",
            flush=True,
        )


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="tests/deploy",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "scenarios",
        nargs="*",
        default=DEFAULT,
        metavar="SCENARIO",
        help=f"any of {', '.join(SCENARIOS)}",
    )
    programs = os.environ.get("IKADA_BIN_DIR") or TARGET / "debug"
    parser.add_argument(
        "--programs",
        type=Path,
        default=programs,
        metavar="DIR",
        help="the programs to package, and ikada-chaos [%(default)s]",
    )
    parser.add_argument(
        "--packages",
        type=Path,
        default=os.environ.get("IKADA_PACKAGES_DIR"),
        metavar="DIR",
        help="test these packages instead",
    )
    released = os.environ.get("IKADA_RELEASED_DIR")
    parser.add_argument(
        "--released",
        type=Path,
        default=released,
        metavar="DIR",
        help="the programs of the last release [built from git]",
    )
    jobs = min(max(len(os.sched_getaffinity(0)) // 2, 1), 4)
    parser.add_argument(
        "--jobs",
        type=int,
        default=jobs,
        metavar="N",
        help="how many scenarios run at a time [one for two cores, at most 4]",
    )
    parser.add_argument(
        "--slow-host",
        action="store_true",
        help="give the nodes longer Raft timeouts than their defaults",
    )
    parser.add_argument(
        "--keep",
        action="store_true",
        help="run one scenario at a time, and keep the machines running after a failure",
    )
    options = parser.parse_args()
    if unknown := set(options.scenarios) - set(SCENARIOS):
        parser.error(f"there is no scenario {', '.join(unknown)}")
    if os.geteuid() != 0:
        parser.error("the machines need root")
    options.out = (
        TARGET / "deploy" / ("all" if options.scenarios == DEFAULT else "-".join(options.scenarios))
    )
    options.programs = options.programs.resolve()
    os.umask(0o022)
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    if INSIDE not in os.environ:
        began = time.monotonic()
        prepare(options)
        print(f"The set-up took {time.monotonic() - began:.0f} s.", flush=True)
        failed = run_all(options)
        print(f"\nFailed scenarios: {', '.join(failed)}" if failed else "\nAll scenarios passed.")
        return 1 if failed else 0
    # Names of network namespaces, and systemd-nspawn's own state, stay within this mount namespace.
    for folder in ("/run/netns", "/run/systemd/nspawn"):
        os.makedirs(folder, exist_ok=True)
        host("mount", "-t", "tmpfs", "ikada-deploy", folder)
    return 0 if run(Path(os.environ[INSIDE]).name, options) else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Failure as failure:
        sys.exit(str(failure))
    except KeyboardInterrupt:
        sys.exit(130)
