"""A Kuma zone and an Ikada zone call each other, under a global of either kind."""

import json

import pytest

from tests.system.harness import Node, resource, wait_for_success, wait_until, wait_until_equal

from .kuma_node import KumaNode
from .vm_calls import as_denied, wait_for_calls
from .vm_zone import permission
from .vm_zones import MixedZones


@pytest.fixture(scope="class")
def mixed(request, hub, folder):
    global_cp = request.cls.global_type(folder, "global")
    return MixedZones(global_cp, KumaNode(folder, "east"), Node(folder, "west"), "Everywhere")


def display_names(node, path):
    items = node.get(f"/meshes/default/{path}")["items"]
    return {item.get("labels", {}).get("kuma.io/display-name") for item in items}


class UnderEitherGlobal:
    def test_calls_are_allowed_and_denied_in_both_directions(self, mixed):
        wait_for_calls(mixed.calls)

    def test_a_permission_of_the_global_reaches_both_zones(self, mixed):
        mixed.kumactl.apply(permission("guest"))
        wait_for_calls(mixed.guest_calls)

        mixed.kumactl.apply(permission())
        wait_for_calls(as_denied(mixed.guest_calls))

    @pytest.mark.parametrize(
        ("kind", "count"), [("zones", 2), ("zoneingresses", 2), ("dataplanes", 8)]
    )
    def test_the_global_shows_everything_online(self, mixed, kind, count):
        wait_until_equal(lambda: mixed.kumactl.run(f"inspect {kind}").count("Online"), count)

    def test_the_global_reads_the_envoys_of_both_zones(self, mixed):
        proxies = mixed.kumactl.json("get dataplanes")["items"]
        servers = [one["name"] for one in proxies if one["name"].startswith("web-")]

        assert len(servers) == 2
        for name in servers:
            assert "server.live: 1" in mixed.kumactl.run(f"inspect dataplane {name} --type=stats")

    @pytest.mark.parametrize("zone", ["east", "west"])
    def test_the_global_follows_a_policy_of_a_zone(self, mixed, zone):
        node = getattr(mixed, zone).node
        to = [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "17m"}}]
        policy = resource("MeshTimeout", zone, {"to": to}) | {"labels": {"kuma.io/origin": "zone"}}

        node.apply(policy)
        wait_until(lambda: zone in display_names(mixed.global_cp, "meshtimeouts"))

        node.delete(policy)
        wait_until(lambda: zone not in display_names(mixed.global_cp, "meshtimeouts"))

    def test_no_side_has_rejected_an_update(self, mixed):
        wait_for_success(
            lambda: mixed.west.node.ctl("zone", "status", "--check"), "west is in sync"
        )

        insights = json.dumps(mixed.kumactl.json("inspect zones"))
        assert "responsesAcknowledged" in insights
        assert "responsesRejected" not in insights


@pytest.mark.sandbox
class TestIkadaGlobal(UnderEitherGlobal):
    global_type = Node


@pytest.mark.sandbox
class TestKumaGlobal(UnderEitherGlobal):
    global_type = KumaNode
