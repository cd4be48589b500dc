"""A standalone Kuma on VMs moves to Ikada and back under traffic, by the manual."""

import pytest

from tests.system.harness import secret, wait_until_equal

from .kuma_node import KumaNode
from .kumactl import StockKumactl
from .migration import MigrationTarget
from .postgres import PostgresServer
from .vm_calls import BackgroundCalls, as_denied, wait_for_calls
from .vm_zone import (
    VmZone,
    identity_permission,
    mesh_with_identity,
    mesh_without_retries,
    permission,
)


class MovingZone:
    def __init__(self, folder, mesh, *policies):
        postgres = PostgresServer(folder)
        postgres.start()
        self.kuma = KumaNode(folder, DEFAULTS_SKIP_MESH_CREATION="true")
        self.kuma.store_in(postgres)
        self.kuma.start()
        self.kumactl = StockKumactl(self.kuma)
        self.kumactl.apply(mesh, *policies)

        zone = VmZone(self.kuma)
        zone.start_web()
        self.zone = zone
        self.machine = zone.start_machine()
        if mesh["meshServices"]["mode"] == "Exclusive":
            web = zone.by_reference
            self.host = f"{zone.service}.svc.mesh.local"
            self.by_name = zone.call_by_name(self.machine, self.host, zone.web_port)
        else:
            web = zone.by_tag
            self.host = f"{zone.service}.mesh"
            self.by_name = zone.call_by_name(self.machine, self.host, 80)

        self.guest_calls = zone.new_client("guest", web)
        calls = [self.by_name, zone.start_gateway(web), *zone.start_client("stranger", web)]
        self.traffic = BackgroundCalls(calls)
        self.ikada = MigrationTarget(self.kuma)


@pytest.fixture(scope="class")
def move(request, hub, folder):
    return MovingZone(folder, *request.cls.resources)


class MigrationSteps:
    with_guest = permission("guest")

    def test_the_dry_run_accepts_all_resources_and_writes_none(self, move):
        report = move.ikada.preview()

        assert "cannot store" not in report
        assert "other virtual IPs" not in report
        assert "clients" not in move.ikada.shell("ikadactl get meshtrafficpermissions")

    def test_the_copy_replaces_the_permission_of_init(self, move):
        move.ikada.copy()

        permissions = move.ikada.shell("ikadactl get meshtrafficpermissions")
        assert "clients" in permissions
        assert "allow-mesh" not in permissions

    def test_a_second_copy_writes_only_what_has_changed(self, move):
        move.kumactl.apply(secret("late", "text"))

        report = move.ikada.copy()

        assert "Created 1, replaced 0 and deleted 0" in report, report

    def test_the_running_proxies_move_to_ikada(self, move):
        move.ikada.replace_kuma(move.kuma.dp_port, move.ikada.dp_port)

        wait_until_equal(lambda: move.ikada.count_online("dataplanes"), len(move.zone.proxies))
        move.traffic.assert_all_were_right()
        assert move.machine.resolve(move.host) == move.by_name.address
        assert "WARNING: backups" not in move.ikada.verify()

    def test_the_tokens_of_kuma_stay_valid(self, move):
        credentials = "--token-file kuma-admin.token --ca-cert-file kuma-cp.crt"
        move.ikada.shell(f"ikadactl get secrets --address {move.ikada.remote_api} {credentials}")

        move.zone.launch(move.guest_calls[0].client)
        wait_for_calls(as_denied(move.guest_calls))

    def test_a_change_on_ikada_reaches_the_proxies(self, move):
        move.ikada.apply(self.with_guest)

        wait_for_calls(move.guest_calls)
        move.traffic.assert_all_were_right()

    def test_the_proxies_go_back_to_kuma_and_its_policies(self, move):
        move.ikada.go_back()

        wait_for_calls(as_denied(move.guest_calls))
        wait_until_equal(
            lambda: move.kumactl.run("inspect dataplanes").count("Online"), len(move.zone.proxies)
        )
        move.traffic.assert_all_were_right()


@pytest.mark.sandbox
@pytest.mark.scenario
class TestWithMeshServices(MigrationSteps):
    resources = (mesh_without_retries("Exclusive"), permission())


@pytest.mark.sandbox
@pytest.mark.scenario
class TestWithServiceTags(MigrationSteps):
    resources = (mesh_without_retries("Disabled"), permission())


@pytest.mark.sandbox
@pytest.mark.scenario
class TestWithMeshIdentity(MigrationSteps):
    resources = (*mesh_with_identity(), identity_permission())
    with_guest = identity_permission("guest")
