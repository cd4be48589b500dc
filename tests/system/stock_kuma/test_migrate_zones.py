"""A Kuma global and one of its zones move to Ikada and back, by docs/start/migrate-zones.md.

The zones call each other throughout.
"""

import pytest

from tests.system.harness import free_port, wait_until, wait_until_equal

from .kuma_node import KumaNode
from .migration import MigrationTarget
from .postgres import PostgresServer
from .vm_calls import BackgroundCalls, as_denied, wait_for_calls
from .vm_zone import permission
from .vm_zones import MixedZones


class MovingZones:
    def __init__(self, folder, mesh_services):
        postgres = PostgresServer(folder)
        postgres.start()
        global_cp = KumaNode(folder, "global")
        west = KumaNode(folder, "west")
        global_cp.store_in(postgres)
        west.store_in(postgres)
        self.zones = MixedZones(global_cp, KumaNode(folder, "east"), west, mesh_services)
        self.traffic = BackgroundCalls(self.zones.calls)

        self.kds_port = free_port()
        exempt = ["east=127.0.0.0/8", "west=127.0.0.0/8"]
        kds = {"grpcPort": self.kds_port, "auth": {"exemptZones": exempt}}
        self.new_global = MigrationTarget(global_cp, "--global", multizone={"global": {"kds": kds}})
        self.new_west = MigrationTarget(west, "--zone=west")
        self.is_guest_allowed = False

    def move_global(self):
        self.new_global.copy()
        self.new_global.replace_kuma(self.zones.kds_port, self.kds_port)
        wait_until_equal(lambda: self.new_global.count_online("zones"), 2)

    def move_west(self, global_api):
        west = self.new_west
        west.copy()
        west.replace_kuma(west.kuma.dp_port, west.dp_port)
        wait_until_equal(lambda: west.count_online("dataplanes"), 4)
        wait_until(lambda: west.count_online("zoneingresses"), "the ingress has moved")

        files = self.new_global.root
        west.shell(
            f"ikadactl zone join --global {global_api} --sync-address {self.zones.kds_address} "
            f"--global-ca-cert-file {files}/kuma-cp.crt "
            f"--global-token-file {files}/kuma-admin.token --yes"
        )

    def assert_both_zones_follow(self, global_ctl):
        """Allows or denies the guests on a global, and checks all calls since the start."""
        self.is_guest_allowed = not self.is_guest_allowed
        if self.is_guest_allowed:
            global_ctl.apply(permission("guest"))
            wait_for_calls(self.zones.guest_calls)
        else:
            global_ctl.apply(permission())
            wait_for_calls(as_denied(self.zones.guest_calls))

        self.traffic.assert_all_were_right()


@pytest.fixture(scope="class")
def move(request, hub, folder):
    return MovingZones(folder, request.cls.mesh_services)


@pytest.mark.sandbox
@pytest.mark.scenario
class TestGlobalFirst:
    mesh_services = "Everywhere"

    def test_the_global_moves_above_two_kuma_zones(self, move):
        move.move_global()

        move.assert_both_zones_follow(move.new_global)

    def test_a_zone_moves_and_joins_the_new_global(self, move):
        move.move_west(move.new_global.remote_api)

        move.assert_both_zones_follow(move.new_global)

    def test_the_global_goes_back_above_an_ikada_zone(self, move):
        move.new_global.go_back()

        move.assert_both_zones_follow(move.zones.kumactl)
        wait_until(lambda: move.new_west.shell("ikadactl zone status --check"), "west is in sync")

    def test_the_zone_goes_back_under_the_kuma_global(self, move):
        # Kuma empties `availableServices` of an ingress that registers again, and refills it later.
        move.traffic.repeated = [one for one in move.traffic.repeated if not one.call.is_by_tag]

        move.new_west.go_back()

        move.assert_both_zones_follow(move.zones.kumactl)
        wait_for_calls(move.zones.calls)


@pytest.mark.sandbox
@pytest.mark.scenario
class TestZoneFirst:
    mesh_services = "Exclusive"

    def test_a_zone_moves_and_joins_the_kuma_global(self, move):
        move.move_west(move.new_global.kuma.remote_api)

        move.assert_both_zones_follow(move.zones.kumactl)

    def test_the_global_moves_above_an_ikada_zone(self, move):
        move.move_global()

        move.assert_both_zones_follow(move.new_global)

    def test_the_zone_goes_back_under_the_new_global(self, move):
        on_global = move.new_global.shell

        move.new_west.go_back()
        wait_until(lambda: "asks for the name of this zone" in on_global("ikadactl inspect zones"))
        on_global("ikadactl zone confirm west --yes")

        move.assert_both_zones_follow(move.new_global)
