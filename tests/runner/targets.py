"""Checks the prerequisites of make targets. The Makefile runs it for its goals before any rule, and
rejects a goal that has no row here.

Usage: python -m tests.runner.targets [--dry-run] TARGET...
       python -m tests.runner.targets --fetch TARGET

`--fetch` fetches the programs that the target needs into the virtual environment.

It runs before the virtual environment exists, so it may use only the standard library.
"""

import os
import platform
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from . import suites, tools
from .prerequisites import (
    AS_ROOT,
    CHROMIUM,
    FIPS_TOOLS,
    FIREWALL,
    GIT,
    GO,
    NAMESPACES,
    NODE,
    OPENSSH,
    PACKAGERS,
    READELF,
    RUST,
    RUST_LINTERS,
    SHELLCHECK,
    VENV,
    Need,
    cross_compiler,
    obstacle,
    program,
    shared_folder,
)


@dataclass(frozen=True)
class Target:
    needs: tuple[Need, ...]
    # Without one of these, the target skips some tests and lists them. With IKADA_NO_SKIPS they are
    # needed too.
    wants: tuple[Need, ...] = ()
    # As root, it installs missing packages with apt-get.
    installs: bool = False


def packages() -> tuple[Need, ...]:
    formats = os.environ.get("FORMATS", "").split() or PACKAGERS
    machine = {"amd64": "x86_64", "arm64": "aarch64"}.get(
        os.environ.get("ARCH", ""), platform.machine()
    )
    date = () if os.environ.get("SOURCE_DATE_EPOCH") else (GIT,)
    return (
        *RUST,
        VENV[0],
        NODE,
        READELF,
        *date,
        *cross_compiler(machine),
        *(PACKAGERS[name] for name in formats if name in PACKAGERS),
    )


def needs_of_suites(short: bool) -> tuple[Need, ...]:
    return tuple(
        need for suite in suites.SUITES.values() if suite.has_form(short) for need in suite.needs
    )


def table() -> dict[str, Target]:
    demo = (*RUST, *VENV)
    tests = (*demo, NODE, program("curl"))
    linters = Target(
        (*demo, NODE, RUST_LINTERS, GIT),
        (SHELLCHECK, tools.CARGO_DENY, tools.ACTIONLINT, tools.MDBOOK),
        installs=True,
    )
    every_suite = needs_of_suites(short=bool(os.environ.get("SHORT")))
    kuma_data = tuple(
        map(shared_folder, ("conformance", "kubernetes-cases", "live", "recorded", "reference"))
    )
    named_suites = tuple(need for name in suites.named() for need in suites.SUITES[name].needs)
    seeded_suites = tuple(
        need for name in ("chaos", "applications", "rego") for need in suites.SUITES[name].needs
    )
    reproducible = (*packages(), GIT, program("lintian"), program("rpmlint"))
    unless_built = () if os.environ.get("PACKAGES") else packages()
    h2load = program("h2load", "nghttp2-client")
    # What each benchmark needs besides the compilers of the packages.
    benchmarks: dict[str, tuple[Need, ...]] = {
        **dict.fromkeys(
            ("bench-xds", "bench-policies", "bench-scale", "bench-planner", "bench-zones"), ()
        ),
        "bench-store": (tools.ETCD,),
        "bench-kubernetes": suites.GATEWAY_API,
        "bench-ca": (tools.VAULT, *NAMESPACES),
        "bench-gateway": NAMESPACES,
        "bench-features": (*NAMESPACES, program("openssl"), program("curl")),
        "bench-rate-limit": (*NAMESPACES, h2load),
        "bench-opa": (*NAMESPACES, h2load),
        "bench-addresses": (*FIREWALL, program("openssl")),
        "bench-workloads": FIREWALL,
        "bench-envoy": (*FIREWALL, program("openssl")),
        "bench-sidecar-start": FIREWALL,
        "bench-storms": FIREWALL,
        "bench-tunnels": (
            AS_ROOT,
            *NAMESPACES,
            *OPENSSH,
            Need(Path("/dev/net/tun").exists, "This machine has no TUN devices."),
            program("tc", "iproute2"),
            *map(program, ("iperf3", "wrk", "nginx")),
        ),
    }
    return {
        **dict.fromkeys(("build", "programs", "docs", "proto", "sim"), Target(RUST)),
        **dict.fromkeys(("demo", "demo-zones", "golden"), Target(demo)),
        **{
            name: Target((*demo, READELF, *needs), installs=True)
            for name, needs in benchmarks.items()
        },
        **dict.fromkeys(("sim-mutants", "relay-mutants", "bench-compare"), Target((*RUST, GIT))),
        **dict.fromkeys(("gui", "gui-preview"), Target((NODE,))),
        **dict.fromkeys(("lint", "check"), linters),
        "setup": Target(VENV),
        "gui-if-possible": Target(()),
        "demo-kubernetes": Target(
            (
                *demo,
                *(
                    (program("kubectl"), program("helm"))
                    if os.environ.get("CLUSTER") == "current"
                    else suites.KUBELET
                ),
            )
        ),
        "demo-gui": Target((*demo, NODE)),
        "test-tools": Target((*VENV, NODE)),
        "fmt": Target((*demo, NODE, RUST_LINTERS)),
        "screenshots": Target((*tests, CHROMIUM), installs=True),
        "packages": Target(packages()),
        "release-check": Target((GIT,)),
        "release": Target(
            (*packages(), program("curl"), program("nft", "nftables"), program("ip", "iproute2")),
            installs=True,
        ),
        "sign": Target((program("openssl"),)),
        "publish": Target((GIT, program("openssl"), program("gh"))),
        "advisories": Target((*RUST, NODE, tools.CARGO_DENY)),
        "site": Target((tools.MDBOOK,)),
        "test": Target(tests, NAMESPACES),
        "test-system": Target(
            (*tests, *named_suites), () if suites.named() else every_suite, installs=True
        ),
        "conformance": Target((*tests, *kuma_data), FIREWALL, installs=True),
        "ci-queue": Target(
            (*tests, *named_suites, *(() if os.environ.get("NO_CONFORMANCE") else kuma_data)),
            FIREWALL if suites.named() else needs_of_suites(short=True),
            installs=True,
        ),
        "soak": Target(
            (*tests, *unless_built),
            (*reproducible, *every_suite, shared_folder("recorded"))
            if os.environ.get("FULL")
            # Go's pprof reads the nodes' profiles.
            else (*seeded_suites, GO),
            installs=True,
        ),
        "bench": Target(
            (*demo, NODE, READELF),
            tuple(need for needs in benchmarks.values() for need in needs),
            installs=True,
        ),
        "reproducible": Target(reproducible, installs=True),
        "chaos": Target((*RUST, *VENV, *suites.MESH_CHAOS))
        if os.environ.get("MESH")
        else Target((*RUST, *NAMESPACES)),
    }


