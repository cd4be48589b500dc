"""A TCP application that does not listen loses no connection while another instance works."""

import contextlib
import time

import pytest

from tests.system.harness import Failure, wait_until

from .load import Load
from .mesh import Mesh, Service, assert_holds, policy_to
from .servers import TcpApp

pytestmark = pytest.mark.sandbox

# The sidecar polls its application's ports every 100 ms, and a connection is lost if it arrives
# before the next poll. This allows for a busy machine.
POLL_SECONDS = 0.5
# This is longer than two health reports.
REPORT_SECONDS = 11
RESTART_SECONDS = 6
TCP_CHECK = {
    "interval": "1s",
    "noTrafficInterval": "1s",
    "timeout": "1s",
    "unhealthyThreshold": 1,
    "healthyThreshold": 1,
    "tcp": {},
}


def connections(service: Service, per_second: float = 20) -> Load:
    def read_greeting() -> str:
        with service.connect(timeout=5) as stream:
            if greeting := stream.recv(100):
                return greeting.decode()
        raise Failure("closed without a greeting")

    return Load(read_greeting, per_second)


def control_plane_in(mesh: Mesh, state: str) -> contextlib.AbstractContextManager[None]:
    return mesh.without_control_plane() if state == "stopped" else contextlib.nullcontext()


def test_a_port_that_has_never_listened_loses_no_connection_and_becomes_not_ready(mesh):
    working, closed = mesh.add("late", 2, "tcp")
    TcpApp(working)
    service = mesh.start("late", [working, closed])

    with connections(service) as load:
        load.wait_for_calls(40)
        assert not load.failures(), load.tally()
        closed.wait_until_not_ready()

        TcpApp(closed)
        load.wait_for_shares([working, closed])

    assert not load.failures(), load.tally()


@pytest.mark.short
def test_a_port_that_has_never_listened_loses_no_connection_without_a_control_plane(mesh):
    working, closed = mesh.add("absent", 2, "tcp")
    TcpApp(working)
    service = mesh.start("absent", [working, closed])

    with mesh.without_control_plane(), connections(service) as load:
        load.wait_for_calls(60)

    assert not load.failures(), load.tally()


@pytest.mark.parametrize("state", ["running", "stopped"])
def test_a_stopped_application_loses_no_connection_after_the_next_poll(mesh, state):
    instances = mesh.add(f"cache-{state}", 2, "tcp")
    servers = [TcpApp(instance) for instance in instances]
    service = mesh.start(f"cache-{state}", instances)

    with control_plane_in(mesh, state), connections(service) as load:
        load.wait_for_shares(instances)
        servers[0].stop()
        stopped = load.elapsed()
        load.wait_for_calls(60)
        if state == "running":
            instances[0].wait_until_not_ready()

    print(f"stopped at {stopped:.1f} s, {load.tally()}")
    assert not load.failures(since=stopped + POLL_SECONDS), load.tally()


def test_restarts_in_turn_lose_almost_no_connection_after_the_next_poll(mesh):
    """One instance always works, although the client may still have ejected it."""
    instances = mesh.add("rolled", 2, "tcp")
    servers = [TcpApp(instance) for instance in instances]
    service = mesh.start("rolled", instances)
    stops = []

    with connections(service, per_second=60) as load:
        load.wait_for_shares(instances)
        for server in servers * 2:
            stops.append(load.elapsed())
            server.stop()
            time.sleep(RESTART_SECONDS)
            server.start()
            time.sleep(POLL_SECONDS)
        load.wait_for_shares(instances)

    late = [
        round(call.began, 1)
        for call in load.failures()
        if all(abs(call.began - stop) > POLL_SECONDS for stop in stops)
    ]
    # While both instances are ejected, all five attempts go to the stopped one for 3% of the calls.
    assert len(late) <= 0.03 * len(load.calls), (
        f"stopped at {[round(stop, 1) for stop in stops]} s, {load.tally()}"
    )


def test_a_tcp_health_check_sees_a_stopped_application(mesh):
    working, stopping = mesh.add("checked", 2, "tcp")
    TcpApp(working)
    server = TcpApp(stopping)
    mesh.start("checked", [working, stopping])
    mesh.node.apply_and_wait(policy_to("MeshHealthCheck", "checked", TCP_CHECK))
    wait_until(lambda: mesh.health_flags(stopping) == {"healthy"}, "the check passes", timeout=30)

    with mesh.without_control_plane():
        server.stop()
        wait_until(
            lambda: "failed_active_hc" in mesh.health_flags(stopping), "the check fails", timeout=15
        )
        assert mesh.health_flags(working) == {"healthy"}

        server.start()
        wait_until(lambda: mesh.health_flags(stopping) == {"healthy"}, "it passes", timeout=15)


def test_an_inbound_that_never_listens_and_is_never_called_stays_ready(mesh):
    instances = []
    for protocol in ("tcp", "http"):
        instances += mesh.add(f"job-{protocol}", 1, protocol)
        mesh.start(f"job-{protocol}", instances[-1:])

    assert_holds(
        lambda: all(instance.is_inbound_ready() for instance in instances),
        "the inbounds are Ready",
        REPORT_SECONDS,
    )


@pytest.mark.short
def test_the_write_of_a_tcp_health_check_warns_about_mysql_and_mariadb(mesh):
    def write(check):
        file = mesh.node.write_resources(policy_to("MeshHealthCheck", "warned", check))
        return mesh.node.ctl("apply", "-f", file, with_stderr=True)

    assert "MySQL and MariaDB" in write({"tcp": {}})
    assert "MariaDB" not in write({"http": {"path": "/health"}})
