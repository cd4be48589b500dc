"""Each service on a machine has its own identity, and other processes have none.

Every caller tries every port all the time, at each of its addresses. Whatever happens to the
machines, no forbidden call may succeed, and no call may have another caller's identity.
"""

import json
import re

import pytest
import yaml  # type: ignore[import-untyped]

from tests.system.harness.systemd import SystemdMachine, in_parallel

from .mesh import set_mtls_mode, shorten_drain
from .pairs import SERVERS, WORKLOADS, ListeningSidecar, Pairs
from .shared_machines import CALLERS, SEARCH_ADDRESS, STRANGER, SharedMachines
from .site import TRANSPARENT_PROXY, Site

pytestmark = [pytest.mark.short, pytest.mark.sandbox]

# All that `join` may change. The timer's cgroup in the rules is new every second.
SETUP = """
find /etc/ikada /etc/systemd/system /var/lib/ikada-firewall -xdev ! -type d 2> /dev/null \
  | sort | xargs --delimiter '\\n' stat --format '%n %s %y' || true
systemctl show --property Id,MainPID 'ikada*' shop reports wiki | sort
nft --handle list tables
ip rule
"""
JOIN = "ikada-dp join TOKEN --transparent-proxy"
GUARD = "ikada-dp-firewall"
SERVERS_ON_APPS = ("shop", "reports", "search")
CONNECT_TO_SOCKETS = """
import socket, sys
for path in sys.argv[1:]:
    if socket.socket(socket.AF_UNIX).connect_ex(path) == 0:
        print(path)
"""


@pytest.fixture(scope="module")
def machines(site: Site) -> SharedMachines:
    return SharedMachines(site.network)


@pytest.fixture(scope="module")
def pairs(site: Site, machines: SharedMachines) -> Pairs:
    return Pairs(site, machines)


@pytest.fixture(scope="module")
def node(site: Site, machines: SharedMachines) -> SystemdMachine:
    site.install([machines.node], [machines.apps, machines.cache])
    in_parallel(lambda machine: shorten_drain(machine, seconds=1), [machines.apps, machines.cache])
    site.command(machines.node, "ikada-cp init")
    set_mtls_mode(site, machines.node, "PERMISSIVE")
    machines.apply_long_connection_timeout()
    return machines.node


def listening_sidecars(machine: SystemdMachine) -> list[ListeningSidecar]:
    config = yaml.safe_load(machine.run("cat /etc/ikada/redirect.yaml"))
    sockets = machine.run("ss --listening --tcp --numeric --cgroup")

    found = []
    for workload in config["workloads"]:
        name = workload["name"]
        ports = workload["ports"]
        own = re.findall(rf":(\d+) .*/ikada-dp@{name}\.service", sockets)
        listening = set(map(int, own))
        redirected = (ports["inbound"], ports["outbound"])
        assert listening >= set(redirected), sockets

        http = tuple(listening - set(ports.values()))
        found.append(ListeningSidecar(name, machine.name, redirected, ports["dns"], http))
    return found


def assert_join_is_rejected(site: Site, machine: SystemdMachine, cases: dict[str, str]) -> None:
    """`cases` has flags, and a part of the error for each."""
    before = machine.run(SETUP)
    for flags, error in cases.items():
        done = machine.attempt(f"ikada-dp join {site.token} --transparent-proxy {flags}")

        assert done.returncode == 1, f"{flags}: {done.stdout}{done.stderr}"
        assert error in done.stderr
        assert machine.run(SETUP) == before


