"""The manual's main path: a zone on premises, one behind NAT, tuning, and failovers."""

import pytest

from tests.system.harness import ROOT
from tests.system.harness.systemd import SystemdMachine, in_parallel

from . import manual
from .load import start_application
from .mesh import CLOUD_WEB, wait_until_healthy
from .site import TUNING, TWO_ZONES, Site

pytestmark = pytest.mark.sandbox

INGRESS_PORT = 10001
ON_PREM_WEB = "web.svc.on-prem.mesh.local:8080"
NEAREST_WEB = "web.mzsvc.mesh.local:8080"
BACKUPS = "backup: {directory: /var/backups/ikada}"
FAILOVER = "Test a failover in each direction"


def wait_for_answer(client: SystemdMachine, target: str, server: str) -> None:
    client.wait_for(f"curl -sSf --max-time 10 {target} | grep 'hello from {server}'")


def envoy_command(machine: SystemdMachine) -> str:
    return machine.run("ps -ww -o args= -C envoy")


@pytest.mark.scenario
class TestMainPath:
    """These steps run in order."""

    def test_both_zones_come_online(self, site: Site) -> None:
        network = site.network
        network.add_nat("cloud")
        global_cp, *nodes, edge, web = network.add(
            "global-1", "cp-1", "cp-2", "cp-3", "edge-1", "web-1"
        )
        cloud, cloud_edge, cloud_web = network.add("cloud-1", "edge-2", "web-2", behind_nat=True)
        network.publish("global", [global_cp])
        network.publish("on-prem", [edge])
        site.install([global_cp, *nodes, cloud], [edge, web, cloud_edge, cloud_web])
        in_parallel(start_application, [web, cloud_web])

        site.follow(TWO_ZONES, "Create the global")
        site.follow(TWO_ZONES, "Create the zone on premises")
        site.follow(TWO_ZONES, "Create the zone in the cloud")
        site.follow(TWO_ZONES, "Add an ingress to each zone")

        wait_until_healthy(nodes)
        for zone in ("on-prem", "cloud"):
            global_cp.wait_for(f"ikadactl inspect zones | grep '^{zone} .*Online'")

    def test_a_site_without_incoming_connections_calls_the_other(self, site: Site) -> None:
        connect = f"timeout 2 bash -c ': < /dev/tcp/edge-2/{INGRESS_PORT}'"
        site.network["cloud-1"].wait_for(connect)
        assert not site.network["cp-1"].succeeds(connect)

        wait_for_answer(site.network["web-2"], ON_PREM_WEB, "web-1")

    def test_one_forwarded_port_opens_the_other_direction(self, site: Site) -> None:
        site.network.forward_port(INGRESS_PORT, site.network["edge-2"])

        wait_for_answer(site.network["web-1"], CLOUD_WEB, "web-2")

    def test_only_sidecars_are_limited_to_two_workers(self, site: Site) -> None:
        assert "--concurrency 2" in envoy_command(site.network["web-1"])
        assert "--concurrency" not in envoy_command(site.network["edge-1"])

    def test_a_script_can_append_the_settings_for_backups(self, site: Site) -> None:
        node = site.network["global-1"]

        node.run(f"echo '{BACKUPS}' >> /etc/ikada/cp.yaml", "systemctl restart ikada-cp")

        node.wait_for("ls /var/backups/ikada/*.ikada")

    def test_check_finds_no_problem(self, site: Site) -> None:
        site.network["global-1"].wait_for("ikadactl check --ignore backups")

    def test_the_zone_gets_proposals_for_tuning(self, site: Site) -> None:
        assert "Envoy concurrency" in site.follow(TUNING, "Find what to tune")
        assert "cp-3" in site.follow(TUNING, "Measure and apply")

    def test_calls_fail_over_in_each_direction_and_return(self, site: Site) -> None:
        site.follow(TWO_ZONES, "Turn on failover")
        [step] = manual.steps(ROOT / TWO_ZONES, FAILOVER)

        outputs = {name: site.run_steps(site.network[name], step) for name in step.machines}

        assert "hello from web-2" in outputs["web-1"]
        assert "hello from web-1" in outputs["web-2"]
        for name in step.machines:
            wait_for_answer(site.network[name], NEAREST_WEB, name)
        site.covered.add(f"{TWO_ZONES}#{FAILOVER}")
