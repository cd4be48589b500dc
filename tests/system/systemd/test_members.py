"""Units of unusual kinds, and containers of both engines, keep their identity at each start.

Only a member of a workload can call the service `app` by its name.
"""

import time

import pytest

from tests.system.harness.systemd import SystemdMachine

from .containers import DOCKER_SETTINGS, PODMAN_SETTINGS
from .load import start_application
from .mesh import shorten_drain, start_node_and_client
from .site import Site

pytestmark = pytest.mark.sandbox

APP = "http://app.svc.mesh.local:8080"
CALL = f"curl -sf --max-time 20 {APP}"
FETCH = "/busybox wget -q --spider"
# Each makes one call at its start, and fails if that does.
UNITS = {
    "job@": "",
    "delegated": "Delegate=yes",
    "sandboxed": "DynamicUser=yes\nRestrictAddressFamilies=AF_INET AF_INET6",
    "foreign": "User=nobody\nSystemCallFilter=@system-service\nEnvironmentFile=-/var/tmp/env",
}
STARTS = ("job@1", "job@2", "delegated", "sandboxed", "foreign")
# The options of each container's network.
NETWORKS = {"bridged": "", "direct": "--network host", "grouped": "--network group"}


def write_unit(machine: SystemdMachine, name: str, settings: str, command: str = CALL) -> None:
    text = f"[Unit]\nStartLimitIntervalSec=0\n[Service]\nType=oneshot\nExecStart={command}"
    machine.write(f"/etc/systemd/system/{name}.service", f"{text}\n{settings}")


@pytest.fixture(scope="module")
def node(site: Site) -> SystemdMachine:
    node, app, *machines = start_node_and_client(site, "docker-1", "podman-1")
    start_application(app, "app")
    site.install([], machines)
    for machine in machines:
        shorten_drain(machine, seconds=1)
        for path, text in (DOCKER_SETTINGS | PODMAN_SETTINGS).items():
            machine.write(path, text)
    site.network["docker-1"].run("systemctl enable --now docker")
    return node


def join(site: Site, node: SystemdMachine, machine: SystemdMachine, name: str, flags: str) -> None:
    site.command(node, f"ikadactl enroll {name}")
    site.command(machine, f"ikada-dp join TOKEN --transparent-proxy {flags}")


@pytest.fixture(scope="module")
def units(site: Site, node: SystemdMachine) -> SystemdMachine:
    machine = site.network["podman-1"]
    for name, settings in UNITS.items():
        write_unit(machine, name, settings)
    write_unit(machine, "hurried", "TimeoutStartSec=4s", "true")
    write_unit(machine, "stranger", "")
    machine.run("systemctl daemon-reload")

    flags = " ".join(f"--application-unit {name}" for name in [*UNITS, "hurried"])
    join(site, node, machine, "jobs", flags)
    machine.wait_for("systemctl start job@0")
    return machine


def test_the_first_call_of_each_start_has_the_identity(units: SystemdMachine) -> None:
    units.run(*(f"systemctl start {name}" for name in STARTS * 3))

    assert not units.succeeds("systemctl start stranger")


def test_the_hook_is_root_only_in_a_sandbox_with_roots_environment(units: SystemdMachine) -> None:
    assert "ExecCondition=-+/" in units.run("systemctl cat sandboxed")
    assert "ExecCondition=-/" in units.run("systemctl cat foreign")
    assert "ExecCondition=-/" in units.run("systemctl cat delegated")


def test_a_unit_starts_whatever_the_guard_does(units: SystemdMachine) -> None:
    guard = "ikada-dp-firewall"

    units.run(f"systemctl kill --kill-whom main --signal STOP {guard}", "systemctl start hurried")

    # The hook waits for the restart.
    units.run(f"systemctl kill --signal KILL {guard}", "systemctl start job@3")

    units.run(f"systemctl stop {guard}", "systemctl start job@4")

    units.run(f"systemctl disable --now {guard}", "systemctl start hurried")
    assert "ikada-dp-firewall does not run" in units.run("journalctl --sync; journalctl -u hurried")
    units.run(f"systemctl enable --now {guard}", "systemctl start job@5")


def test_a_unit_that_cannot_have_an_identity_is_rejected(site: Site, node: SystemdMachine) -> None:
    machine = site.network["podman-1"]
    write_unit(machine, "isolated", "PrivateNetwork=yes")
    write_unit(machine, "plain", "")
    machine.run("systemctl daemon-reload")
    site.command(node, "ikadactl enroll isolated")
    command = f"ikada-dp join {site.token} --transparent-proxy --application-unit"

    assert "has a network of its own" in machine.attempt(f"{command} isolated").stderr

    hide_cgroups = "mount -t tmpfs tmpfs /sys/fs/cgroup"
    without_v2 = machine.attempt(f"unshare --mount sh -c '{hide_cgroups}; {command} plain'")
    assert "this kernel cannot tell units apart" in without_v2.stderr


