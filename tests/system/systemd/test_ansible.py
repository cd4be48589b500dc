"""Lints deploy/ansible, and runs it over ssh with each of its inventories."""

import json
import os
import re
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.system.harness import (
    ROOT,
    Failure,
    Json,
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
    shorten_drain,
    wait_until_healthy,
    wait_until_registered,
)
from .releases import follow_upgrade_check, runs_program_of
from .site import Site
from .workspace import ANSIBLE_VENV

pytestmark = pytest.mark.sandbox

ANSIBLE = ROOT / "deploy/ansible"
CLUSTER = ANSIBLE / "inventories/cluster.yml"
ZONES = ANSIBLE / "inventories/zones.yml"
# The machines of cluster.yml, with the variables of 0.6.0.
RELEASED_PROXIES = {
    f"{service}-1": {
        "ikada_proxy_enroll": [service, "--port", "8080/http"],
        "ikada_proxy_join": ["--transparent-proxy", "--application-unit", service],
    }
    for service in ("web", "app")
}
API = {"ikada_proxy_workloads": [{"service": "api", "ports": ["8080/http"], "units": ["api"]}]}
# The tests' clients run as this user.
JOB = {"ikada_proxy_workloads": [{"service": "job", "users": ["www-data"]}]}
FLEET_PROXIES = {"api-1": API, "api-2": API, "job-1": JOB, "job-2": JOB}
DENY_JOB = {"deny": [{"spiffeID": {"type": "Exact", "value": "spiffe://default/job"}}]}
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
        "PYTHONDONTWRITEBYTECODE": "1",
    }
    # Ansible's default arguments would also compress the packages, which takes minutes.
    env["ANSIBLE_SSH_ARGS"] = (
        f"-F {site.network.ssh_config} -o ControlMaster=auto -o ControlPersist=300s"
    )
    env["ANSIBLE_SSH_CONTROL_PATH_DIR"] = "/run/netns"
    return run("env", *command, cwd=ANSIBLE, env=env)


def play(site: Site, inventory: Path, packages: str = "packages", **variables: object) -> int:
    """Runs the playbook, and returns the number of changes."""
    files = site.network.files
    variables = {
        "ikada_install_packages": f"{files}/{packages}",
        "ikada_proxy_baseline_seconds": 0,
        "ikada_proxy_watch_seconds": 5,
    } | variables
    if "cp-1" in inventory.read_text():
        # This cluster begins with the last release, whose files have no package of Envoy.
        variables["ikada_install_envoy"] = f"{files}/envoy"

    options = ["-vv", "-i", str(inventory), "-e", json.dumps(variables)]
    output = run_tool(site, "ansible-playbook", *options, "site.yml")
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
        for pattern in ("defaults/*", "vars/*", "files/*", "library/*.py", "filter_plugins/*.py")
        for file in path.parents[1].glob(pattern)
    }
    for file in [*used, ANSIBLE / "site.yml", inventory]:
        if file.is_relative_to(ANSIBLE):
            site.cover(file)
    return sum(map(int, re.findall(r"^\S+ +: ok=\d+ +changed=(\d+)", output, re.MULTILINE)))


def write_inventory(site: Site, nodes: list[SystemdMachine], proxies: Json) -> Path:
    zone = {"hosts": {node.name: {} for node in nodes}, "vars": {"ikada_cluster_group": "main"}}
    inventory = {
        "all": {"vars": {"ansible_user": "root"}},
        "ikada_globals": {},
        "ikada_zones": {"children": {"main": zone}},
        "ikada_proxies": {"hosts": proxies, "vars": {"ikada_proxy_zone": "main"}},
    }
    file = site.network.home / "inventory.json"
    file.write_text(json.dumps(inventory))
    return file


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
        play(site, write_inventory(site, mesh.nodes, RELEASED_PROXIES), "released")
        wait_until_healthy(mesh.nodes)

    def test_a_new_default_stops_the_upgrade_until_it_is_kept(self, site: Site, mesh: Mesh) -> None:
        with pytest.raises(Failure, match="public-metrics"):
            play(site, CLUSTER)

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
            play(site, CLUSTER)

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
            play(site, CLUSTER)
            assert_running(mesh, "packages")

    def test_a_second_run_changes_nothing(self, site: Site, mesh: Mesh) -> None:
        with site.traffic(mesh.app, WEB):
            assert play(site, CLUSTER) == 0

    def test_it_goes_back_to_the_last_release(self, site: Site, mesh: Mesh) -> None:
        with site.traffic(mesh.app, WEB), site.writes(mesh.nodes):
            play(site, CLUSTER, "released")
            assert_running(mesh, "released")


