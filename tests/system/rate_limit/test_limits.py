"""What a limit counts, and what clients and operators see of it."""

import pytest

from tests.system.harness import Json, fetch, free_port, mesh_gateway, resource, wait_for_success

from .mesh import Mesh, Proxy, get, rate

pytestmark = pytest.mark.sandbox


@pytest.fixture(scope="module")
def client_ports(mesh: Mesh) -> list[int]:
    """The outbounds through which the services `a` and `b` call `web`."""

    def join_client(name: str) -> int:
        port = free_port()
        token = mesh.enroll(name, "--port=80", "--protocol=tcp")
        Proxy(mesh, name, token, f"--outbound={port}:web:80").join()
        wait_for_success(lambda: fetch(f"http://127.0.0.1:{port}"), f"{name} reaches web")
        return port

    mesh.limit(rate(1000))
    return [join_client("a"), join_client("b")]


@pytest.mark.short
def test_instances_share_a_limit(mesh):
    answer = {"status": 423, "headers": {"set": [{"name": "x-why", "value": "limit"}]}}
    mesh.limit(rate(7) | {"onRateLimit": answer, "rateLimitHeaders": True})
    responses = [get(web.address, 80) for web in mesh.web * 3]
    assert [one.status for one in responses] == [200] * 7 + [423] * 2
    assert [one.getheader("x-ratelimit-remaining") for one in responses] == list("654321000")
    assert responses[0].getheader("retry-after") is None
    assert responses[-1].getheader("x-why") == "limit"
    assert responses[-1].getheader("x-ratelimit-limit") == "7"
    assert int(responses[-1].getheader("retry-after", "0")) > 0


@pytest.mark.short
def test_shadow_mode_only_counts(mesh):
    mesh.limit(rate(2), mode="Shadow")
    before = sum(web.stat("ratelimit.over_limit") for web in mesh.web)
    assert mesh.count_allowed(6) == 6
    assert get(mesh.web[0].address, 80).getheader("retry-after") is None
    assert sum(web.stat("ratelimit.over_limit") for web in mesh.web) == before + 5


@pytest.mark.short
def test_each_value_of_a_header_has_a_limit_and_malformed_ones_share_one(mesh):
    mesh.limit(rate(3) | {"key": {"kind": "Header", "name": "x-key"}})
    assert mesh.count_allowed(5, [("x-key", "a")]) == 3
    assert mesh.count_allowed(5, [("x-key", "Bearer b-1.c_2/3=")]) == 3
    malformed = [
        [("x-key", "1"), ("x-key", "a")],
        [("x-key", "a"), ("x-key", "2")],
        [],
        [("x-key", b"\xff")],
        [("x-key", "k" * 5000)],
        [("x-key", "")],
    ]
    assert [mesh.count_allowed(1, headers) for headers in malformed] == [1, 1, 1, 0, 0, 0]


@pytest.mark.short
def test_a_repeated_header_does_not_evade_the_limit_of_its_value(mesh):
    on_header = {"kind": "OnHeader", "name": "x-plan", "limits": [{"value": "free.50%"} | rate(2)]}
    mesh.limit({"ratelimitOnRequest": [on_header]})
    free = ("x-plan", "free.50%")
    assert mesh.count_allowed(3, [free]) == 2
    assert mesh.count_allowed(3, [("x-plan", "paid"), free]) == 0
    assert mesh.count_allowed(3, [free, ("x-plan", b"\xff")]) == 0
    assert mesh.count_allowed(3, [("x-plan", "freeX50%")]) == 3
    assert mesh.count_allowed(3) == 3


@pytest.mark.short
def test_a_gateway_limits_each_address(mesh):
    def for_gateway(kind: str, **to: object) -> Json:
        spec = {
            "targetRef": {"kind": "MeshGateway", "name": "edge"},
            "to": [{"targetRef": {"kind": "Mesh"}} | to],
        }
        return resource(kind, "edge", spec)

    port = free_port()
    rule = {
        "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
        "default": {"backendRefs": [{"kind": "MeshService", "name": "web", "port": 80}]},
    }
    limit = {
        "http": rate(2) | {"key": {"kind": "Address"}},
        "backend": {"rateLimitService": {"timeout": "10s"}},
    }
    mesh.limit(rate(1000))
    mesh.node.apply(
        mesh_gateway("edge", {"port": port, "protocol": "HTTP"}),
        for_gateway("MeshHTTPRoute", rules=[rule]),
        for_gateway("MeshGlobalRateLimit", default=limit),
    )
    edge = Proxy(mesh, "edge", mesh.enroll("edge", "--gateway"))
    edge.join()
    forged = [("x-forwarded-for", f"10.0.0.{number}") for number in range(3)]
    for source in ("127.0.1.1", "127.0.1.2"):
        statuses = [get(edge.address, port, [header], source).status for header in forged]
        assert statuses == [200, 200, 429]


