"""What happens to the machines of a group. The applications talk while each fault lasts."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from random import Random

from tests.system.harness import Machine, apps, paused, wait_until
from tests.system.harness.process import children

from .differences import Difference
from .group import Group
from .mesh import concurrently
from .policies import passthrough
from .seeds import Place

Fault = Callable[[Group], AbstractContextManager[None]]


@contextmanager
def no_fault(_: Group) -> Iterator[None]:
    yield


@contextmanager
def silent_name_server(group: Group) -> Iterator[None]:
    """The clients look up an external service, whose endpoint's name gets no answer."""
    host = "partner.extsvc.mesh.local"

    def answers(client: Machine) -> bool:
        with client.connect(client.resolve(host), 80) as stream:
            return apps.call(stream).startswith("200 partner")

    with group.name_server.silent_about("partner"):
        concurrently(lambda client: client.resolve(host), group.mesh.clients)
        yield
    wait_until(lambda: all(map(answers, group.mesh.clients)), "the external service has recovered")


@contextmanager
def slow_health_checks(group: Group) -> Iterator[None]:
    """Services get a health check, which passes only after the round."""
    # The server's proxy would deny or abort the checks of the other services.
    services = [seed.http for seed in group.seeds if seed.http.accepts_calls()]
    checks = [service.policies.health_check() for service in services]
    if checks:
        group.mesh.write(checks)
    for service in services:
        wait_until(service.application.was_checked.is_set, f"{service.name} gets a check")
    yield
    for service in services:
        service.application.may_answer_checks.set()
    if checks:
        group.mesh.change(deleted=checks)


@contextmanager
def new_passthrough_rules(group: Group) -> Iterator[None]:
    group.mesh.change([passthrough(group.random.randrange(400, 500))])
    group.redirects_outside = True
    for call, way in group.open_ways():
        if call.service.place is Place.PASSTHROUGH:
            call.abandon(way, Difference.DRAIN)
    yield


@contextmanager
def dead_control_plane(group: Group) -> Iterator[None]:
    group.mesh.node.kill()
    yield
    group.mesh.node.start()
    group.mesh.wait_until_connected()


@contextmanager
def hanging_control_plane(group: Group) -> Iterator[None]:
    with paused(group.mesh.node.pid):
        yield
    group.mesh.wait_until_connected()


def _restart_clients(group: Group, restart: Callable[[Machine], None]) -> None:
    concurrently(restart, group.mesh.clients)
    for call, way in group.open_ways():
        if call.service.place is not Place.PASSTHROUGH or group.redirects_outside:
            call.expect_closed(way, Difference.RESTART)


@contextmanager
def restarted_clients(group: Group) -> Iterator[None]:
    _restart_clients(group, Machine.restart)
    yield
    group.mesh.wait_until_connected()


@contextmanager
def killed_clients(group: Group) -> Iterator[None]:
    def kill_and_start(client: Machine) -> None:
        envoys = [Path(f"/proc/{pid}") for pid in children(client.pid)]
        client.kill()
        wait_until(lambda: not any(map(Path.exists, envoys)), "Envoy has died with its ikada-dp")
        client.start()

    _restart_clients(group, kill_and_start)
    yield
    group.mesh.wait_until_connected()


@contextmanager
def restarted_clients_without_control_plane(group: Group) -> Iterator[None]:
    with dead_control_plane(group):
        _restart_clients(group, Machine.restart)
        yield


@contextmanager
def restarted_server(group: Group) -> Iterator[None]:
    mesh = group.mesh
    server = group.random.choice(mesh.servers)
    server.restart()
    for call, way in group.open_ways():
        arrival = way.conversation.arrival
        if arrival and arrival.instance == server.name:
            call.expect_closed(way, Difference.RESTART)

    def is_back() -> bool:
        inbounds = mesh.node.get(f"/meshes/default/dataplanes/{server.name}")["networking"][
            "inbound"
        ]
        return all(one.get("state", "Ready") == "Ready" for one in inbounds)

    wait_until(is_back, f"{server.name} is back in its services")
    mesh.wait_until_connected()
    yield


@contextmanager
def reloaded_clients(group: Group) -> Iterator[None]:
    concurrently(Machine.reload, group.mesh.clients)
    for call, way in group.open_ways():
        way.old_outbound = call.service.outbound
    yield
    group.mesh.wait_until_connected()


@contextmanager
def reloaded_servers(group: Group) -> Iterator[None]:
    concurrently(Machine.reload, group.mesh.servers)
    for service in (seed.http for seed in group.seeds if seed.http.is_used):
        service.inbound_before_reload = service.inbound
    yield
    group.mesh.wait_until_connected()


def choose(random: Random) -> list[Fault]:
    """Returns a fault for each round. The first round opens connections for the others."""
    restarts: list[Fault] = [
        restarted_clients,
        killed_clients,
        restarted_clients_without_control_plane,
        restarted_server,
    ]
    faults: list[Fault] = [
        silent_name_server,
        dead_control_plane,
        hanging_control_plane,
        random.choice([slow_health_checks, new_passthrough_rules]),
        random.choice(restarts),
        random.choice([reloaded_clients, reloaded_servers]),
    ]
    random.shuffle(faults)
    return [no_fault, *faults]
