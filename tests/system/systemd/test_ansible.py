"""Lints deploy/ansible, and runs it over ssh with each of its inventories."""

import json
import os
import re
from pathlib import Path

import pytest

from tests.system.harness import (
    ROOT,
    Failure,
    run,
)
from tests.system.harness.releases import LAST_RELEASE
from tests.system.harness.systemd import (
    SystemdMachine,
    in_parallel,
)

from .load import start_application
from .mesh import (
    WEB,
    Mesh,
    apply_policy,
    wait_until_healthy,
)
from .releases import follow_upgrade_check, runs_program_of
from .site import Site
from .workspace import ANSIBLE_VENV

pytestmark = pytest.mark.sandbox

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


def run_tool(site: Site, *command: str) -> str:
    env = {
        "PATH": f"{ANSIBLE_VENV}/bin:{os.environ['PATH']}",
        "ANSIBLE_HOME": str(site.network.home / "ansible"),
        "LC_ALL": "C.UTF-8",
    }
    # Ansible's default arguments would also compress the packages, which takes minutes.
    env["ANSIBLE_SSH_ARGS"] = (
        f"-F {site.network.ssh_config} -o ControlMaster=auto -o ControlPersist=300s"
    )
    env["ANSIBLE_SSH_CONTROL_PATH_DIR"] = "/run/netns"
    return run("env", *command, cwd=ANSIBLE, env=env)


def play(site: Site, inventory: str, packages: str = "packages") -> int:
    """Runs the playbook, and returns the number of changes."""
    files = site.network.files
    variables = f"ikada_install_packages={files}/{packages}"
    if inventory == "cluster.yml":
        # This cluster begins with the last release, whose files have no package of Envoy.
        variables += f" ikada_install_envoy={files}/envoy"
    output = run_tool(
        site,
        "ansible-playbook",
        "-vv",
        "-i",
        f"inventories/{inventory}",
        "-e",
        variables,
        "site.yml",
    )
    site.counts.commands += 1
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
        for pattern in ("defaults/main.yml", "files/*")
        for file in path.parents[1].glob(pattern)
    }
    for file in [*used, ANSIBLE / "site.yml", ANSIBLE / "inventories" / inventory]:
        site.cover(file)
    return sum(map(int, re.findall(r"^\S+ +: ok=\d+ +changed=(\d+)", output, re.MULTILINE)))


def boot(site: Site, *names: str) -> list[SystemdMachine]:
    machines = site.network.add(*names)
    # Outside the machines, their names are not in the DNS.
    with site.network.ssh_config.open("a") as config:
        config.writelines(
            f"Host {machine.name}\nHostName {machine.address}\n" for machine in machines
        )
    return machines


@pytest.fixture(scope="module")
def mesh(site: Site) -> Mesh:
    """The machines of the inventory cluster.yml, on which nothing is installed yet."""
    *nodes, web, app = boot(site, "cp-1", "cp-2", "cp-3", "web-1", "app-1")
    start_application(web)
    start_application(app, "app")
    return Mesh(nodes, web, app)


def assert_running(mesh: Mesh, packages: str) -> None:
    for node in mesh.nodes:
        assert runs_program_of(node, "ikada-cp", packages)
    for unit in ("ikada-dp@web", "ikada-dp-firewall"):
        assert runs_program_of(mesh.web, unit, packages)


def test_the_roles_pass_ansible_lint(site: Site) -> None:
    run_tool(site, "ansible-lint", "--offline", "--profile=production", f"--project-dir={ANSIBLE}")


@pytest.mark.scenario
class TestPlaybook:
    """These steps run in order."""

    def test_it_installs_the_last_release(self, site: Site, mesh: Mesh) -> None:
        play(site, "cluster.yml", "released")
        wait_until_healthy(mesh.nodes)

    def test_a_new_default_stops_the_upgrade_until_it_is_kept(self, site: Site, mesh: Mesh) -> None:
        with pytest.raises(Failure, match="public-metrics"):
            play(site, "cluster.yml")

        for node in mesh.nodes:
            follow_upgrade_check(node)

    @pytest.mark.parametrize("is_degraded", [False, True])
    def test_a_bad_setting_of_one_node_stops_the_upgrade(
        self, site: Site, mesh: Mesh, is_degraded: bool
    ) -> None:
        if is_degraded:
            mesh.nodes[1].run("systemctl stop ikada-cp")
            mesh.nodes[2].wait_for("! ikadactl cluster status --check")
        mesh.nodes[2].run("echo KUMA_DP_SERVER_PORT=none >> /etc/ikada/cp.env")

        with pytest.raises(Failure, match="DP_SERVER_PORT"):
            play(site, "cluster.yml")

        for machine in (*mesh.nodes, mesh.web):
            assert LAST_RELEASE in machine.run("dpkg-query --show 'ikada*'")
        mesh.nodes[2].run("sed -i /DP_SERVER_PORT=none/d /etc/ikada/cp.env")
        mesh.nodes[1].run("systemctl start ikada-cp")
        wait_until_healthy(mesh.nodes)

    def test_it_upgrades_the_nodes_and_a_slow_sidecar(self, site: Site, mesh: Mesh) -> None:
        change = {"cluster": {"operation": "Add", "value": json.dumps(SLOW_CLUSTER)}}
        spec = {"default": {"appendModifications": [change]}}
        apply_policy(mesh.nodes[0], "MeshProxyPatch", "web", spec)
        mesh.web.wait_for(
            "curl -sf --unix-socket /run/ikada-dp-web/kuma-envoy-admin.sock admin/clusters"
            " | grep '^slow::.*::healthy'"
        )
        with site.traffic(mesh.app, WEB), site.writes(mesh.nodes):
            play(site, "cluster.yml")
            assert_running(mesh, "packages")

    def test_a_second_run_changes_nothing(self, site: Site, mesh: Mesh) -> None:
        with site.traffic(mesh.app, WEB):
            assert play(site, "cluster.yml") == 0

    def test_it_goes_back_to_the_last_release(self, site: Site, mesh: Mesh) -> None:
        with site.traffic(mesh.app, WEB), site.writes(mesh.nodes):
            play(site, "cluster.yml", "released")
            assert_running(mesh, "released")


def test_the_playbook_installs_a_global_and_two_zones(site: Site) -> None:
    in_parallel(SystemdMachine.cut_power, site.network.machines.values())
    *_, shop, stock = boot(site, "global-1", "west-1", "east-1", "shop-1", "stock-1")
    start_application(stock, "stock")
    start_application(shop, "shop")
    shop.run("useradd reports")
    call = "curl -sf --max-time 10 stock.svc.east.mesh.local:8080"

    play(site, "zones.yml")

    shop.wait_for(f"setpriv --reuid reports {call} | grep stock-1")
    assert not shop.succeeds(call)
    assert play(site, "zones.yml") == 0
    assert "ikada-envoy" in stock.run("readlink /proc/$(pidof envoy)/exe")
    assert "rbac" in site.network["west-1"].run("cat /etc/ikada/cp.yaml")
