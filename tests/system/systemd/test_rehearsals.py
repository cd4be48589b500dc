"""`ikada-chaos remote` is repeated on one cluster, over an ssh whose logins are slow."""

import os
import re
import signal
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.system.harness import (
    PROGRAMS,
    Process,
    attempt,
)
from tests.system.harness.systemd import SystemdMachine

from .mesh import wait_until_healthy
from .site import Site

pytestmark = pytest.mark.sandbox

RUN_TIMEOUT = 10 * 60
# Each run has the same plan, and so its clients write the same values.
PLAN = ("--seed=1", "--time=20")
# It records which login runs each fault and each repair.
LOGGING_SYSTEMCTL = """\
#!/bin/sh
[ -z "$SSH_CONNECTION" ] || echo "$SSH_CONNECTION" >> /run/logins
exec /usr/bin/systemctl "$@"
"""


@dataclass(frozen=True)
class Rehearsal:
    nodes: list[SystemdMachine]
    command: list[object]


@pytest.fixture(scope="module")
def rehearsal(site: Site) -> Rehearsal:
    nodes = site.network.add("cp-1", "cp-2", "cp-3")
    site.install(nodes, [])
    site.command(nodes[0], "ikada-cp init")
    for node in nodes[1:]:
        site.command(nodes[0], "ikadactl enroll --node")
        site.command(node, "ikada-cp join TOKEN")
    wait_until_healthy(nodes)

    for node in nodes:
        node.write("/usr/local/sbin/systemctl", LOGGING_SYSTEMCTL)
        node.run("chmod +x /usr/local/sbin/systemctl", "sync /usr/local/sbin/systemctl")

    slow_ssh = site.network.home / "slow-ssh"
    slow_ssh.write_text(f'#!/bin/sh\nsleep 2\nexec ssh -F {site.network.ssh_config} "$@"\n')
    slow_ssh.chmod(0o755)
    options = [f"--command={slow_ssh} {{node}}", f"--out={site.network.home / 'runs'}", *PLAN]
    addresses = [node.address for node in nodes]
    return Rehearsal(nodes, [PROGRAMS / "ikada-chaos", "remote", *options, "--yes", *addresses])


def run_validly(rehearsal: Rehearsal) -> str:
    done = attempt(*rehearsal.command, timeout=RUN_TIMEOUT)
    print(done.stdout)
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r"^set +valid +[1-9]\d* of", done.stdout, re.MULTILINE)
    return done.stdout


def nemesis_events(report: str) -> list[str]:
    folder = Path(report.rsplit("history and logs: ", 1)[1].strip())
    lines = (folder / "history.edn").read_text().splitlines()
    return [re.findall(r":f :([\w-]+)", line)[0] for line in lines if ":nemesis" in line]


def test_three_rehearsals_in_a_row_are_valid(rehearsal: Rehearsal) -> None:
    for _ in range(3):
        for node in rehearsal.nodes:
            node.run("rm -f /run/logins")

        report = run_validly(rehearsal)

        # A fault would outlast its plan if its repair needed another login.
        for node in rehearsal.nodes:
            assert len(set(node.run("cat /run/logins").splitlines())) == 1
        assert nemesis_events(report)[1:4] == ["injected", "healing", "heal"]
        assert re.search(r"^answers +valid .* \d+ expected conflicts", report, re.MULTILINE)


def test_a_users_mesh_with_the_same_name_is_kept(rehearsal: Rehearsal) -> None:
    node = rehearsal.nodes[0]
    node.run("echo '{type: Mesh, name: chaos-set}' | ikadactl apply -f -")

    refused = attempt(*rehearsal.command, timeout=RUN_TIMEOUT)

    assert "the mesh chaos-set exists" in refused.stderr
    assert refused.returncode == 2
    assert "chaos-set" in node.run("ikadactl get meshes")
    node.run("ikadactl delete mesh chaos-set")


def test_a_rehearsal_replaces_a_killed_one_but_not_a_running_one(
    site: Site, rehearsal: Rehearsal
) -> None:
    first = Process(site.network.home, "ikada-chaos", *rehearsal.command)
    first.launch()
    timer = "systemctl --quiet is-active ikada-chaos-heal.timer"

    def stop_during_fault() -> bool:
        """Leaves the runner stopped if a fault is in force, which it then cannot repair."""
        if " ok " not in first.log.read_text():
            return False
        os.kill(first.pid, signal.SIGSTOP)
        if any(node.succeeds(timer) for node in rehearsal.nodes):
            return True
        os.kill(first.pid, signal.SIGCONT)
        return False

    first.wait_while_running(stop_during_fault, "a fault is in force", timeout=RUN_TIMEOUT)
    refused = attempt(*rehearsal.command, timeout=RUN_TIMEOUT)
    assert "another run is using this machine" in refused.stderr
    assert refused.returncode == 2

    first.kill()
    report = run_validly(rehearsal)

    assert "ending a fault of an earlier run" in report
    assert "replaces the mesh chaos-set" in report
    assert "chaos" not in rehearsal.nodes[0].run("ikadactl get meshes")
