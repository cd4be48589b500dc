"""Lints deploy/ansible, and runs it over ssh with each of its inventories."""

import os
import re
import sys
from pathlib import Path

from bed import Bed
from load import start_application
from machines import Machine, at_once, expect, host
from manual import ROOT
from upgrade import RELEASE, expect_running

ANSIBLE = ROOT / "deploy/ansible"


def install_tools(environment: Path) -> None:
    if not (environment / "bin/pip").exists():
        host(sys.executable, "-m", "venv", environment)
    host(environment / "bin/pip", "install", "--quiet", "--disable-pip-version-check", "-r", ROOT / "tests/requirements-ansible.txt")


def tool(bed: Bed, *command: str) -> str:
    env = os.environ | {
        "PATH": f"{bed.target}/ansible/bin:{os.environ['PATH']}",
        "ANSIBLE_HOME": str(bed.network.home / "ansible"),
        "LC_ALL": "C.UTF-8",
    }
    env["ANSIBLE_SSH_COMMON_ARGS"] = f"-F {bed.network.ssh_config}"
    env["ANSIBLE_SSH_CONTROL_PATH_DIR"] = "/run/netns"
    return host("env", *command, cwd=ANSIBLE, env=env)


def play(bed: Bed, inventory: str, packages: str = "packages") -> int:
    """Runs the playbook, and returns the number of changes."""
    files = bed.network.files
    variables = f"ikada_install_packages={files}/{packages} ikada_install_envoy={files}/envoy"
    output = tool(bed, "ansible-playbook", "-vv", "-i", f"inventories/{inventory}", "-e", variables, "site.yml")
    bed.phases[-1].commands += 1
    used = {Path(path) for path in re.findall(r"^(?:task path: |Using )(/\S+?)(?::\d+| as config file)$", output, re.MULTILINE)}
    used |= {file for path in used if "tasks" in path.parts for file in path.parents[1].glob("defaults/main.yml")}
    for file in [*used, ANSIBLE / "site.yml", ANSIBLE / "inventories" / inventory]:
        bed.cover(file)
    return sum(map(int, re.findall(r"^\S+ +: ok=\d+ +changed=(\d+)", output, re.MULTILINE)))


def boot(bed: Bed, *names: str) -> list[Machine]:
    machines = bed.network.add(*names)
    # Outside the machines, their names are not in the DNS.
    with bed.network.ssh_config.open("a") as config:
        config.writelines(f"Host {machine.name}\nHostName {machine.address}\n" for machine in machines)
    return machines


def run(bed: Bed) -> None:
    with bed.phase("ansible-lint"):
        tool(bed, "ansible-lint", "--offline", "--profile", "production", "--project-dir", str(ANSIBLE))
    with bed.phase(f"a cluster and two sidecars of {RELEASE}"):
        *nodes, web, app = machines = boot(bed, "cp-1", "cp-2", "cp-3", "web-1", "app-1")
        start_application(web)
        play(bed, "cluster.yml", "released")
        bed.wait_until_healthy(nodes)
    call = (app, "web.svc.mesh.local:8080")

    def move_to(packages: str) -> None:
        play(bed, "cluster.yml", packages)
        for machine, unit in [*((node, "ikada-cp") for node in nodes), (web, "ikada-dp@web"), (web, "ikada-dp-firewall")]:
            expect_running(machine, unit, packages)

    with bed.phase("an upgrade restarts the nodes in turn and reloads the sidecars", call), bed.writes(nodes):
        move_to("packages")
    with bed.phase("a second run changes nothing", call):
        expect((changes := play(bed, "cluster.yml")) == 0, f"the second run made {changes} changes")
    with bed.phase(f"go back to {RELEASE}", call), bed.writes(nodes):
        move_to("released")
    at_once(Machine.cut_power, machines)
    with bed.phase("a global and two zones"):
        *_, shop, stock = boot(bed, "global-1", "west-1", "east-1", "shop-1", "stock-1")
        start_application(stock)
        play(bed, "zones.yml")
        shop.wait_for("curl -sf stock.svc.east.mesh.local:8080 | grep stock-1")
