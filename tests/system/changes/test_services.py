"""Changes of policies close no connection between services."""

from pathlib import Path

import pytest

from tests.system.harness import HUB, Failure, Json, apps, resource, wait_until, wait_until_equal

from .mesh import PORTS, SERVER, Mesh, at_server, permission
from .streams import is_open, statistic, tcp_stream, wait_for_drains

pytestmark = pytest.mark.sandbox


def service(name: str) -> Json:
    return {"kind": "MeshService", "name": name}


def route(kind: str, source: str, backend: str, **rule: object) -> Json:
    rules = [{"default": {"backendRefs": [service(backend)]}} | rule]
    return resource(kind, source, {"to": [{"targetRef": service(source), "rules": rules}]})


def invalid_routes() -> Json:
    """Returns a patch with a route that only Envoy rejects."""
    added = {"match": {"prefix": "/x"}, "route": {"clusterSpecifierPlugin": "absent-plugin"}}
    patch = {
        "operation": "Patch",
        "match": {"origin": "inbound"},
        "jsonPatches": [{"op": "add", "path": "/routes/0", "value": added}],
    }
    conf = {"appendModifications": [{"virtualHost": patch}]}
    return resource("MeshProxyPatch", "invalid", {"targetRef": SERVER, "default": conf})


@pytest.fixture(scope="module")
def mesh(hub: None, folder: Path) -> Mesh:
    return Mesh(folder, "PERMISSIVE")


@pytest.mark.short
def test_allowing_other_clients_closes_nothing(mesh: Mesh) -> None:
    streams = mesh.client.streams()
    by_path = permission("allow", "cron", path={"type": "PathPrefix", "value": "/jobs"})
    for change in (permission("allow", "reports"), by_path):
        assert "drains" not in mesh.apply(change)
        assert all(map(is_open, streams))
        streams += mesh.client.streams()
    # A client without mTLS still finds its own chain.
    tcp_stream(mesh.client.connect(HUB, PORTS["db"]))
    assert statistic(mesh.server, r"^http\.localhost_.*\.rbac\.allowed$") >= 3


@pytest.mark.short
def test_routes_reach_open_connections_and_cut_no_stream(mesh: Mesh) -> None:
    streams = mesh.client.streams()
    kept_alive = mesh.client.dial("web")
    assert apps.call(kept_alive, "/beta") == "200 web"
    beta = [{"path": {"type": "PathPrefix", "value": "/beta"}}]
    mesh.apply(route("MeshHTTPRoute", "web", "canary", matches=beta))
    assert apps.call(kept_alive, "/beta") == "200 canary"
    root = [{"path": {"type": "PathPrefix", "value": "/"}}]
    moves = [
        route("MeshHTTPRoute", "web", "canary", matches=root),
        route("MeshTCPRoute", "db", "replica"),
    ]
    mesh.apply(*moves)
    streams += mesh.client.streams()
    assert statistic(mesh.client, "^cluster.replica.upstream_cx_active$") == 1
    mesh.delete(*moves)
    wait_until(lambda: not {"canary", "replica"} & mesh.client.clusters(), "the clusters are gone")
    assert apps.call(kept_alive, "/beta") == "200 web"
    assert all(map(is_open, streams))


def test_a_first_fault_and_a_first_limit_apply_to_the_next_request(mesh: Mesh) -> None:
    streams = mesh.client.streams()
    kept_alive = mesh.client.connect(HUB, PORTS["web"])
    assert apps.call(kept_alive) == "200 web"
    abort = {"http": [{"abort": {"httpStatus": 418, "percentage": 100}}]}
    once = {"local": {"http": {"requestRate": {"num": 1, "interval": "1h"}}}}
    for policy, statuses in (
        (at_server("MeshFaultInjection", "abort", abort), ["418", "418"]),
        (at_server("MeshRateLimit", "once", once), ["200", "429"]),
    ):
        mesh.apply(policy)
        assert [apps.call(kept_alive)[:3] for _ in statuses] == statuses
        mesh.delete(policy)
        assert apps.call(kept_alive) == "200 web"
    assert statistic(mesh.server, r"^http\.localhost_.*\.fault\.aborts_injected$") == 2
    assert all(map(is_open, streams))


def test_an_access_log_reaches_pooled_connections_and_the_old_chains_go(mesh: Mesh) -> None:
    streams = mesh.client.streams()
    file = mesh.server.home / "access.log"
    log = {"backends": [{"type": "File", "file": {"path": str(file)}}]}
    mesh.apply(at_server("MeshAccessLog", "file", log))

    def is_logged() -> bool:
        assert mesh.client.call() == "200 web"
        return "GET /" in file.read_text()

    def listeners_with_old_chains() -> int:
        dump = mesh.server.admin("/config_dump?resource=dynamic_listeners")
        return dump.count("filter_chain_matcher")

    wait_until(is_logged, "a request is logged")
    wait_until_equal(listeners_with_old_chains, len(streams))
    assert all(map(is_open, streams))
    for stream in streams:
        stream.close()
    wait_until_equal(listeners_with_old_chains, 0)


def test_rejected_routes_are_reported_and_leave_the_listener_as_it_was(mesh: Mesh) -> None:
    streams = mesh.client.streams()
    log = {"backends": [{"type": "File", "file": {"path": "/dev/null"}}]}
    new_chain = at_server("MeshAccessLog", "discard", log)
    for change in ([invalid_routes()], [invalid_routes(), new_chain]):
        file = mesh.node.write_resources(*change)
        output = mesh.node.ctl("apply", "-f", file, "--wait", check=False, with_stderr=True)
        assert "cluster specifier plugin name: absent-plugin" in output
        assert mesh.client.call() == "200 web"
        mesh.delete(*change)
        assert all(map(is_open, streams))


def test_after_a_failed_reload_changes_still_close_nothing(mesh: Mesh) -> None:
    streams = mesh.client.streams()
    mesh.node.apply_batch(invalid_routes())
    with pytest.raises(Failure, match="has rejected listeners that the old one serves"):
        mesh.server.reload()
    mesh.node.delete_batch(invalid_routes())
    mesh.node.apply_batch(permission("allow", "latecomer"))
    routes = "/config_dump?resource=dynamic_route_configs"
    wait_until(lambda: "latecomer" in mesh.server.admin(routes), "the permission arrives")
    wait_for_drains(mesh.server)
    assert all(map(is_open, streams))


def test_a_new_proxy_with_rejected_routes_is_not_ready(mesh: Mesh) -> None:
    mesh.server.stop()
    mesh.node.apply_batch(invalid_routes())
    mesh.server.launch()
    wait_until(lambda: "rejected" in mesh.server.status_page("/ready").text, "it says why")
    assert (HUB, PORTS["web"]) not in mesh.server.listeners()
    mesh.node.delete_batch(invalid_routes())
    mesh.server.wait_until_ready()
    wait_until_equal(mesh.client.call, "200 web")
