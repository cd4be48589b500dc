"""The shared fixtures start real programs."""

import pytest

from tests.system.harness import Server, fetch, wait_until, wait_until_equal

pytestmark = pytest.mark.sandbox(each=True)
SHOP = {"type": "Mesh", "name": "shop"}


def test_a_node_keeps_a_mesh_across_a_restart(node):
    node.apply(SHOP)
    node.restart()
    assert node.get("/meshes/shop")["name"] == "shop"


def test_a_cluster_replicates_a_mesh(cluster):
    assert cluster.status()["health"]["voters"] == 3
    cluster.nodes[1].apply(SHOP)
    wait_until(lambda: all(node.get("/meshes/shop") for node in cluster.nodes))


def test_zones_get_a_mesh_of_the_global(zones):
    zones.global_cp.apply(SHOP)
    wait_until(lambda: all(zones.zones[name].get("/meshes/shop") for name in ("east", "west")))


def test_a_sidecar_forwards_to_its_application(node, sidecar):
    inbound = sidecar.dataplane["networking"]["inbound"][0]
    Server(lambda _: (200, "hello"), inbound["servicePort"])
    wait_until_equal(lambda: fetch(f"http://127.0.0.2:{inbound['port']}"), "hello")
    assert "server.live" in node.fetch("/meshes/default/dataplanes/web/stats")
    assert sidecar.envoy_pid() != sidecar.pid
