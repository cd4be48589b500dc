"""The data that a global and two zones of release 0.2.0 have stored opens whole."""

import json

import pytest

from tests.system.harness import ROOT, wait_until
from tests.system.harness.systemd import SystemdMachine

from . import manual
from .load import Writer
from .mesh import wait_until_healthy
from .releases import runs_program_of
from .site import UPGRADE, Site
from .zones_of_0_2 import OldZones

pytestmark = pytest.mark.sandbox

_, INSTALL_PACKAGES, RESTART = manual.steps(ROOT / UPGRADE, "Upgrade a cluster")
DATAPLANE = (
    "{type: Dataplane, mesh: default, name: web-1, networking: "
    "{address: 192.0.2.1, inbound: [{port: 80, tags: {kuma.io/service: web}}]}}"
)


def store_policies(site: Site, nodes: list[SystemdMachine], in_zone: bool) -> Writer:
    with site.writes(nodes, in_zone) as writer:
        wait_until(lambda: len(writer.acknowledged) >= 5, "five policies are stored", timeout=120)
    return writer


def mesh_secrets(node: SystemdMachine) -> set[tuple[str, str]]:
    """Returns the name and the content of each Secret, such as the mesh's CA."""
    items = json.loads(node.run("ikadactl get secrets -o json"))["items"]
    return {(item["name"], item["data"]) for item in items}


def addresses_of_web(node: SystemdMachine) -> tuple[str, str]:
    """Returns the address of the Dataplane, and the virtual IP of its MeshService."""
    dataplane = json.loads(node.run("ikadactl get dataplane web-1 -o json"))
    service = json.loads(node.run("ikadactl get meshservice web -o json"))
    return dataplane["networking"]["address"], service["status"]["vips"][0]["ip"]


def upgrade_node(site: Site, node: SystemdMachine) -> None:
    site.run_steps(node, INSTALL_PACKAGES)
    site.follow(UPGRADE, "Move to the packages", {"cp-3": [node]})
    site.run_steps(node, RESTART)
    assert runs_program_of(node, "ikada-cp", "packages")
    assert node.run("stat -c '%F %U' /var/lib/ikada-cp") == "directory ikada"


def test_every_node_keeps_what_the_old_release_has_stored(site: Site) -> None:
    old = OldZones(site)
    nodes = [old.east, old.global_cp, *reversed(old.west)]
    global_writer = store_policies(site, [old.global_cp], in_zone=False)
    zone_writers = [store_policies(site, zone, in_zone=True) for zone in ([old.east], old.west)]
    for node in nodes:
        global_writer.wait_until_synced(node)
    secrets = {node: mesh_secrets(node) for node in nodes}
    assert all(secrets.values())
    old.west[0].run(f"echo '{DATAPLANE}' | ikadactl apply -f -")
    old.west[0].wait_for("ikadactl get meshservice web -o json | grep -q '\"ip\"'")
    addresses = addresses_of_web(old.west[0])

    for node in nodes:
        upgrade_node(site, node)

    wait_until_healthy(old.west)
    for node in nodes:
        assert not global_writer.missing_on(node)
        assert secrets[node] <= mesh_secrets(node)
    for node in old.west:
        assert addresses_of_web(node) == addresses
    for writer in (global_writer, *zone_writers):
        for node in writer.nodes:
            assert not writer.missing_on(node)
        # The token of the old release is valid only if its signing key was kept.
        writer.put(iter(writer.nodes), f"{writer.prefix}-upgraded")
