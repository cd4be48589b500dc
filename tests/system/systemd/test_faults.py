"""The mesh of the Install page goes through what happens to machines in production."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.system.harness import (
    wait_until,
)
from tests.system.harness.systemd import (
    SystemdMachine,
    in_parallel,
)

from .load import no_plain_answers
from .mesh import (
    WEB,
    Mesh,
    add_web_instance,
    wait_until_healthy,
    wait_until_online,
)
from .site import BACKUP, INSTALL, Site

pytestmark = pytest.mark.sandbox


@pytest.mark.scenario
class TestFaults:
    """These steps run in order."""

    def test_a_hot_restart_completes_a_long_response(self, site: Site, mesh: Mesh) -> None:
        app = mesh.app
        with site.traffic(app, WEB):
            for machine in (mesh.web, app):
                before = set(machine.run("pidof envoy").split())
                with ThreadPoolExecutor() as pool:
                    app.run("rm -f slow")
                    slow = pool.submit(app.run, f"curl -sfN {WEB}/slow/12 -o slow")
                    app.wait_for("test -s slow")
                    site.command(machine, "systemctl reload 'ikada-dp@*'")
                    slow.result()
                started = set(machine.run("pidof envoy").split()) - before
                assert started, f"the reload started no new Envoy on {machine.name}"

    def test_a_second_instance_gets_traffic(self, site: Site, mesh: Mesh) -> None:
        with site.traffic(mesh.app, WEB):
            add_web_instance(site, mesh.nodes[1])
            mesh.app.wait_for(f"curl -sf {WEB} | grep web-2")

    def test_one_instance_reboots(self, site: Site, mesh: Mesh) -> None:
        second = site.network["web-2"]
        with site.traffic(mesh.app, WEB), no_plain_answers(second):
            second.reboot()
            mesh.app.wait_for(f"curl -sf {WEB} | grep web-2")

    def test_both_ends_reboot_while_no_node_runs(self, site: Site, mesh: Mesh) -> None:
        in_parallel(SystemdMachine.cut_power, mesh.nodes)
        with no_plain_answers(mesh.web):
            in_parallel(SystemdMachine.reboot, [mesh.web, mesh.app])
            mesh.app.wait_for(f"curl -sf {WEB} | grep web-1")
        is_stale = "systemctl show --property StatusText ikada-dp@web | grep stale"
        assert mesh.web.succeeds(is_stale)
        in_parallel(SystemdMachine.power_on, mesh.nodes)
        wait_until_healthy(mesh.nodes)
        wait_until(lambda: not mesh.web.succeeds(is_stale), "a node confirms the configuration")
        wait_until_online(mesh.nodes[0], proxies=3)

    def test_each_node_reboots_in_turn(self, site: Site, mesh: Mesh) -> None:
        with site.traffic(mesh.app, WEB), site.writes(mesh.nodes):
            for node in mesh.nodes:
                node.reboot()
                wait_until_healthy(mesh.nodes)

    def test_all_nodes_lose_power_and_one_boots_alone(self, site: Site, mesh: Mesh) -> None:
        first, *others = mesh.nodes
        with site.traffic(mesh.app, WEB), site.writes(mesh.nodes) as writer:
            wait_until(lambda: len(writer.acknowledged) >= 3, "there are writes to lose")
            in_parallel(SystemdMachine.cut_power, mesh.nodes)
            # This returns only if multi-user.target does not wait for a quorum.
            first.power_on()
            assert not first.succeeds("systemctl --quiet is-active ikada-cp")
            in_parallel(SystemdMachine.power_on, others)
            wait_until_healthy(mesh.nodes)

    def test_a_node_recovers_after_seven_failed_starts(self, site: Site, mesh: Mesh) -> None:
        node = mesh.nodes[1]
        with site.traffic(mesh.app, WEB):
            node.run(
                "echo 'mode: [' > /etc/ikada/broken",
                "mount --bind /etc/ikada/broken /etc/ikada/cp.yaml",
                "systemctl kill -s KILL ikada-cp",
            )
            node.wait_for("test $(systemctl show --property NRestarts --value ikada-cp) -ge 7")
            node.run("umount /etc/ikada/cp.yaml", "rm /etc/ikada/broken")
            wait_until_healthy(mesh.nodes)

    def test_a_restore_drops_later_writes_and_keeps_the_proxies(
        self, site: Site, mesh: Mesh
    ) -> None:
        with site.traffic(mesh.app, WEB):
            site.follow(BACKUP, "Take a backup")
            mesh.nodes[0].run("echo '{type: Mesh, name: later}' | ikadactl apply -f -")
            site.follow(BACKUP, "Restore a backup")
            wait_until_healthy(mesh.nodes)
            assert "later" not in mesh.nodes[2].run("ikadactl get meshes")
            wait_until_online(mesh.nodes[0], proxies=3)

    def test_a_dead_node_is_replaced(self, site: Site, mesh: Mesh) -> None:
        nodes = mesh.nodes
        with site.traffic(mesh.app, WEB):
            dead = nodes.pop()
            dead.cut_power()
            with site.writes(nodes):
                [new] = site.network.add("cp-4")
                nodes.append(new)
                site.install([new], [])
                site.command(nodes[0], "ikadactl enroll --node")
                site.command(new, "ikada-cp join TOKEN")
                site.command(nodes[0], f"ikadactl cluster remove {dead.name}")
                wait_until_healthy(nodes)

    def test_undoing_the_installation_leaves_nothing(self, site: Site, mesh: Mesh) -> None:
        nodes = {f"cp-{number}": [node] for number, node in enumerate(mesh.nodes, 1)}
        site.follow(INSTALL, "Undo", nodes | {"app-1": [mesh.app], "web-1": [mesh.web]})
        for machine in [*mesh.nodes, mesh.web, mesh.app]:
            left = machine.run(
                "nft list ruleset",
                "systemctl list-units --no-legend 'ikada*'",
                "find /etc/systemd -name 'ikada*'",
            )
            assert "ikada" not in left, machine.name
            assert not machine.succeeds("pidof envoy"), machine.name
        assert mesh.app.succeeds("curl -sf web-1:8080")