def install(needs: list[Need]) -> None:
    missing = list(
        dict.fromkeys(need.package for need in needs if need.package and not need.is_met())
    )
    if not missing or os.geteuid() != 0 or not shutil.which("apt-get"):
        return
    print(f"Installing system packages with apt-get: {' '.join(missing)}", flush=True)

    def apt(*arguments: str) -> bool:
        env = os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
        return (
            subprocess.run(
                ["apt-get", "-qq", *arguments], check=False, env=env, stdout=subprocess.DEVNULL
            ).returncode
            == 0
        )

    # One broken source fails the update, and the packages may be available all the same.
    apt("update")
    command = ("install", "--yes", "--no-install-recommends")
    # A package that this distribution lacks must not hold up the others.
    if not apt(*command, *missing):
        for package in missing:
            apt(*command, package)


def problems(needs: list[Need]) -> list[str]:
    return [
        f"  {problem}"
        for problem in dict.fromkeys(
            need.problem
            for need in dict.fromkeys(needs)
            if not (need.is_met() or need.can_be_fetched())
        )
    ]


def check(goals: list[str], may_install: bool) -> None:
    known = table()
    if unknown := [goal for goal in goals if goal not in known]:
        sys.exit(
            f"There is no target {', '.join(unknown)}. `make help` lists the targets, and a new "
            "one needs a row in tests/runner/targets.py."
        )
    targets = [known[goal] for goal in goals]
    command = f"`make {' '.join(goals)}`"
    if may_install:
        install(
            [need for target in targets if target.installs for need in target.needs + target.wants]
        )
    needs = [need for target in targets for need in target.needs]
    wants = [need for target in targets for need in target.wants]
    needs += FIPS_TOOLS if os.environ.get("FIPS") else ()
    if found := problems(needs + wants if os.environ.get("IKADA_NO_SKIPS") else needs):
        sys.exit("\n".join([f"{command} cannot run on this machine:", *found]))
    if found := problems(wants):
        print(f"{command} will skip some tests:", *found, sep="\n", flush=True)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--fetch"]:
        sys.exit(obstacle(table()[sys.argv[2]].needs))
    check(
        [argument for argument in sys.argv[1:] if argument != "--dry-run"],
        may_install="--dry-run" not in sys.argv,
    )
