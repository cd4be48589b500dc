"""The suites of `make test-system`. A suite that needs a heavy component, root or much CPU time is
one row of SUITES.
"""

import os
import sys
from dataclasses import dataclass

from tests.system.stock_kuma import programs as stock_kuma

from . import tools
from .jobs import Job
from .prerequisites import (
    AS_ROOT,
    CHROMIUM,
    DISKS,
    FAKETIME,
    FIPS_TOOLS,
    FIREWALL,
    GO,
    NAMESPACES,
    PACKAGERS,
    READELF,
    ROOT,
    SYSTEMD_MACHINES,
    Need,
    program,
)

GUI = ROOT / "crates/rest/gui"
# What the harness's Kubernetes needs without a kubelet, and with one.
API_SERVER = (AS_ROOT, *NAMESPACES, program("openssl"), tools.KUBERNETES)
KUBELET = (*API_SERVER, *FIREWALL, READELF, tools.CONTAINERS)
GATEWAY_API = (*KUBELET, GO)
STOCK_KUMA = Need(lambda: not stock_kuma.folder_problem(), stock_kuma.folder_problem() or "")
POSTGRES = Need(
    stock_kuma.postgres_programs,
    "PostgreSQL, which is Kuma's store, is missing. Install the package postgresql.",
)
MESH_CHAOS = (*FIREWALL, *DISKS, FAKETIME, program("tc", "iproute2"), tools.PROMETHEUS)


@dataclass(frozen=True)
class Suite:
    needs: tuple[Need, ...]
    # The Rust tests with `#[ignore = "…"]` for this reason belong to both forms of the suite.
    reason: str = ""
    # The other jobs of the full form, and those of the short form, which are in the queue of CI.
    full: tuple[Job, ...] = ()
    short: tuple[Job, ...] = ()
    # It has no short form, even if it has Rust tests.
    is_only_full: bool = False

    def has_form(self, short: bool) -> bool:
        if short and self.is_only_full:
            return False
        return bool(self.reason or (self.short if short else self.full))


def chaos(seconds: int, zones: bool) -> Job:
    command = [
        "{programs}/ikada-chaos",
        "run",
        f"--time={seconds}",
        "--seed={seed}",
        "--out={target}/chaos",
        *(["--zones"] if zones else []),
    ]
    name = f"chaos {seconds} s, {'zones' if zones else 'one cluster'}"
    return Job(
        name,
        command,
        ROOT,
        estimate=(seconds + 15, seconds),
        timeout=seconds + 600,
        show_output=True,
        alone=zones,
    )


def mesh_chaos(
    name: str, *options: str, seconds: int, seed: str = "{seed}", incidents: int = 0
) -> Job:
    """The faults take `seconds`. Raft is slowed down, because all nodes share one machine."""
    length = f"--incidents={incidents}" if incidents else f"--time={seconds}"
    command = ["{programs}/ikada-chaos", "run", "--mesh", "--heartbeat=500", length]
    return Job(
        f"chaos of the mesh, {name}",
        [*command, f"--seed={seed}", "--out={target}/chaos", *options],
        ROOT,
        estimate=(seconds + 120, seconds),
        timeout=2 * seconds + 900,
        show_output=True,
        # On a starved machine the tools rightly report a degraded cluster without a fault.
        alone=True,
    )


def harm(*options: str, seconds: int) -> Job:
    command = ["{programs}/ikada-chaos", "harm", f"--time={seconds}", "--seed={seed}"]
    return Job(
        " ".join(["harm", *options]),
        [*command, "--out={target}/chaos", *options],
        ROOT,
        estimate=(seconds + 120, seconds),
        timeout=2 * seconds + 900,
        show_output=True,
        alone=True,
    )