class Engine:
    """Docker or Podman, on its own machine."""

    def __init__(self, site: Site, name: str) -> None:
        self.name = name
        self.machine = site.network[f"{name}-1"]

    def run(self, *commands: str) -> str:
        return self.machine.run(*(f"{self.name} {command}" for command in commands))

    def create(self, container: str, network: str) -> None:
        options = f"--name {container} --restart always --stop-signal KILL {network}"
        self.run(f"run -d {options} localhost/box /busybox sleep 1d")

    def call(self, container: str) -> str:
        return f"{self.name} exec {container} /busybox wget -qO- {APP}"

    def wait_for_identities(self) -> None:
        self.machine.wait_for(*map(self.call, NETWORKS))


@pytest.fixture(scope="module", params=["docker", "podman"])
def engine(site: Site, node: SystemdMachine, request: pytest.FixtureRequest) -> Engine:
    engine = Engine(site, request.param)
    engine.machine.run("tar -cf box.tar -C /bin busybox")
    without_dns = "--disable-dns" if engine.name == "podman" else ""
    engine.run("import box.tar localhost/box", f"network create {without_dns} group")
    for container, network in NETWORKS.items():
        engine.create(container, network)
        engine.create(f"other-{container}", network)

    flags = " ".join(f"--container {name}" for name in NETWORKS)
    join(site, node, engine.machine, f"boxes-{engine.name}", flags)
    return engine


def test_only_the_named_containers_have_the_identity(engine: Engine) -> None:
    engine.wait_for_identities()

    for container in NETWORKS:
        assert not engine.machine.succeeds(engine.call(f"other-{container}"))
    assert not engine.machine.succeeds(CALL)


def test_a_container_has_it_again_after_a_restart_and_when_it_is_replaced(engine: Engine) -> None:
    engine.run(f"restart --time 0 {' '.join(NETWORKS)}")
    engine.wait_for_identities()

    for container, network in NETWORKS.items():
        engine.run(f"rename {container} former-{container}")
        engine.create(container, network)
    engine.wait_for_identities()

    for container in NETWORKS:
        assert not engine.machine.succeeds(engine.call(f"former-{container}"))


def test_containers_keep_it_while_their_follower_is_down(engine: Engine) -> None:
    follower = f"ikada-dp-{engine.name}@boxes-{engine.name}"

    engine.machine.run(f"systemctl stop {follower}", "systemctl restart ikada-dp-firewall")

    engine.machine.run(*map(engine.call, NETWORKS))
    engine.machine.run(f"systemctl start {follower}")


def test_a_strict_port_is_closed_at_the_containers_own_addresses(
    site: Site, node: SystemdMachine, engine: Engine
) -> None:
    machine = engine.machine
    name = f"server-{engine.name}"
    httpd = "/busybox httpd -f -h / -p 80"
    engine.run(f"run -d --name {name} --stop-signal KILL -p 8090:80 localhost/box {httpd}")
    addresses = "{{range .NetworkSettings.Networks}} {{.IPAddress}}{{end}}"
    [first] = engine.run(f"inspect --format '{addresses}' {name}").split()

    def calls(address: str, container: str) -> list[str]:
        return [
            f"runuser -u nobody -- curl -s --max-time 2 {address}",
            f"{engine.name} exec {container} /busybox nc -w 2 {address} 80 -e /busybox true",
        ]

    machine.wait_for(*calls(first, "other-bridged"))

    site.command(node, f"ikadactl enroll {name} --port 8090")
    site.command(machine, f"ikada-dp join TOKEN --transparent-proxy --container {name}")

    machine.wait_for(f"{engine.name} exec bridged {FETCH} http://{machine.address}:8090/busybox")
    assert not any(map(machine.succeeds, calls(first, "other-bridged")))

    engine.run(f"network connect group {name}")
    [second] = set(engine.run(f"inspect --format '{addresses}' {name}").split()) - {first}
    machine.wait_for(*(f"! {call}" for call in calls(second, "other-grouped")))

    site.command(machine, f"ikada-dp leave {name}")
    machine.run(*calls(first, "other-bridged"), *calls(second, "other-grouped"))


def test_a_container_that_cannot_be_told_apart_is_rejected(
    site: Site, node: SystemdMachine, engine: Engine
) -> None:
    engine.create("guest", "--network container:other-bridged")
    engine.create("offline", "--network none")
    short_id = engine.run("inspect --format {{.Id}} other-direct")[:12]
    site.command(node, "ikadactl enroll wrong")

    for container, error in {
        "guest": "shares the network of",
        "offline": "is on no bridge",
        short_id: "--container other-direct",
    }.items():
        command = f"ikada-dp join {site.token} --transparent-proxy --container {container}"
        assert error in engine.machine.attempt(command).stderr


@pytest.mark.parametrize("engine", ["docker"], indirect=True)
def test_the_follower_stops_and_starts_with_docker(engine: Engine) -> None:
    engine.machine.run("systemctl stop docker.service")
    # A follower that was restarted would have started the daemon by now.
    time.sleep(3)
    assert not engine.machine.succeeds("systemctl is-active docker.service")

    engine.machine.run("systemctl start docker.service")
    engine.wait_for_identities()