def test_the_playbook_installs_a_global_and_two_zones(site: Site) -> None:
    in_parallel(SystemdMachine.cut_power, site.network.machines.values())
    *_, shop, stock = boot(site, "global-1", "west-1", "east-1", "shop-1", "stock-1")
    start_application(stock, "stock")
    start_application(shop, "shop")
    shop.run("useradd reports")
    call = "curl -sf --max-time 10 stock.svc.east.mesh.local:8080"

    play(site, ZONES)

    shop.wait_for(f"setpriv --reuid reports {call} | grep stock-1")
    assert not shop.succeeds(call)
    assert play(site, ZONES) == 0
    assert "ikada-envoy" in stock.run("readlink /proc/$(pidof envoy)/exe")
    assert "rbac" in site.network["west-1"].run("cat /etc/ikada/cp.yaml")


@dataclass(frozen=True)
class Fleet:
    node: SystemdMachine
    servers: list[SystemdMachine]
    clients: list[SystemdMachine]

    @property
    def targets(self) -> list[str]:
        return [f"{server.address}:8080" for server in self.servers]

    def mode_of_api(self) -> str:
        status = json.loads(self.node.attempt("ikadactl adopt status api -o json").stdout)
        return str(status["services"][0]["mode"])


@pytest.fixture(scope="module")
def fleet(site: Site) -> Fleet:
    """Running machines that have no mesh."""
    in_parallel(SystemdMachine.cut_power, site.network.machines.values())
    node, *machines = boot(site, "node-1", *FLEET_PROXIES)
    for server in machines[:2]:
        start_application(server, "api")
        shorten_drain(server, 2)
    return Fleet(node, servers=machines[:2], clients=machines[2:])


def has_sidecar_package(machine: SystemdMachine) -> bool:
    return machine.succeeds("test -e /usr/bin/ikada-dp")


@pytest.mark.scenario
class TestFleet:
    """These steps run in order."""

    def test_it_adopts_a_running_service_in_batches(self, site: Site, fleet: Fleet) -> None:
        inventory = write_inventory(site, [fleet.node], {"api-1": API, "api-2": API})

        with site.traffic(fleet.clients[0], *fleet.targets):
            play(site, inventory)

        assert fleet.mode_of_api() == "permissive"

    def test_it_stops_at_a_batch_whose_calls_fail(self, site: Site, fleet: Fleet) -> None:
        apply_policy(fleet.node, "MeshTrafficPermission", "api", {"rules": [{"default": DENY_JOB}]})
        inventory = write_inventory(site, [fleet.node], {"job-1": JOB, "job-2": JOB})
        first, second = fleet.clients

        with (
            site.traffic(first, *fleet.targets, may_fail=True),
            site.traffic(second, *fleet.targets),
        ):
            # The second run must not take the failures of the first for old ones.
            for _ in range(2):
                with pytest.raises(Failure, match=r"batch of job-1: .*Calls[^\"]* to api fail"):
                    play(site, inventory)

                assert has_sidecar_package(first)
                assert not has_sidecar_package(second)

    def test_it_goes_on_after_the_repair(self, site: Site, fleet: Fleet) -> None:
        fleet.node.run("ikadactl delete meshtrafficpermission change --wait")
        inventory = write_inventory(site, [fleet.node], FLEET_PROXIES)
        first, second = fleet.clients

        with site.traffic(first, *fleet.targets), site.traffic(second, *fleet.targets):
            play(site, inventory, ikada_batches=[3, 1])

        assert fleet.clients[1].succeeds("systemctl is-active ikada-dp@job")
        assert not fleet.node.run("ls /var/lib/ikada-ansible/baselines")

    def test_a_strict_service_stays_so_after_it_had_no_instance(
        self, site: Site, fleet: Fleet
    ) -> None:
        fleet.node.wait_for("ikadactl adopt strict api --min-observed 1s --accept-risks")
        left, removed = fleet.servers
        left.run("ikada-dp leave api")
        removed.run("apt remove -y ikada-dp")
        fleet.node.run(f"ikadactl delete dataplane {removed.name}")
        jobs = {client.name: client.address for client in fleet.clients}
        wait_until_registered(fleet.node, jobs)
        fleet.node.run("ikadactl delete meshservice api")
        inventory = write_inventory(site, [fleet.node], FLEET_PROXIES)

        play(site, inventory, ikada_batches="100%", ikada_proxy_check=False)

        assert fleet.mode_of_api() == "strict"
        for target in fleet.targets:
            fleet.clients[0].wait_for(f"setpriv --reuid www-data curl -sf --max-time 10 {target}")
            assert not fleet.node.succeeds(f"curl -sf --max-time 10 {target}")

    def test_a_package_that_was_removed_has_joined_again(self, fleet: Fleet) -> None:
        for unit in ("api", "ikada-dp@api"):
            link = f"/etc/systemd/system/{unit}.service.wants/ikada-dp-firewall.service"
            assert fleet.servers[1].succeeds(f"test -L {link}")
