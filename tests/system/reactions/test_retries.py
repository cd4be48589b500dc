"""The default retries repeat an application's own error once, and never a healthy call."""

import time

import pytest

from tests.system.harness import apps, resource, run, wait_until, wait_until_equal

from .mesh import PORT, SETUP_SECONDS, Mesh, Service, policy_to
from .servers import GrpcApp, HttpApp, Responder, path_of

pytestmark = pytest.mark.sandbox

MARKS = {"x-ikada-attempt", "x-ikada-undelivered"}
UNAVAILABLE = 14
# This is longer than two of the former pings' intervals, and than TCP_USER_TIMEOUT.
SILENT_SECONDS = 23


def shed_load(request: apps.Message) -> int:
    return 503 if path_of(request).startswith("/shed") else 200


def forward_to(service: Service) -> Responder:
    return lambda request: service.request(path_of(request)).status


def start_pair(mesh: Mesh, name: str, *responders: Responder) -> tuple[Service, list[HttpApp]]:
    instances = mesh.add(name, 2)
    servers = [HttpApp(one, respond) for one, respond in zip(instances, responders, strict=True)]
    return mesh.start(name, instances), servers


def call_grpc(service: Service, key: str) -> dict[str, str]:
    """Returns the headers and trailers of the response."""
    command = ["curl", "--silent", "--include", "--noproxy", "*", "--http2-prior-knowledge"]
    command += ["--max-time", "60", "-H", "content-type: application/grpc", "-H", "te: trailers"]
    url = f"http://{service.address}:{PORT}/Reports/Export"
    with service.caller.network():
        output = run(*command, "--data-binary", key, url)
    return dict(line.split(": ", 1) for line in output.splitlines() if ": " in line)


@pytest.mark.short
def test_the_last_of_three_services_gets_at_most_eight_calls_for_one(mesh):
    front, middle, last = (mesh.add(name, 1)[0] for name in ("front", "middle", "last"))
    shedding = HttpApp(last, shed_load)
    mesh.start("last", [last])
    mesh.start("middle", [middle])
    HttpApp(middle, forward_to(Service(middle, "last")))
    service = mesh.start("front", [front])
    HttpApp(front, forward_to(Service(front, "middle")))
    wait_until(lambda: service.request().ok, "the chain works", timeout=SETUP_SECONDS)

    assert service.request("/shed").status == 503
    assert 1 <= shedding.requests["/shed"] <= 8


@pytest.mark.short
def test_a_get_that_one_instance_rejects_is_retried_on_the_other(mesh):
    service, (failing, working) = start_pair(mesh, "half", shed_load, lambda _: 200)
    paths = [f"/shed/{number}" for number in range(20)]

    statuses = {service.request(path).status for path in paths}

    assert statuses == {200}
    assert max(failing.requests[path] for path in paths) == 1
    assert {working.requests[path] for path in paths} == {1}


@pytest.mark.short
@pytest.mark.parametrize(("method", "attempts"), [("GET", [1, 1]), ("POST", [0, 1])])
def test_a_503_is_retried_once_and_not_for_a_post(mesh, method, attempts):
    service, servers = start_pair(mesh, f"busy-{method.lower()}", shed_load, shed_load)

    for path in (f"/shed/{number}" for number in range(4)):
        assert service.request(path, method).status == 503
        assert sorted(server.requests[path] for server in servers) == attempts


@pytest.mark.short
def test_a_grpc_call_is_repeated_only_if_no_application_got_it(mesh):
    instances = mesh.add("unavailable", 2, "grpc")
    servers = [GrpcApp(instance, UNAVAILABLE) for instance in instances]
    service = mesh.start("unavailable", instances)

    headers = call_grpc(service, "once")

    assert headers["grpc-status"] == str(UNAVAILABLE)
    assert sum(server.calls[b"once"] for server in servers) == 1
    assert not MARKS & headers.keys()

    servers[0].stop()
    keys = [f"undelivered-{number}" for number in range(6)]
    for key in keys:
        call_grpc(service, key)

    assert {servers[1].calls[key.encode()] for key in keys} == {1}


@pytest.mark.short
def test_no_client_sees_the_headers_that_control_retries(mesh):
    instances = mesh.add("marked", 1)
    server = HttpApp(instances[0], shed_load)
    service = mesh.start("marked", instances)
    calls = [(path, method) for path in ("/", "/shed") for method in ("GET", "POST")]

    delivered = [service.request(*call) for call in calls]
    server.stop()
    undelivered = [service.request(*call) for call in calls]

    assert [response.status for response in delivered] == [200, 200, 503, 503]
    assert {response.status for response in undelivered} == {503}
    for response in delivered + undelivered:
        assert not MARKS & response.headers.keys()


@pytest.mark.parametrize("retries", [3, 5])
def test_a_number_of_retries_that_a_user_has_chosen_is_kept(mesh, retries):
    """The initial policy also has the number 5."""
    name = f"chosen-{retries}"
    service, servers = start_pair(mesh, name, shed_load, shed_load)
    mesh.node.apply_and_wait(policy_to("MeshRetry", name, {"http": {"numRetries": retries}}))

    assert service.request("/shed").status == 503
    assert sum(server.requests["/shed"] for server in servers) == retries + 1


def test_a_silent_grpc_call_behind_a_tcp_inbound_gets_no_ping_and_runs_once(mesh):
    instances = mesh.add("worker", 1, "tcp")
    server = GrpcApp(instances[0])
    mesh.start("worker", instances)
    spec = {
        "selector": {"dataplaneTags": {"kuma.io/service": "worker"}},
        "ports": [{"port": PORT, "targetPort": PORT, "appProtocol": "grpc"}],
    }
    mesh.node.apply_and_wait(resource("MeshService", "reports", spec))
    service = Service(mesh.client, "reports")
    wait_until_equal(lambda: call_grpc(service, "first").get("grpc-status"), "0", timeout=60)

    server.delay = SILENT_SECONDS
    headers = call_grpc(service, "silent")

    assert headers["grpc-status"] == "0"
    assert server.calls[b"silent"] == 1
    assert server.pings == 0


def test_a_post_does_not_fail_when_the_application_closes_an_idle_connection(mesh):
    instances = mesh.add("closing", 1)
    HttpApp(instances[0], idle_seconds=2)
    service = mesh.start("closing", instances)

    # The sidecar closes its own idle connections after 1 s.
    for pause in (0, 2.0, 2.05, 2.1, 2.2, 0.99, 1.0, 1.01):
        time.sleep(pause)
        assert service.request("/orders", "POST").status == 200, f"after a pause of {pause} s"