def maintenance(name: str, *options: str, seconds: int, seed: str = "{seed}") -> Job:
    command = ["{programs}/ikada-chaos", "maintenance", f"--seed={seed}", "--out={target}/chaos"]
    return Job(
        f"rotations and restores, {name}",
        [*command, *options],
        ROOT,
        estimate=(seconds, seconds // 2),
        timeout=2 * seconds + 900,
        show_output=True,
    )


def browser(*files: str, seconds: int) -> Job:
    command = ["npm", "run", "--silent", "e2e", "--", *files]
    return Job(
        f"browser {' '.join(files) or 'all'}",
        command,
        GUI,
        estimate=(seconds, seconds),
        timeout=2400,
        proof=" passed",
        show_output=True,
    )


def pytest(
    path: str, *arguments: str, seconds: int, alone: bool = False, show_output: bool = False
) -> Job:
    """Selects tests below tests/system, such as `pytest("gateway", "-m", "short", seconds=15)`."""
    return Job(
        " ".join([path, *arguments]),
        [sys.executable, "-m", "pytest", "--verbose", f"tests/system/{path}", *arguments],
        ROOT,
        estimate=(seconds, seconds),
        timeout=seconds * 5 + 600,
        proof=" passed",
        show_output=show_output,
        alone=alone,
    )


# The Makefile also imports this module on macOS, which has no CPU affinity.
CORES = len(os.sched_getaffinity(0)) if sys.platform == "linux" else 1
# This many scenarios run at a time. Each waits a lot, and needs two cores when it does not.
SYSTEMD_SCENARIOS = min(max(CORES // 2, 1), 4)
# The type check generates the client from the built ikada-cp, so it cannot be one of the linters.
GUI_TYPES = Job(
    "gui types", ["npm", "run", "--silent", "types"], GUI, estimate=(30, 30), background=True
)
SUITES = {
    "long": Suite((), "long", full=(GUI_TYPES,), short=(GUI_TYPES,)),
    "browser": Suite(
        (CHROMIUM,),
        full=(browser(seconds=720),),
        short=(browser("access", "journeys", "visit", seconds=240),),
    ),
    "systemd": Suite(
        (*SYSTEMD_MACHINES, tools.PROMETHEUS),
        full=(
            pytest(
                "systemd",
                f"--sandboxes={SYSTEMD_SCENARIOS}",
                seconds=4500,
                alone=True,
                show_output=True,
            ),
        ),
        short=(pytest("systemd", "-m", "short", "--sandboxes=2", seconds=350, show_output=True),),
    ),
    "diagnostics": Suite(
        (program("openssl"),),
        full=(pytest("diagnostics", seconds=20),),
        short=(pytest("diagnostics", seconds=20),),
    ),
    "release": Suite(
        (program("openssl"), program("git")),
        full=(pytest("release", seconds=2),),
        short=(pytest("release", seconds=2),),
    ),
    "base-image": Suite(
        (AS_ROOT, *NAMESPACES, READELF, program("skopeo"), program("umoci")),
        full=(pytest("platforms/test_base_image.py", seconds=40),),
    ),
    "fips": Suite(
        (*NAMESPACES, *FIPS_TOOLS, READELF, *PACKAGERS.values()),
        full=(pytest("platforms/test_fips.py", seconds=900, alone=True),),
    ),
    "windows": Suite(
        (
            *NAMESPACES,
            tools.RUST_FOR_WINDOWS,
            program("x86_64-w64-mingw32-gcc", "gcc-mingw-w64-x86-64-posix"),
            program("wine"),
        ),
        full=(pytest("platforms/test_windows.py", seconds=600, alone=True),),
    ),
    "chaos": Suite(
        MESH_CHAOS,
        full=(
            chaos(300, zones=False),
            chaos(300, zones=True),
            mesh_chaos("one zone", seconds=1800),
            mesh_chaos("zones", "--zones", seconds=1800),
            mesh_chaos("closed zones", "--closed-zones", seconds=1800),
            mesh_chaos("failover", "--failover", seconds=2400),
            mesh_chaos("incidents", "--failover", seconds=3000, incidents=60),
            harm(seconds=1350),
            harm("--zones", seconds=1350),
            maintenance("30 minutes", "--time=1800", seconds=2000),
        ),
        short=(
            # With this seed all nodes lose their power, and a node with sidecars is cut off.
            mesh_chaos(
                "short", "--faults=none:3,power-loss:3,partition:90", seconds=90, seed="129"
            ),
            # A mesh with zones is too costly here, so this run checks sync and restores.
            chaos(15, zones=True),
            # With this seed a new service returns late, and the rotation meets three faults.
            maintenance(
                "short", "--steps=backup,join,join,restore,rotate-cluster", seconds=300, seed="184"
            ),
        ),
    ),
    "vault": Suite(
        (tools.VAULT, *NAMESPACES, program("openssl")),
        full=(pytest("external_ca", "-k", "not test_aws.py", seconds=780),),
        short=(pytest("external_ca", "-m", "short", seconds=20),),
    ),
    "aws-ca": Suite(
        (tools.VAULT, tools.MOTO, *NAMESPACES, program("openssl")),
        full=(pytest("external_ca/test_aws.py", seconds=60),),
    ),
    "root": Suite(
        FIREWALL,
        "needs root",
        full=(pytest("first_use", seconds=240),),
        short=(pytest("first_use", "-m", "short", seconds=65),),
    ),
    "firewall": Suite(
        (*FIREWALL, program("iptables-legacy", "iptables"), program("sysctl", "procps")),
        full=(pytest("firewall", seconds=320),),
        short=(pytest("firewall", "-m", "short", seconds=35),),
    ),
    "incidents": Suite(
        FIREWALL,
        full=(pytest("incidents", "-rP", seconds=300),),
        short=(pytest("incidents", "-m", "short", seconds=25),),
    ),
    "disasters": Suite(
        (*FIREWALL, program("openssl"), program("curl"), program("git")),
        full=(
            pytest("disasters", "-rP", "--sandboxes=2", seconds=900, alone=True, show_output=True),
        ),
        short=(pytest("disasters", "-k", "TestThisRelease and replaced_node", seconds=60),),
    ),
    "outages": Suite(
        (*FIREWALL, FAKETIME),
        full=(pytest("outages", seconds=450),),
        short=(pytest("outages", "-m", "short", seconds=20),),
    ),
    "reactions": Suite(
        (
            *FIREWALL,
            program("curl"),
            program("nginx"),
            program("redis-server"),
            program("mariadbd", "mariadb-server"),
            program("dnsmasq", "dnsmasq-base"),
            program("tinyproxy", "tinyproxy-bin"),
        ),
        full=(
            pytest("reactions", "-k", "not test_real_servers.py", seconds=640),
            pytest("reactions/test_real_servers.py", "-rP", seconds=130, show_output=True),
        ),
        short=(pytest("reactions", "-m", "short", seconds=45),),
    ),
    "connections": Suite(
        (*FIREWALL, program("openssl")),
        full=(pytest("connections", seconds=75),),
        short=(pytest("connections", "-m", "short", seconds=10),),
    ),
    "rate-limit": Suite(
        NAMESPACES,
        full=(pytest("rate_limit", "-m", "short", seconds=15),),
        short=(pytest("rate_limit", "-m", "short", seconds=15),),
    ),
    "rate-limit-faults": Suite(
        (*NAMESPACES, program("redis-server")),
        full=(pytest("rate_limit", seconds=240, alone=True),),
    ),
    "applications": Suite(
        FIREWALL,
        short=(pytest("applications", "-m", "short", "--sandboxes=2", seconds=45),),
        full=(
            pytest("applications/test_three_ways.py", "--seeds=500", "--sandboxes=2", seconds=900),
            pytest("applications/test_limits.py", seconds=30),
            pytest("applications/test_clients.py", seconds=40),
            pytest("applications/test_open_connections.py", "-m", "not short", seconds=60),
        ),
    ),
    "gateway": Suite(
        (*NAMESPACES, CHROMIUM, program("openssl")),
        full=(pytest("gateway", seconds=40),),
        short=(pytest("gateway", "-m", "short", seconds=15),),
    ),
    "changes": Suite(
        (AS_ROOT, *NAMESPACES, *FIREWALL),
        full=(pytest("changes", "-k", "not mariadb", seconds=150),),
        short=(pytest("changes", "-m", "short", seconds=45),),
    ),
    "mariadb": Suite(
        (AS_ROOT, *NAMESPACES, program("mariadbd", "mariadb-server")),
        full=(pytest("changes/test_mariadb.py", seconds=30),),
    ),
    "conversion": Suite(
        (AS_ROOT, *NAMESPACES, *FIREWALL, program("iptables")),
        full=(pytest("conversion", "-rP", seconds=780, alone=True),),
        short=(pytest("conversion", "-m", "short", seconds=15),),
    ),
    # It has no short form, because it compiles the last release.
    "upgrade": Suite(
        (*NAMESPACES, program("git"), program("openssl")),
        full=(pytest("upgrade", seconds=900, alone=True),),
    ),
    "opa": Suite(
        (AS_ROOT, *NAMESPACES),
        full=(pytest("opa", seconds=30),),
        short=(pytest("opa", seconds=30),),
    ),
    "kubernetes": Suite(
        KUBELET,
        full=(
            pytest("kubernetes/test_zone.py", seconds=180),
            pytest("kubernetes/test_tokens.py", seconds=60),
            pytest("kubernetes/test_no_member.py", seconds=20),
        ),
        short=(
            pytest("kubernetes/test_zone.py", "-m", "short", seconds=60),
            pytest("kubernetes/test_no_member.py", seconds=20),
        ),
    ),
    "observed": Suite(
        (AS_ROOT, *NAMESPACES),
        full=(pytest("observed", seconds=300),),
        short=(pytest("observed", "-m", "short", seconds=45),),
    ),
    "helm": Suite(
        (tools.KUBERNETES,),
        full=(pytest("kubernetes/test_chart.py", seconds=5),),
        short=(pytest("kubernetes/test_chart.py", seconds=5),),
    ),
    "gateway-api": Suite(
        (*GATEWAY_API, tools.PROMETHEUS),
        full=(
            pytest("kubernetes/test_gateway_api_fields.py", seconds=10),
            pytest("kubernetes/test_gateway_api.py", seconds=180, alone=True),
            pytest("kubernetes/test_gateway_conformance.py", seconds=900, alone=True),
            pytest("kubernetes/test_canary.py", seconds=700, alone=True),
        ),
    ),
    "injection": Suite(
        (*API_SERVER, *FIREWALL),
        full=(
            pytest("kubernetes/test_sidecar.py", seconds=40),
            pytest("kubernetes/test_addresses.py", seconds=30),
            pytest("kubernetes/test_cert_manager.py", seconds=30),
            pytest("kubernetes/test_findings.py", seconds=60),
            pytest("kubernetes/test_gateway_replicas.py", seconds=30),
            pytest("kubernetes/test_preflight.py", seconds=30),
            pytest("kubernetes/test_finish_dry_run.py", seconds=30),
            pytest("kubernetes/test_takeover.py", seconds=60),
            pytest("kubernetes/test_passive.py", seconds=120),
            pytest("kubernetes/test_switch.py", seconds=120),
            pytest("kubernetes/test_complete_store.py", seconds=60),
            pytest("kubernetes/test_upgrade_check.py", seconds=40),
        ),
    ),
    "kubelet": Suite(
        KUBELET,
        full=(
            pytest("kubernetes/test_helm_zone.py", seconds=700, alone=True),
            pytest("kubernetes/test_production.py", seconds=300, alone=True),
            pytest("kubernetes/test_adoption.py", seconds=150, alone=True),
            pytest("kubernetes/test_operations.py", seconds=400, alone=True),
            pytest("kubernetes/test_move.py", seconds=600, alone=True),
            pytest("kubernetes/test_uninstall.py", seconds=240, alone=True),
            pytest("kubernetes/test_cni.py", seconds=180, alone=True),
            pytest("kubernetes/test_multizone.py", seconds=90, alone=True),
            pytest("kubernetes/test_closed_zone.py", seconds=240, alone=True),
            pytest("kubernetes/test_upgrade.py", "-rP", seconds=900, alone=True),
        ),
    ),
    # It has no short form, so CI does not need Kuma.
    "kuma": Suite(
        (STOCK_KUMA, POSTGRES, CHROMIUM, *GATEWAY_API),
        full=(
            browser("kuma.spec", seconds=40),
            pytest("stock_kuma/test_kumactl.py", seconds=30),
            pytest("stock_kuma/test_kuma_dp.py", seconds=60),
            pytest("stock_kuma/test_zones.py", seconds=150),
            pytest("stock_kuma/test_zone_join.py", seconds=30),
            pytest("stock_kuma/test_migrate.py", "-rP", seconds=240, alone=True),
            pytest("stock_kuma/test_migrate_zones.py", "-rP", seconds=240, alone=True),
            pytest("stock_kuma/test_gateway_objects.py", seconds=240),
            pytest("stock_kuma/test_takeover.py", "-rP", seconds=1200, alone=True),
        ),
    ),
    "comparison": Suite(
        KUBELET,
        full=(pytest("kubernetes/test_comparison.py", seconds=600, alone=True),),
    ),
    "prometheus": Suite((tools.PROMETHEUS,), "needs prometheus"),
    "faults": Suite(
        (
            tools.PROMETHEUS,
            tools.VAULT,
            *NAMESPACES,
            program("iptables"),
            FAKETIME,
            program("openssl"),
        ),
        full=(pytest("faults", "--sandboxes=6", seconds=900, alone=True, show_output=True),),
        short=(pytest("faults", "-m", "short", "--sandboxes=6", seconds=30),),
    ),
    "cloud-identity": Suite(
        (*NAMESPACES, program("openssl")),
        full=(
            pytest("cloud_identity/test_jwt.py", seconds=40),
            pytest("cloud_identity/test_outage.py", seconds=30),
        ),
        short=(pytest("cloud_identity/test_jwt.py", seconds=20),),
    ),
    "aws-identity": Suite(
        (*NAMESPACES, tools.MOTO), full=(pytest("cloud_identity/test_aws.py", seconds=90),)
    ),
    "harness": Suite(
        NAMESPACES,
        full=(pytest("selftest", seconds=20),),
        short=(pytest("selftest", "-k", "not test_fixtures.py", seconds=6),),
    ),
    "kuma-sd": Suite((tools.PROMETHEUS, tools.KUMA_SD), "needs kuma_sd"),
    # Building OPA takes minutes.
    "rego": Suite((tools.OPA,), "needs opa", is_only_full=True),
    "openapi": Suite(
        (),
        full=(pytest("openapi", "-m", "not short", seconds=2400),),
        short=(pytest("openapi", "-m", "short", seconds=60),),
    ),
}


def named() -> list[str]:
    """Returns the suites that the variable SUITES names."""
    names = os.environ.get("SUITES", "").replace(",", " ").split()
    if unknown := [name for name in names if name not in SUITES]:
        sys.exit(f"There is no suite {', '.join(unknown)}. The suites are {', '.join(SUITES)}.")
    return names