@pytest.mark.short
def test_a_sidecar_limits_each_forwarded_ipv6_network(mesh):
    mesh.limit(rate(2) | {"key": {"kind": "Address"}})
    assert mesh.count_allowed(3, [("x-forwarded-for", "2001:db8::1")]) == 2
    assert mesh.count_allowed(3, [("x-forwarded-for", "2001:db8::2")]) == 0
    assert mesh.count_allowed(3, [("x-forwarded-for", "2001:db8:0:1::1")]) == 2
    assert mesh.count_allowed(3, [("x-forwarded-for", "::ffff:192.0.2.1")]) == 2
    assert mesh.count_allowed(3, [("x-forwarded-for", "::ffff:192.0.2.2")]) == 2
    assert mesh.count_allowed(3, [("x-forwarded-for", "::ffff:c000:201")]) == 0


def test_a_header_value_may_have_accents(mesh):
    limits = [{"value": value} | rate(2) for value in ("café", "zł")]
    mesh.limit({"ratelimitOnRequest": [{"kind": "OnHeader", "name": "x-plan", "limits": limits}]})
    for value, allowed in [("café", 2), ("zł", 2), ("cafè", 3)]:
        assert mesh.count_allowed(3, [("x-plan", value.encode())]) == allowed


def test_each_host_of_a_gateway_has_its_limit(mesh):
    def for_sites(kind: str, name: str, tags: Json, **to: object) -> Json:
        target = {"kind": "MeshGateway", "name": "sites", "tags": tags}
        spec = {"targetRef": target, "to": [{"targetRef": {"kind": "Mesh"}} | to]}
        return resource(kind, name, spec)

    def limit(site: str, num: int, status: int) -> Json:
        conf = {
            "http": rate(num) | {"onRateLimit": {"status": status}},
            "backend": {"rateLimitService": {"timeout": "10s"}},
        }
        return for_sites("MeshGlobalRateLimit", site, {"site": site}, default=conf)

    port = free_port()
    expected = {"login": [200, 423, 423], "api": [200, 200, 429], "www": [200, 200, 200]}
    listeners = [
        {"port": port, "protocol": "HTTP", "hostname": f"{site}.test", "tags": {"site": site}}
        for site in expected
    ]
    rule = {
        "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
        "default": {"backendRefs": [{"kind": "MeshService", "name": "web", "port": 80}]},
    }
    mesh.limit(rate(1000))
    mesh.node.apply(
        mesh_gateway("sites", *listeners),
        for_sites("MeshHTTPRoute", "sites", {}, rules=[rule]),
        limit("login", 1, 423),
        limit("api", 2, 429),
    )
    gateway = Proxy(mesh, "sites", mesh.enroll("sites", "--gateway"))
    gateway.join()
    for site, statuses in expected.items():
        host = [("host", f"{site}.test")]
        assert [get(gateway.address, port, host).status for _ in statuses] == statuses


def test_each_identity_has_its_limit(mesh, client_ports):
    mesh.limit(rate(4) | {"key": {"kind": "Identity"}})
    forged = [("x-forwarded-client-cert", "URI=spiffe://default/b")]
    for port in client_ports:
        assert [get("127.0.0.1", port, forged).status for _ in range(6)].count(200) == 4
    assert mesh.count_allowed(6, forged) == 4


def test_check_reports_a_failing_service_until_a_call_succeeds(mesh):
    # The control plane's API accepts connections, so it passes the health checks.
    mesh.limit(rate(1), url=mesh.node.api)
    assert mesh.count_allowed(6) == 6
    assert mesh.count_findings("rate-limit-failing") == 3
    mesh.limit(rate(1))
    assert mesh.count_findings("rate-limit-failing") == 3
    assert mesh.count_allowed(6) == 1
    assert mesh.count_findings("rate-limit-failing") == 0


@pytest.mark.usefixtures("client_ports")
def test_why_names_the_limit(mesh):
    mesh.limit(rate(1))
    assert "limits the requests" in mesh.node.ctl("why", "a", "web")
