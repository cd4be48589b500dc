"""`top`, `check`, `why --send` and the map must name the same cause, and no other."""

import contextlib
import functools
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.harness import (
    Json,
    Traffic,
    fetch,
    request,
    resource,
    run,
    wait_for_success,
    wait_until_equal,
)

from .mesh import Mesh, dropped, send

pytestmark = pytest.mark.sandbox(renew_after_failure=True)


def causes(answer: Json) -> list[str]:
    """Each cause with the names of its places."""
    return [
        " ".join([one["cause"], *(place.get("name", "") for place in one["places"])])
        for one in answer.get("incidents", [])
    ]


def wait_for_causes(mesh: Mesh, *expected: str) -> None:
    def of_both_tools() -> list[list[str]]:
        return [causes(mesh.global_cp.get(path)) for path in ("/meshes/default/_top", "/_check")]

    wait_until_equal(of_both_tools, [list(expected)] * 2)


def path_to_west(mesh: Mesh) -> str:
    paths = mesh.global_cp.get("/_check")["zonePaths"]
    return next(str(path["state"]) for path in paths if path["to"] == "west")


@contextlib.contextmanager
def large_packets_dropped(port: int) -> Iterator[None]:
    length = ["-m", "length", "--length", "1401:65535"]
    rule = ["INPUT", "-p", "tcp", "--sport", port, *length, "-j", "DROP"]
    run("iptables", "-A", *rule)
    yield
    run("iptables", "-D", *rule)


def query_database(port: int) -> None:
    with socket.create_connection(("127.0.0.1", port), timeout=2) as stream:
        stream.sendall(b"?")
        if not stream.recv(1):
            raise ConnectionAbortedError


@contextlib.contextmanager
def chain(mesh: Mesh) -> Iterator[None]:
    """For each call, `near` calls `web` in the other zone, which calls `db`."""
    ports = {name: link["port"] for name, link in mesh.links.items()}
    for name in ("web-1", "web-2"):
        wait_for_success(functools.partial(query_database, ports[name]), "the database answers")
        mesh.apps[name].dependency = functools.partial(query_database, ports[name])
    mesh.apps["near"].dependency = functools.partial(fetch, f"http://127.0.0.1:{ports['near-1']}")
    yield
    for app in mesh.apps.values():
        app.dependency = None


@pytest.fixture(scope="module")
def zones(folder: Path) -> Mesh:
    """The client calls only `near`, so `west` is a standby."""
    mesh = Mesh(folder, has_chain=True)
    outbound = mesh.east.get("/meshes/default/dataplanes/client")["networking"]["outbound"][2]
    for _ in range(4):
        Traffic(f"http://127.0.0.1:{outbound['port']}", pause=0.2).start()
    return mesh


@pytest.fixture
def mesh(zones: Mesh) -> Mesh:
    wait_until_equal(lambda: path_to_west(zones), "reached")
    wait_for_causes(zones)
    return zones


@pytest.mark.short
def test_a_blocked_standby_is_found_without_a_call(mesh):
    with dropped(mesh.ingress_port):
        wait_for_causes(mesh, "proxy-unreachable ingress")
        assert path_to_west(mesh) == "failing"

    assert not mesh.apps["web-1"].requests


@pytest.mark.short
def test_lost_large_packets_degrade_the_path(mesh):
    with large_packets_dropped(mesh.ingress_port):
        wait_for_causes(mesh, "large-packets-lost ingress")
        assert path_to_west(mesh) == "degraded"


def test_a_sent_call_names_lost_large_packets(mesh):
    with large_packets_dropped(mesh.ingress_port):
        mesh.apps["web-1"].padding = mesh.apps["web-2"].padding = 20_000
        sent = send(mesh.global_cp, "west/web")

    assert causes(sent) == ["large-packets-lost ingress"]
    assert "denial" not in sent["summary"]