@pytest.mark.scenario
class TestWorkloads:
    """These steps run in order."""

    def test_without_a_mesh_every_caller_reaches_every_open_port(self, pairs: Pairs) -> None:
        pairs.assign([pair for caller in CALLERS for pair in pairs.without_mesh(caller)])
        pairs.check()

    def test_a_wrong_unit_user_or_container_changes_nothing(
        self, site: Site, machines: SharedMachines, node: SystemdMachine
    ) -> None:
        site.command(node, "ikadactl enroll wiki --port 8083")
        cases = {
            "": "--application-unit wiki.service",
            "--application-unit wiky": 'systemd has no unit "wiky',
            "--application-unit sync.timer": "sync.service",
            "--user wiki": 'there is no user "wiki"',
            "--user ikada-dp": "is the user of the sidecars",
            "--container wiki": 'there is no container "wiki"',
        }
        assert_join_is_rejected(site, machines.apps, cases)

    def test_the_commands_that_survey_prints_enroll_a_machine(
        self, site: Site, machines: SharedMachines, node: SystemdMachine, pairs: Pairs
    ) -> None:
        before = machines.cache.run(SETUP)
        printed = site.command(machines.cache, "ikada-dp survey")
        assert machines.cache.run(SETUP) == before

        commands = re.findall(r"^\s*(ikadactl enroll .*|ikada-dp join .*)", printed, re.MULTILINE)
        for command in commands:
            site.command(node if command.startswith("ikadactl") else machines.cache, command)

        surveyed = json.loads(machines.cache.run("ikada-dp survey -o json"))
        ports = surveyed["ports"]
        enrolled = {it["port"]: it["workload"] for it in ports if it["status"] == "enrolled"}
        assert enrolled == {it.port: it.name for it in SERVERS if it.machine == "cache-1"}
        assert not surveyed["proposals"]
        pairs.check()

    def test_the_example_of_the_manual_loses_no_call(self, site: Site, pairs: Pairs) -> None:
        answer = site.follow(TRANSPARENT_PROXY, "Several services on a machine")

        assert answer == "reports serves spiffe://default/batch."
        pairs.check()

    def test_a_timer_and_a_container_with_the_hosts_network_join(
        self, site: Site, machines: SharedMachines, node: SystemdMachine, pairs: Pairs
    ) -> None:
        site.command(node, "ikadactl enroll sync")
        site.command(machines.apps, f"{JOIN} --application-unit sync")
        site.command(node, "ikadactl enroll metrics")
        site.command(machines.apps, f"{JOIN} --container metrics")

        pairs.check()

    def test_only_the_permitted_calls_succeed(
        self, site: Site, machines: SharedMachines, node: SystemdMachine, pairs: Pairs
    ) -> None:
        pairs.assign([])
        pairs.check()

        set_mtls_mode(site, node, "STRICT")
        # Their callers without a sidecar are to be locked out, which `adopt strict` would refuse.
        for adoption in json.loads(node.run("ikadactl get meshtlses -o json"))["items"]:
            site.command(node, f"ikadactl delete meshtls {adoption['name']}")
        node.write("allowed.yaml", yaml.safe_dump_all(it.permission() for it in SERVERS))
        site.command(node, "ikadactl apply -f allowed.yaml")
        site.command(node, "ikadactl delete meshtrafficpermission allow-mesh --wait --require-all")

        look_up = "runuser -u batch -- getent ahostsv4 {}.svc.mesh.local"
        virtual_ips = {
            it.name: machines.apps.run(look_up.format(it.name)).split()[0] for it in SERVERS
        }
        sidecars = listening_sidecars(machines.apps) + listening_sidecars(machines.cache)
        callers = (*CALLERS, STRANGER)
        pairs.assign(
            [pair for it in callers for pair in pairs.in_mesh(it, virtual_ips)]
            + [pair for it in callers for one in sidecars for pair in pairs.to_sidecar(it, one)]
        )
        pairs.check()

    def test_no_other_user_can_use_the_keys_or_sockets_of_a_sidecar(
        self, machines: SharedMachines
    ) -> None:
        apps = machines.apps
        folders = "/etc/ikada /run/ikada-dp-* /var/lib/ikada-dp/"
        secrets = apps.run(f"grep -rlE 'PRIVATE KEY|eyJ[^.]+\\.eyJ' {folders}").split()
        sockets = apps.run(f"find {folders} -type s").split()
        assert len(secrets) >= len(WORKLOADS)
        assert len(sockets) >= len(WORKLOADS)

        as_app = "cd /; runuser -u app --"
        assert not apps.run(f"{as_app} find {' '.join(secrets)} -readable 2> /dev/null || true")
        assert not apps.run(f"{as_app} python3 -c '{CONNECT_TO_SOCKETS}' {' '.join(sockets)}")

    def test_inspect_shows_which_workloads_share_a_machine(self, node: SystemdMachine) -> None:
        shown = node.run("ikadactl inspect machines")

        for processes in ("unit shop.service", "user batch", "container search"):
            assert processes in shown

    def test_what_belongs_to_one_workload_cannot_join_another(
        self, site: Site, machines: SharedMachines, node: SystemdMachine, pairs: Pairs
    ) -> None:
        site.command(node, "ikadactl enroll wiki --port 8083")
        cases = {
            "--application-unit shop": "belongs to shop",
            "--user batch": "belongs to batch",
            "--container search": "belongs to search",
            "--whole-machine": "container metrics of metrics could call the mesh as wiki",
            "--user root": "container metrics of metrics could call the mesh as wiki",
            "--application-unit wiki --container wiki": 'there is no container "wiki"',
        }
        assert_join_is_rejected(site, machines.apps, cases)
        pairs.check()

    def test_a_workload_joins_reloads_and_leaves_and_no_other_loses_a_call(
        self, site: Site, machines: SharedMachines, pairs: Pairs
    ) -> None:
        apps = machines.apps
        call = "curl --silent --max-time 30 localhost:8083"

        site.command(apps, f"{JOIN} --application-unit wiki")
        assert not apps.succeeds(call)
        site.command(apps, "systemctl reload ikada-dp@wiki")
        assert not apps.succeeds(call)
        site.command(apps, "ikada-dp leave wiki")
        assert apps.run(call) == "wiki serves somebody."

        pairs.check()

    def test_a_restarted_unit_has_its_identity_from_its_first_call(
        self, machines: SharedMachines, pairs: Pairs
    ) -> None:
        for _ in range(3):
            machines.apps.run("systemctl restart shop reports")
        pairs.check(servers=("shop", "reports"))

    def test_a_container_does_not_get_the_identity_with_the_address(
        self, machines: SharedMachines, pairs: Pairs
    ) -> None:
        machines.apps.run("podman stop search")
        machines.run_container(STRANGER.name, f"--ip {SEARCH_ADDRESS}")
        pairs.wait_for_rounds([STRANGER])

        machines.apps.run(f"podman rm --force {STRANGER.name}", "podman start search")
        pairs.check(callers=["search"], servers=["search"])

    def test_a_restarted_container_gets_its_identity_again(
        self, machines: SharedMachines, pairs: Pairs
    ) -> None:
        machines.apps.run("podman restart search metrics")
        pairs.check(callers=("search", "metrics"), servers=["search"])

    def test_a_restarted_sidecar_disturbs_no_other(
        self, machines: SharedMachines, pairs: Pairs
    ) -> None:
        machines.apps.run("systemctl restart ikada-dp@shop")
        pairs.check(callers=["shop"], servers=["shop"])

    def test_the_start_of_a_unit_or_a_sidecar_starts_a_stopped_guard(
        self, machines: SharedMachines, pairs: Pairs
    ) -> None:
        for unit in ("redis-server", "ikada-dp@redis-server"):
            machines.cache.run(
                f"systemctl stop {GUARD}",
                f"systemctl restart {unit}",
                f"systemctl is-active {GUARD}",
            )
        pairs.check(servers=["redis-server"])

    def test_the_identities_outlast_a_flush_of_the_firewall(
        self, machines: SharedMachines, pairs: Pairs
    ) -> None:
        machines.cache.run("nft flush ruleset")
        # Podman loses its own rules too.
        machines.apps.run("iptables-save > rules", "nft flush ruleset", "iptables-restore < rules")
        pairs.check(callers=("search", "neighbour"), servers=["search"])

    def test_the_identities_outlast_a_reboot(self, machines: SharedMachines, pairs: Pairs) -> None:
        # Whatever does not wait for the rules is certain to start before them.
        slow_start = "[Service]\nExecStartPre=/bin/sleep 2"
        machines.apps.write(f"/etc/systemd/system/{GUARD}.service.d/slow.conf", slow_start)

        # Only units are ordered after their sidecars, so they lose no call to the other machine.
        machines.apps.reboot()
        pairs.check(callers=("batch", "search", "metrics"), servers=SERVERS_ON_APPS)

        machines.cache.reboot()
        pairs.check(servers=("redis-server", "memcached"))
