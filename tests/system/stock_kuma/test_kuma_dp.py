"""Stock kuma-dp as a sidecar and as a gateway of Ikada. test_zones.py has the ingress."""

import pytest

from tests.system.harness import Node, request, wait_until, wait_until_equal

from .vm_calls import BackgroundCalls, as_denied, wait_for_calls
from .vm_zone import VmZone, mesh_without_retries, permission

pytestmark = pytest.mark.sandbox


@pytest.fixture(scope="module")
def zone(hub, folder):
    node = Node(
        folder, DEFAULTS_SKIP_MESH_CREATION="true", XDS_SERVER_DATAPLANE_STATUS_FLUSH_INTERVAL="1s"
    )
    node.start()
    node.apply(mesh_without_retries("Everywhere"), permission())
    started = VmZone(node)
    started.start_web()
    return started


@pytest.fixture(scope="module")
def calls(zone):
    targets = (zone.by_reference, zone.by_tag)
    return [*zone.start_client("client", *targets), *zone.start_client("stranger", *targets)]


def test_sidecars_allow_and_deny_calls(calls):
    wait_for_calls(calls)


def test_a_builtin_gateway_routes_to_a_service(zone):
    wait_for_calls([zone.start_gateway(zone.by_reference)])


def test_a_transparent_proxy_resolves_and_reaches_a_service(zone):
    machine = zone.start_machine()

    wait_for_calls([zone.call_by_name(machine, f"{zone.service}.mesh", 80)])
    wait_for_calls([zone.call_by_name(machine, f"{zone.service}.svc.mesh.local", zone.web_port)])


def test_a_sidecar_with_delta_xds_calls_and_deregisters(zone):
    zone.node.apply(permission("delta"))
    (call,) = zone.new_client("delta", zone.by_reference)
    call.client.env["KUMA_DATAPLANE_RUNTIME_ENVOY_XDS_TRANSPORT_PROTOCOL_VARIANT"] = "DELTA_GRPC"
    url = f"{zone.node.api}/meshes/default/dataplanes/{call.client.name}"

    zone.launch(call.client)
    wait_for_calls([call])
    assert "DELTA_GRPC" in request(f"{url}/xds").text

    call.client.stop()
    wait_until_equal(lambda: request(url).status, 404, "the Dataplane is deleted")


def test_no_proxy_has_rejected_its_configuration(zone, calls):
    path = "/meshes/default/dataplane-insights"
    wait_until(lambda: "responsesAcknowledged" in zone.node.fetch(path))

    assert "responsesRejected" not in zone.node.fetch(path)


def test_calls_go_on_and_changes_arrive_after_a_restart_of_ikada(zone, calls):
    guest = zone.start_client("guest", zone.by_reference)
    wait_for_calls(as_denied(guest))
    traffic = BackgroundCalls(calls)

    zone.node.restart()
    zone.node.apply(permission("guest"))

    wait_for_calls(guest)
    traffic.assert_all_were_right()