def test_web_sockets_that_the_own_sidecar_rejects_are_an_incident(mesh):
    outbound = mesh.east.get("/meshes/default/dataplanes/client")["networking"]["outbound"][0]
    upgrade = {"Connection": "Upgrade", "Upgrade": "websocket"}

    def causes_after_upgrades() -> list[str]:
        for _ in range(3):
            assert request(f"http://127.0.0.1:{outbound['port']}", headers=upgrade).status == 403
        return causes(mesh.global_cp.get("/meshes/default/_top"))

    wait_until_equal(causes_after_upgrades, ["proxy-rejects client"])

    (incident,) = mesh.global_cp.get("/meshes/default/_top")["incidents"]
    assert "upgrades" in incident["summary"]


def test_the_row_of_a_denied_client_names_the_permission(mesh):
    def named() -> set[str]:
        rows = mesh.global_cp.get("/meshes/default/_top?service=near")["clients"]
        failures = [failure for row in rows for failure in row["rates"]["failures"]]
        return {policy["name"] for failure in failures for policy in failure.get("policies", [])}

    deny = [{"spiffeID": {"type": "Exact", "value": "spiffe://default/client"}}]
    policy = resource("MeshTrafficPermission", "block", {"rules": [{"default": {"deny": deny}}]})
    with mesh.applied(policy):
        wait_until_equal(named, {"block"})


def test_a_health_check_that_removes_all_endpoints_is_named_by_every_tool(mesh):
    check = {
        "interval": "1s",
        "unhealthyThreshold": 1,
        "failTrafficOnPanic": True,
        "http": {"path": "/", "expectedStatuses": [204]},
    }
    near = {"kind": "MeshService", "labels": {"kuma.io/display-name": "near"}}
    rule = {"targetRef": near, "default": check}

    with mesh.applied(resource("MeshHealthCheck", "probe", {"to": [rule]})):
        wait_for_causes(mesh, "health-check client")
        sent = send(mesh.global_cp, "near")

    assert causes(sent) == ["health-check client"]
    assert [policy["name"] for policy in sent["incidents"][0]["policies"]] == ["probe"]


def test_a_chain_is_one_incident_of_its_deepest_service(mesh):
    def affected(query: str) -> list[list[str]]:
        incidents = mesh.global_cp.get(f"/meshes/default/_top?{query}")["incidents"]
        return [[it["name"] for it in one.get("affected", [])] for one in incidents]

    def marks_on_map() -> dict[str, str]:
        nodes = mesh.global_cp.get("/meshes/default/_service-map")["nodes"]
        marked = [node for node in nodes if "fault" in node or "affectedBy" in node]
        return {node["name"]: node.get("fault") or node["affectedBy"]["name"] for node in marked}

    with chain(mesh):
        mesh.database.hangs = True
        wait_for_causes(mesh, "application-hangs web-1")
        wait_until_equal(lambda: affected(""), [["web", "near"]])
        wait_until_equal(lambda: affected("service=near&client=client"), [["web", "near"]])
        wait_until_equal(marks_on_map, {"db": "application-hangs", "web": "db", "near": "db"})

        mesh.database.hangs = False
        wait_for_causes(mesh)


def test_a_hung_application_is_named_by_every_tool(mesh):
    def faults_on_map() -> set[str]:
        edges = mesh.global_cp.get("/meshes/default/_service-map")["edges"]
        return {edge["fault"] for edge in edges if "fault" in edge}

    mesh.apps["near"].delay = 600

    wait_for_causes(mesh, "application-hangs near-1")
    wait_until_equal(faults_on_map, {"application-hangs"})
    assert causes(send(mesh.global_cp, "near")) == ["application-hangs near-1"]

    top = mesh.global_cp.get("/meshes/default/_top?service=near&history=true")
    assert top["incidents"][0]["since"] < top["time"] - 10_000
    assert top["history"][0]["points"][0]["failed"] == 0
    assert top["history"][0]["points"][-1]["failed"] > 0
