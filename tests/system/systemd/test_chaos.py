"""ikada-chaos injects faults over ssh into the nodes of the Install page."""

import os
import re
import time
from pathlib import Path

import pytest

from tests.system.harness import (
    ROOT,
    Process,
    attempt,
    run,
)
from tests.system.harness.packages import CHAOS_PACKAGE

from .mesh import (
    WEB,
    Mesh,
)
from .site import Site

pytestmark = pytest.mark.sandbox

PROMETHEUS_DIR = os.environ.get("IKADA_PROMETHEUS_DIR") or str(ROOT / ".venv/prometheus")
# The plan takes 5 minutes, without its logins and boots. The tools may take 3 to settle before it
# and 3 to recover after it, and then the history is checked.
RUN_TIMEOUT = 25 * 60


@pytest.fixture(scope="module")
def switch(site: Site) -> Path:
    """ikada-chaos switches the power by creating files here, since only the test can do it."""
    folder = site.network.home / "switch"
    folder.mkdir()
    return folder


@pytest.fixture(scope="module")
def command(site: Site, switch: Path) -> list[object]:
    def ask_for(state: str) -> str:
        file = f"{switch}/{{node}}.{state}"
        return f"touch {file}; while [ -e {file} ]; do sleep 0.1; done"

    unpacked = site.network.home / "package"
    [package] = site.network.files.glob(f"packages/{CHAOS_PACKAGE}_*.deb")
    run("dpkg-deb", "--extract", package, unpacked)
    return [
        unpacked / "usr/bin/ikada-chaos",
        "remote",
        f"--command=ssh -F {site.network.ssh_config} {{node}}",
        "--time=300",
        "--seed=1",
        f"--power-off={ask_for('off')}",
        f"--power-on={ask_for('on')}",
        f"--out={site.network.home}",
    ]


def test_it_rejects_a_part_of_a_cluster(mesh: Mesh, command: list[object]) -> None:
    done = attempt(*command, mesh.nodes[0].address, "--yes")
    assert "Name all of them" in done.stderr
    assert done.returncode == 2


def test_it_breaks_nothing_without_yes(mesh: Mesh, command: list[object]) -> None:
    done = attempt(*command, *(node.address for node in mesh.nodes))
    assert "no fault was injected" in done.stderr
    assert done.returncode == 2


def test_a_short_run_says_what_it_leaves_out(mesh: Mesh, command: list[object]) -> None:
    short = ["--time=60" if word == "--time=300" else word for word in command]
    done = attempt(*short, *(node.address for node in mesh.nodes))
    assert "the verdicts are NOT checked" in done.stdout


def test_a_run_passes_and_leaves_nothing(
    site: Site, mesh: Mesh, command: list[object], switch: Path
) -> None:
    nodes = {node.address: node for node in mesh.nodes}
    chaos = Process(site.network.home, "ikada-chaos", *command, "--yes", *nodes)
    chaos.env["IKADA_PROMETHEUS_DIR"] = PROMETHEUS_DIR
    with site.traffic(mesh.app, WEB):
        chaos.launch()
        deadline = time.monotonic() + RUN_TIMEOUT
        while chaos.is_running():
            if time.monotonic() > deadline:
                chaos.kill()
                pytest.fail(f"the run has not ended:\n{chaos.log.read_text()}")
            for file in switch.iterdir():
                if file.suffix == ".off":
                    nodes[file.stem].cut_power()
                else:
                    nodes[file.stem].power_on()
                file.unlink()
            time.sleep(0.05)
        assert chaos.child and chaos.child.returncode == 0, chaos.log.read_text()
        left = mesh.nodes[0].run("ikadactl get meshes", "nft list tables", "systemctl list-timers")
        assert "chaos" not in left

    report = chaos.log.read_text()
    assert "no link between" in report
    assert "closed to new connections" in report
    assert re.search(r"^verdicts +valid .* evaluations of the alerts", report, re.MULTILINE)
    assert re.search(r"^recovery +valid", report, re.MULTILINE)
