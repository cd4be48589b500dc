"""Lints deploy/ansible, and runs it over ssh with each of its inventories."""

import json
import os
import re
import sys
from pathlib import Path

from bed import Bed
from lifecycle import apply
from load import start_application
from machines import Machine, at_once, expect, host
from manual import ROOT
from upgrade import RELEASE, expect_running

ANSIBLE = ROOT / "deploy/ansible"
APPLICATION = {
    "endpoint": {"address": {"socketAddress": {"address": "127.0.0.1", "portValue": 8080}}}
}
# A new Envoy waits 20 s for this cluster's first health check, as it would for a large
# configuration.
SLOW_CLUSTER = {
    "name": "slow",
    "connectTimeout": "5s",
    "loadAssignment": {"clusterName": "slow", "endpoints": [{"lbEndpoints": [APPLICATION]}]},
    "healthChecks": [
        {
            "timeout": "60s",
            "interval": "60s",
            "healthyThreshold": 1,
            "unhealthyThreshold": 1,
            "httpHealthCheck": {"path": "/slow/20"},
        }
    ],
}


def install_tools(environment: Path) -> None:
    if not (environment / "bin/pip").exists():
        host(sys.executable, "-m", "venv", environment)
    host(
        environment / "bin/pip",
        "install",
        "--quiet",
        "--disable-pip-version-check",
        "-r",
        ROOT / "tests/requirements-ansible.txt",
    )


def tool(bed: Bed, *command: str) -> str:
    env = os.environ | {
        "PATH": f"{bed.target}/ansible/bin:{os.environ['PATH']}",
        "ANSIBLE_HOME": str(bed.network.home / "ansible"),
        "LC_ALL": "C.UTF-8",
    }
    # Ansible's default arguments would also compress the packages, which takes minutes.
    env["ANSIBLE_SSH_ARGS"] = (
        f"-F {bed.network.ssh_config} -o ControlMaster=auto -o ControlPersist=300s"
    )
    env["ANSIBLE_SSH_CONTROL_PATH_DIR"] = "/run/netns"
    return host("env", *command, cwd=ANSIBLE, env=env)


def play(bed: Bed, inventory: str, packages: str = "packages") -> int:
    """Runs the playbook, and returns the number of changes."""
    files = bed.network.files
    variables = f"ikada_install_packages={files}/{packages} ikada_install_envoy={files}/envoy"
    output = tool(
        bed,
        "ansible-playbook",
        "-vv",
        "-i",
        f"inventories/{inventory}",
        "-e",
        variables,
        "site.yml",
    )
    bed.phases[-1].commands += 1
    used = {
        Path(path)
        for path in re.findall(
            r"^(?:task path: |Using )(/\S+?)(?::\d+| as config file)$", output, re.MULTILINE
        )
    }
    used |= {
        file
        for path in used
        if "tasks" in path.parts
        for file in path.parents[1].glob("defaults/main.yml")
    }
    for file in [*used, ANSIBLE / "site.yml", ANSIBLE / "inventories" / inventory]:
        bed.cover(file)
    return sum(map(int, re.findall(r"^\S+ +: ok=\d+ +changed=(\d+)", output, re.MULTILINE)))


def boot(bed: Bed, *names: str) -> list[Machine]:
    machines = bed.network.add(*names)
    # Outside the machines, their names are not in the DNS.
    with bed.network.ssh_config.open("a") as config:
        config.writelines(
            f"Host {machine.name}\nHostName {machine.address}\n" for machine in machines
        )
    return machines


def run(bed: Bed) -> None:
    with bed.phase("ansible-lint"):
        tool(
            bed,
            "ansible-lint",
            "--offline",
            "--profile",
            "production",
            "--project-dir",
            str(ANSIBLE),
        )
    with bed.phase(f"a cluster and two sidecars of {RELEASE}"):
        *nodes, web, app = machines = boot(bed, "cp-1", "cp-2", "cp-3", "web-1", "app-1")
        start_application(web)
        play(bed, "cluster.yml", "released")
        bed.wait_until_healthy(nodes)
        change = {"cluster": {"operation": "Add", "value": json.dumps(SLOW_CLUSTER)}}
        apply(nodes[0], "MeshProxyPatch", "web", {"default": {"appendModifications": [change]}})
        web.wait_for(
            "curl -sf --unix-socket /run/ikada-dp-web/kuma-envoy-admin.sock admin/clusters | grep '^slow::.*::healthy'"
        )
    call = (app, "web.svc.mesh.local:8080")

    def move_to(packages: str) -> None:
        play(bed, "cluster.yml", packages)
        for machine, unit in [
            *((node, "ikada-cp") for node in nodes),
            (web, "ikada-dp@web"),
            (web, "ikada-dp-firewall"),
        ]:
            expect_running(machine, unit, packages)

    with (
        bed.phase(
            "an upgrade restarts the nodes in turn and reloads the sidecars, one of which is slow",
            call,
        ),
        bed.writes(nodes),
    ):
        move_to("packages")
    with bed.phase("a second run changes nothing", call):
        expect((changes := play(bed, "cluster.yml")) == 0, f"the second run made {changes} changes")
    with bed.phase(f"go back to {RELEASE}", call), bed.writes(nodes):
        bed.follow("deploy/ansible/README.md", "Go back")
        bed.cover(ANSIBLE / "README.md")
        move_to("released")
    at_once(Machine.cut_power, machines)
    with bed.phase("a global and two zones"):
        *_, shop, stock = boot(bed, "global-1", "west-1", "east-1", "shop-1", "stock-1")
        start_application(stock)
        play(bed, "zones.yml")
        shop.wait_for("curl -sf stock.svc.east.mesh.local:8080 | grep stock-1")
