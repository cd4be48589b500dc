"""Each test injects one fault, asks where the call fails, and takes the fault away."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.system.harness import Server, free_port, request, resource, wait_until

from .mesh import EGRESS, INGRESS, Mesh, dropped, ends, send
from .mesh import mesh as mesh_resource

pytestmark = pytest.mark.sandbox


@pytest.fixture(scope="module")
def running_mesh(folder: Path) -> Mesh:
    return Mesh(folder)


@pytest.fixture
def mesh(running_mesh: Mesh) -> Mesh:
    """The mesh, in which the client reaches `web`."""
    ends(running_mesh.global_cp, "web", outcome="reached", role="application", zone="west")
    return running_mesh


def test_a_response_that_is_cut_has_not_reached_its_client(mesh):
    answer = ends(mesh.global_cp, "near", "--path=/cut", outcome="failed", name="near-1")

    assert answer["status"] == 200
    assert "cut its response short" in answer["summary"]


@pytest.mark.short
def test_every_node_sends_one_request_without_a_body(mesh):
    ends(mesh.east, "near", outcome="reached", name="near-1")
    app = mesh.apps["near"]
    for node in (mesh.global_cp, mesh.follower, mesh.east):
        app.requests.clear()
        answer = send(node, "near", "--method=POST", "--path=/orders?id=7", "-H", "x-canary:1")
        assert (answer["outcome"], answer["status"]) == ("reached", 200), answer
        assert "difference" not in answer
        (seen,) = app.requests
        assert (seen.method, seen.path, seen.body) == ("POST", "/orders?id=7", b"")
        assert seen.headers["x-canary"] == "1"
        assert "URI=spiffe://default/client" in seen.headers["x-forwarded-client-cert"]


@pytest.mark.short
def test_nothing_is_sent_beyond_what_the_client_may_send(mesh):
    ends(mesh.east, "near", outcome="reached")
    mesh.apps["near"].requests.clear()
    for arguments, error in [
        (["near", "-H", "X-Envoy-Original-Dst-Host:127.0.0.7:1"], "steers Envoy"),
        (["near", "-H", "content-length:5"], "steers Envoy"),
        (["near", "--method=CONNECT"], "the method must be one of"),
        (["near", "--send-timeout=31"], "from 1 to 30 seconds"),
        (["127.0.0.7"], "a call by address needs a port"),
        (["client"], "nothing was sent: The client has no listener"),
    ]:
        assert error in mesh.east.ctl_exiting(1, "why", "client", *arguments, "--send")
    assert not mesh.apps["near"].requests
    admin = mesh.east.get("/meshes/default/dataplanes/client")["networking"]
    without_certificate = f"http://{admin['address']}:{admin['admin']['port']}/ikada/send"
    assert request(without_certificate, "POST", {}).status == 404


@pytest.mark.short
def test_a_bad_instance_is_named(mesh):
    # The client's connection through the ingress stays with one instance.
    bad = send(mesh.global_cp, "web")["hop"]["name"]
    mesh.apps[bad].status = 500
    try:
        ends(mesh.global_cp, "web", cause="errorStatus", role="application", name=bad)
        in_zone = ends(mesh.east, "web", cause="errorStatus", role="application", name=None)
        assert "Ask the global" in " ".join(in_zone["unknown"])
    finally:
        mesh.apps[bad].status = 200


def test_an_application_is_told_from_its_sidecar(mesh):
    ends(mesh.east, "near", "--path=/relayed", cause="errorStatus", role="application")
    ends(mesh.east, "near", "--path=/crash", cause="connectionClosed", role="application")
    ends(mesh.east, "near", "--path=/slow", "--send-timeout=1", outcome="unknown", role=None)


def test_a_service_is_called_by_its_kind_its_id_or_its_host_name(mesh):
    for node in (mesh.global_cp, mesh.east):
        for form in ("MeshService/web", "service/west/web", "web.svc.west.mesh.local"):
            [call] = ends(node, form, outcome="reached")["prediction"]["calls"]
            assert call["destination"].startswith("MeshService web:")
        assert 'no zone named "north"' in node.ctl_exiting(1, "why", "client", "north/web")


def test_a_multi_zone_service_is_found_by_its_host_name(mesh):
    selector = {"meshService": {"matchLabels": {"kuma.io/display-name": "web"}}}
    spec = {"selector": selector, "ports": [{"port": 80}]}
    path = "/meshes/default/_why?client=client&service=all.mzsvc.mesh.local"
    with mesh.applied(resource("MeshMultiZoneService", "all", spec)):
        nodes = (mesh.global_cp, mesh.east)
        wait_until(
            lambda: all(request(node.api + path).status == 200 for node in nodes), "it is found"
        )


def test_a_busy_sidecar_is_answered_with_429_through_the_global(mesh):
    app = mesh.apps["near"]
    app.requests.clear()
    with ThreadPoolExecutor() as pool:
        pool.submit(send, mesh.east, "near", "--path=/slow")
        wait_until(lambda: app.requests, "the first call has arrived")
        body = {"client": "client", "service": "near"}
        assert request(f"{mesh.global_cp.api}/meshes/default/_send", "POST", body).status == 429


def test_a_short_timeout_is_named_with_its_policy(mesh):
    web = {"kind": "MeshService", "labels": {"kuma.io/display-name": "web"}}
    to = [{"targetRef": web, "default": {"http": {"requestTimeout": "1s"}}}]
    with mesh.applied(resource("MeshTimeout", "hasty", {"to": to})):
        answer = ends(mesh.global_cp, "web", "--path=/slow", cause="timeout", role="clientSidecar")
        assert "MeshTimeout hasty" in answer["summary"]
        assert answer["difference"] == "The configuration allows the call, but it failed."


@pytest.mark.short
def test_a_denial_is_named_for_http_and_tcp(mesh):
    ends(mesh.global_cp, "db", outcome="reached", name="web-1", request=None)
    ends(mesh.east, "db", outcome="unknown")
    deny = [{"spiffeID": {"type": "Exact", "value": "spiffe://default/client"}}]
    policy = resource("MeshTrafficPermission", "block", {"rules": [{"default": {"deny": deny}}]})
    with mesh.applied(policy):
        for service in ("web", "db", "near"):
            answer = ends(mesh.global_cp, service, cause="denied", role="serverSidecar")
            assert "MeshTrafficPermission block" in answer["summary"]
            assert "difference" not in answer


def test_a_blocked_ingress_port_is_named(mesh):
    address = f"{INGRESS}:{mesh.ingress_port}"
    blocked = {"cause": "silent", "role": "ingress", "address": address, "zone": "west"}
    with dropped(mesh.ingress_port):
        # This call uses a connection that was open before.
        answer = ends(mesh.follower, "web", "--send-timeout=3", **blocked)
        assert answer["difference"] == "The configuration allows the call, but it failed."
        ends(mesh.global_cp, "db", "--send-timeout=6", **blocked)
        in_zone = ends(mesh.east, "db", "--send-timeout=6", **blocked)
        assert "behind this zone proxy looks the same" in " ".join(in_zone["unknown"])


def test_a_silent_server_is_not_blamed_on_the_ingress(mesh):
    with dropped(5432):
        answer = send(mesh.global_cp, "db", "--send-timeout=12")
        assert answer["outcome"] == "failed", answer
        assert answer.get("hop", {}).get("role") in ("serverSidecar", None), answer


def test_a_wrong_advertised_port_is_named(mesh):
    networking = mesh.ingress.dataplane["networking"]
    other_program = Server(lambda _: (200, ""))
    try:
        for address, port in [(INGRESS, free_port()), ("127.0.0.1", other_program.port)]:
            networking |= {"advertisedAddress": address, "advertisedPort": port}
            mesh.ingress.restart()
            at = f"{address}:{port}"
            answer = ends(mesh.global_cp, "web", role="ingress", address=at)
            assert answer["cause"] in ("connectionRefused", "connectionFailed")
            assert f"listens on {INGRESS}:{mesh.ingress_port}" in " ".join(answer["evidence"])
    finally:
        networking |= {"advertisedAddress": INGRESS, "advertisedPort": mesh.ingress_port}
        mesh.ingress.restart()


def test_a_missing_egress_is_named_and_a_running_one_is_followed(mesh):
    # Only the call to a `kuma.io/service` passes the egress to another zone.
    by_tag = ["web", f"--listener={mesh.tag_port}"]
    mesh.global_cp.apply(mesh_resource(routing={"zoneEgress": True}))
    egress = mesh.zone_proxy("Egress", EGRESS, free_port(), {})
    try:
        for node in (mesh.global_cp, mesh.east):
            ends(node, *by_tag, cause="missing", role="egress", zone="east")
        egress.start()
        answer = ends(mesh.global_cp, *by_tag, outcome="reached", zone="west")
        assert "The egress egress of zone east counted" in " ".join(answer["evidence"])
        with dropped(mesh.ingress_port):
            at = f"{INGRESS}:{mesh.ingress_port}"
            ends(mesh.global_cp, *by_tag, "--send-timeout=3", role="ingress", address=at)
    finally:
        mesh.global_cp.apply(mesh_resource())
        egress.stop()


def test_a_missing_ingress_is_named(mesh):
    mesh.ingress.stop()
    try:
        ends(mesh.global_cp, "web", cause="missing", role="ingress", zone="west")
    finally:
        mesh.ingress.start()
