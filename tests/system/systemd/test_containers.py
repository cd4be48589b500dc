"""Runs the application in Docker and in Podman, each on its own machine with a published port."""

import json
from collections.abc import Iterator

import pytest

from tests.system.harness.systemd import (
    SystemdMachine,
)

from .containers import DOCKER_SETTINGS, PODMAN_SETTINGS
from .load import no_plain_answers
from .mesh import (
    WEB,
    join,
    start_node_and_client,
)
from .site import Site

pytestmark = pytest.mark.sandbox


@pytest.fixture(scope="module")
def hosts(site: Site) -> list[SystemdMachine]:
    """The machines of Docker and of Podman. Each publishes a port, and then joins the mesh."""
    node, _, *machines = start_node_and_client(site, "docker-1", "podman-1")
    site.install([], machines)
    for machine in machines:
        for path, text in (DOCKER_SETTINGS | PODMAN_SETTINGS).items():
            machine.write(path, text)
    site.network["docker-1"].run("systemctl enable --now docker")
    for machine in machines:
        machine.run(
            "mkdir -p image/www",
            "cp /bin/busybox image/",
            "echo hello from a container on $(hostname) > image/www/index.html",
            "tar -cf image.tar -C image .",
            f"{engine(machine)} import image.tar localhost/web",
        )
        publish(machine, "-p 8080:80")
        node.wait_for(f"curl -sf --max-time 5 {machine.address}:8080")

    # The node has called in plain text, and will not do so again.
    site.command(node, "ikadactl adopt start web")
    join(site, node, "web", *machines)
    site.command(node, "ikadactl delete meshtls adopt-web --wait --require-all")
    return machines


@pytest.fixture(scope="module")
def docker(hosts: list[SystemdMachine]) -> SystemdMachine:
    return hosts[0]


@pytest.fixture(scope="class")
def only_with_mtls(hosts: list[SystemdMachine]) -> Iterator[None]:
    with no_plain_answers(hosts[0]), no_plain_answers(hosts[1]):
        yield


def engine(machine: SystemdMachine) -> str:
    return machine.name.split("-")[0]


def publish(machine: SystemdMachine, options: str) -> None:
    machine.attempt(f"{engine(machine)} kill web; {engine(machine)} rm web")
    machine.run(
        f"{engine(machine)} run -d --name web --restart always --stop-signal KILL {options} "
        "localhost/web /busybox httpd -f -h /www"
    )


def assert_both_serve(site: Site) -> None:
    app = site.network["app-1"]
    calls = f"for _ in $(seq 6); do curl -s --max-time 5 {WEB} || true; done"
    for name in ("docker-1", "podman-1"):
        app.wait_for(f"{calls} | grep {name}")
    with site.traffic(app, WEB):
        app.run(f"for _ in $(seq 50); do curl -sf --max-time 30 {WEB}; done")


@pytest.mark.parametrize("name", ["docker-1", "podman-1"])
@pytest.mark.usefixtures("hosts")
def test_survey_knows_containers_and_socket_units(site: Site, name: str) -> None:
    machine = site.network[name]
    client = site.network["app-1"]
    start = f"{engine(machine)} run -d --stop-signal KILL"
    httpd = "localhost/web /busybox httpd -f -p"
    machine.write("/run/systemd/system/late.socket", "[Socket]\nListenStream=7002")
    machine.write("/run/systemd/system/late.service", "[Service]\nExecStart=sleep 600")
    machine.run(
        f"{start} --name Cache_1 -p 7000:80 {httpd} 80",
        f"{start} --name direct --network host {httpd} 7001",
        "systemctl start late.socket",
    )
    call = f"bash -c 'exec 3<>/dev/tcp/{machine.address}/7000; sleep 60'"
    client.wait_for(f"curl -s {machine.address}:7000", f"curl -s {machine.address}:7001")
    client.run(f"systemd-run {call}")
    machine.run(f"systemd-run --unit caller {call}")
    machine.wait_for(f"ikada-dp survey | grep '^7000 .*caller.service (1), {client.address} (1)$'")

    report = json.loads(machine.run("ikada-dp survey -o json"))

    [web] = [port for port in report["ports"] if port["port"] == 8080]
    assert (web["owner"]["container"], web["status"]) == ("web", "enrolled")
    assert [(it["service"], it["ports"], it["join"].split()[-1]) for it in report["proposals"]] == [
        ("cache-1", [7000], "Cache_1"),
        ("direct", [7001], "direct"),
        ("late", [7002], "late.service"),
        ("caller", [], "caller.service"),
    ]
    assert report["notes"] == []

    proposal = report["proposals"][0]
    site.command(site.network["cp-1"], proposal["enroll"])
    site.command(machine, proposal["join"])
    machine.run("ikada-dp survey | grep '^7000 .*enrolled as cache-1'")
    machine.run(
        "ikada-dp leave cache-1",
        f"{engine(machine)} rm -f Cache_1 direct",
        "systemctl stop late.socket",
    )


@pytest.mark.usefixtures("only_with_mtls")
@pytest.mark.scenario
class TestPublishedPort:
    """These steps run in order."""

    def test_it_serves_the_mesh(self, site: Site) -> None:
        assert_both_serve(site)

    def test_it_serves_after_a_restart_and_a_reboot(
        self, site: Site, docker: SystemdMachine
    ) -> None:
        docker.run("systemctl restart docker")
        docker.reboot()
        assert_both_serve(site)

    def test_it_serves_on_one_address_from_a_new_network(
        self, site: Site, hosts: list[SystemdMachine]
    ) -> None:
        for machine in hosts:
            machine.run(f"{engine(machine)} network create --subnet 198.51.100.0/24 shop")
            publish(machine, f"--network shop -p {machine.address}:8080:80")
        assert_both_serve(site)

    def test_the_sidecar_reports_a_rule_that_precedes_its_own(self, docker: SystemdMachine) -> None:
        docker.run("iptables -t raw -I PREROUTING -p tcp --dport 8080 -j NOTRACK")
        warning = "precede the transparent proxy rules.*--dport 8080"
        docker.wait_for(f"journalctl --unit ikada-dp@web | grep '{warning}'")


def test_containerd_and_docker_know_the_image_by_its_name(docker: SystemdMachine) -> None:
    docker.run(
        "ctr images import --no-unpack /mnt/packages/ikada-cp-*.oci.tar",
        "docker load -i /mnt/packages/ikada-cp-*.oci.tar",
    )
    [name] = docker.run("ctr images list --quiet | grep ikada").split()
    assert name.startswith("docker.io/library/ikada-cp:")
    docker.run(f"docker run --rm --network none {name.rpartition('/')[2]} --version")
