"""A reload fails, a disk is cloned, addresses change and lost nodes return, all under traffic."""

import json
import uuid

import pytest

from tests.system.harness import (
    ROOT,
    wait_until_equal,
)
from tests.system.harness.systemd import (
    GATEWAY,
    SystemdMachine,
    in_parallel,
)

from . import manual
from .mesh import (
    WEB,
    Mesh,
    apply_policy,
    registered,
    wait_until_healthy,
    wait_until_online,
    wait_until_registered,
)
from .site import BACKUP, Site

pytestmark = pytest.mark.sandbox


APP = "app.svc.mesh.local:8080"
APP_DENIES = f"test $(curl -s --max-time 10 -o /dev/null -w '%{{http_code}}' {APP}) = 403"
REPLACED = "was replaced by the cluster"
CLONES = ("renamed", "identical")
STOP, _, RECOVER, ENROLL, JOIN = manual.steps(ROOT / BACKUP, "Recover from quorum loss")
ENVOY = "/usr/libexec/ikada-envoy/envoy"
CRASHING_ENVOY = f"""#!/bin/sh
case "$*" in *--version* | *validate*) exec {ENVOY}.good "$@" ;; esac
exit 1"""
# Envoy rejects a listener with this filter, and keeps the one that it has.
REJECTED_FILTER = {
    "name": "envoy.filters.http.lua",
    "typedConfig": {
        "@type": "type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua",
        "defaultSourceCode": {"inlineString": "not Lua"},
    },
}


@pytest.fixture(scope="module")
def first_envoy(mesh: Mesh) -> str:
    """The process id of the server's Envoy before any reload."""
    return mesh.web.run("pidof envoy")


def assert_reload_fails_harmlessly(web: SystemdMachine, envoy: str) -> None:
    assert not web.succeeds("systemctl reload ikada-dp@web")
    web.run(f"kill -0 {envoy}", "systemctl is-active ikada-dp@web", "curl -sf localhost:9902/ready")


@pytest.mark.scenario
class TestChanges:
    """These steps run in order."""

    def test_a_reload_fails_if_the_new_envoy_crashes(
        self, site: Site, mesh: Mesh, first_envoy: str
    ) -> None:
        with site.traffic(mesh.app, WEB):
            mesh.web.run(f"mv {ENVOY} {ENVOY}.good")
            mesh.web.write(ENVOY, CRASHING_ENVOY)
            mesh.web.run(f"chmod 755 {ENVOY}")
            assert_reload_fails_harmlessly(mesh.web, first_envoy)
            mesh.web.run(f"mv {ENVOY}.good {ENVOY}")

    def test_a_reload_fails_if_envoy_rejects_a_listener(
        self, site: Site, mesh: Mesh, first_envoy: str
    ) -> None:
        change = {
            "operation": "AddFirst",
            "match": {"origin": "inbound"},
            "value": json.dumps(REJECTED_FILTER),
        }
        spec = {"default": {"appendModifications": [{"httpFilter": change}]}}
        with site.traffic(mesh.app, WEB):
            apply_policy(mesh.nodes[0], "MeshProxyPatch", "web", spec)
            mesh.web.wait_for("journalctl --unit ikada-dp@web | grep -i 'script load error'")
            assert_reload_fails_harmlessly(mesh.web, first_envoy)

    def test_the_reload_succeeds_without_the_patch(
        self, site: Site, mesh: Mesh, first_envoy: str
    ) -> None:
        with site.traffic(mesh.app, WEB):
            mesh.nodes[0].run("ikadactl delete meshproxypatch change")
            site.command(mesh.web, "systemctl reload ikada-dp@web")
            assert mesh.web.run("pidof envoy") != first_envoy

    def test_each_clone_of_a_machine_is_a_proxy_of_its_own(self, site: Site, mesh: Mesh) -> None:
        node = mesh.nodes[0]
        with site.traffic(mesh.app, WEB):
            clones = [site.network.copy(mesh.web, name) for name in CLONES]
            # The other clone keeps the host name and the machine id of the original.
            clones[0].put_at_boot({"etc/hostname": "renamed", "etc/machine-id": uuid.uuid4().hex})
            in_parallel(SystemdMachine.power_on, clones)
            addresses = sorted(machine.address for machine in [mesh.app, mesh.web, *clones])
            wait_until_equal(lambda: sorted(registered(node).values()), addresses)
            assert registered(node)["web-1"] == mesh.web.address
            wait_until_online(node, proxies=4)
            mesh.app.wait_for(f"for _ in $(seq 9); do curl -s {WEB}; done | grep renamed")

    def test_the_clones_shut_down(self, site: Site, mesh: Mesh) -> None:
        with site.traffic(mesh.app, WEB):
            in_parallel(SystemdMachine.terminate, [site.network[name] for name in CLONES])

    def test_the_server_and_the_client_get_new_addresses(self, site: Site, mesh: Mesh) -> None:
        addresses = {"web-1": "192.0.2.201", "app-1": "192.0.2.202"}
        # Connections of the old addresses cannot survive.
        with site.traffic(mesh.app, WEB, may_fail=True):
            for name, address in addresses.items():
                machine = site.network[name]
                machine.run(
                    f"ip address del {machine.address}/24 dev eth0",
                    f"ip address add {address}/24 dev eth0",
                    f"ip route add default via {GATEWAY}",
                )
                machine.address = address
            wait_until_registered(mesh.nodes[0], addresses)
            mesh.app.wait_for(f"for _ in $(seq 10); do curl -sf --max-time 5 {WEB}; done")

    def test_a_node_recovers_from_quorum_loss_and_denies_a_call(
        self, site: Site, mesh: Mesh
    ) -> None:
        survivor, *lost = mesh.nodes
        deny = {"from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}}]}
        with site.traffic(mesh.app, WEB):
            mesh.web.wait_for(f"curl -sf --max-time 10 {APP}")
            in_parallel(SystemdMachine.cut_power, lost)
            site.run_steps(survivor, STOP, RECOVER)
            apply_policy(survivor, "MeshTrafficPermission", "app", deny)
            mesh.web.wait_for(APP_DENIES)

    def test_sidecars_reject_the_lost_nodes_when_they_return(self, site: Site, mesh: Mesh) -> None:
        survivor, *lost = mesh.nodes
        with site.traffic(mesh.app, WEB):
            survivor.run("systemctl stop ikada-cp")
            in_parallel(SystemdMachine.power_on, lost)
            # The two have a quorum and the old permission, so only the sidecars can reject them.
            mesh.app.wait_for(f"journalctl --unit ikada-dp@app | grep '{REPLACED}'")
            assert mesh.web.succeeds(f"for _ in $(seq 20); do {APP_DENIES}; sleep 0.5; done")

    def test_the_lost_nodes_stop_and_join_their_successor(self, site: Site, mesh: Mesh) -> None:
        survivor, *lost = mesh.nodes
        with site.traffic(mesh.app, WEB):
            survivor.run("systemctl start ikada-cp")
            for node in lost:
                node.wait_for(
                    "systemctl is-failed ikada-cp",
                    f"journalctl --unit ikada-cp | grep '{REPLACED}'",
                )
            site.run_steps(survivor, ENROLL)
            for node in lost:
                site.run_steps(node, STOP, JOIN)
            wait_until_healthy(mesh.nodes)
            wait_until_online(survivor, proxies=2)
            assert mesh.web.succeeds(APP_DENIES)
