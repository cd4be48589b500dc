"""Changes the policies of services while TCP, gRPC and WebSocket connections to them are open."""

import itertools
import json
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from tests.system.harness import HUB, Json, Machine, Process, dataplane, inbound, wait_until_equal

from .mesh import FIRST_SEED, Mesh, external_service
from .policies import Policies, passthrough

# After each change, each client uses this many of its connections. The others stay idle.
SAMPLE = 12


class Peer(Process):
    """Runs `peers.py` on a machine."""

    uses_pipes = True

    def __init__(self, machine: Machine, *targets: str) -> None:
        program = Path(__file__).with_name("peers.py")
        name = f"{machine.name}-application"
        super().__init__(machine.folder, name, sys.executable, program, *targets)
        self.connections = Counter(target.partition("=")[0] for target in targets)
        with machine.network():
            self.launch()

    def read(self) -> dict[str, int]:
        assert self.child and self.child.stdout
        line = self.child.stdout.readline()
        assert line, f"{self.name} has exited"
        return dict(json.loads(line))

    def closed(self, count: int = 0) -> dict[str, int]:
        """Uses that many connections, or all. Returns how many of each protocol were closed."""
        assert self.child and self.child.stdin
        self.child.stdin.write(b"%d\n" % (count or self.connections.total()))
        self.child.stdin.flush()
        return self.read()


def start_peers(folder: Path, connections: int) -> tuple[Mesh, dict[str, int], dict[str, Peer]]:
    """Returns the mesh, the ports of its services, and the clients with their open connections."""
    mesh = Mesh(folder, "server")
    (server,) = mesh.servers
    # Each service is named after its protocol.
    ports = Peer(server).read()
    for name, port in ports.items():
        mesh.add_inbound(inbound(name, port, name, name=name))
    mesh.write([server.dataplane])

    # The first connections use cached addresses, so that they wait for a first use.
    targets = [f"{name}={mesh.virtual_ip('meshservices', name)}" for name in ports]
    targets = list(itertools.islice(itertools.cycle(targets), connections // 2))
    clients = {client.name: Peer(client, *targets) for client in mesh.clients}
    mesh.start()
    assert not any(peer.closed() for peer in clients.values()), "connections did not open"
    return mesh, ports, clients


def harmless_resources(random: Random, services: list[Policies]) -> Iterator[Json]:
    """Yields each resource once in a random order, and then again with other values."""
    while True:
        port = random.randrange(8000, 9000)
        resources = [
            *(policy for service in services for policy in service.harmless(random)),
            passthrough(port),
            external_service("other-external", "tcp", HUB, port),
            dataplane("other-instance", "10.77.0.99", [inbound(f"other-{port}", port)]),
        ]
        yield from random.sample(resources, len(resources))


@pytest.mark.sandbox(each=True)
@pytest.mark.parametrize(
    ("connections", "changes"), [pytest.param(60, 50, marks=pytest.mark.short), (1000, 100)]
)
def test_connections_outlast_all_changes_until_a_denial(
    hub: None, folder: Path, request: pytest.FixtureRequest, connections: int, changes: int
):
    print(f"To repeat: IKADA_SEED={FIRST_SEED} .venv/bin/pytest '{request.node.nodeid}'")
    random = Random(FIRST_SEED)
    mesh, ports, clients = start_peers(folder, connections)

    def closed(count: int = 0) -> dict[str, dict[str, int]]:
        return {name: lost for name, peer in clients.items() if (lost := peer.closed(count))}

    services = [Policies(name, is_http=name != "tcp") for name in ports]
    stored: set[str] = set()
    losses = []
    for one in itertools.islice(harmless_resources(random, services), changes):
        if one["name"] in stored and random.random() < 0.5:
            stored.remove(one["name"])
            mesh.change(deleted=[one])
            change = "deleting"
        else:
            change = "editing" if one["name"] in stored else "creating"
            stored.add(one["name"])
            mesh.change([one])
        if lost := closed(SAMPLE):
            losses.append(f"after {change} {one['name']}, a sample has lost {lost}")
            # The first pass finds the other closed connections, and the second opens them again.
            closed()
            assert not closed(), losses
    assert not losses, "\n".join(losses)
    assert not closed(), "these idle connections were closed"

    denied, allowed = random.sample(list(clients), 2)
    mesh.change([service.denial(denied) for service in services])
    wait_until_equal(clients[denied].closed, clients[denied].connections, "it has no connection")
    assert not clients[allowed].closed()


@pytest.mark.sandbox(each=True)
@pytest.mark.parametrize(
    ("connections", "changes"), [pytest.param(30, 12, marks=pytest.mark.short), (1000, 100)]
)
def test_permissions_of_others_close_nothing_and_leave_nothing_behind(
    hub: None, folder: Path, connections: int, changes: int
):
    mesh, ports, clients = start_peers(folder, connections)
    (server,) = mesh.servers
    services = [Policies(name, is_http=name != "tcp") for name in ports]

    def footprint() -> tuple[int, int]:
        """An edit costs more only if it replaces listeners, or if they gain chains."""
        replaced = server.admin("/stats?filter=^listener_manager.listener_modified$")
        listeners = server.admin("/config_dump?resource=dynamic_listeners")
        return int(replaced.split()[1]), listeners.count("ikada.count_connections")

    footprints = []
    for number in range(changes):
        # Each change denies one client, and allows the one before it again.
        mesh.change([service.denial(f"stranger-{number:03}") for service in services])
        footprints.append(footprint())
        assert not any(peer.closed(SAMPLE) for peer in clients.values()), f"after change {number}"

    assert not any(peer.closed() for peer in clients.values())
    replaced_first, chains_first = footprints[0]
    replaced_last, chains_last = footprints[-1]
    # The sidecar may still remove what the start and the first change have left in each listener.
    assert replaced_last - replaced_first < changes
    assert 0 < chains_last <= chains_first
