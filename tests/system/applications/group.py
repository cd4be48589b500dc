"""Seeds that share a mesh, and so the faults of its machines."""

from collections.abc import Iterator
from pathlib import Path
from random import Random

from tests.system.harness import Json, apps, resource

from .mesh import Mesh, concurrently, external_service
from .seeds import SERVERS, Call, Seed, Way
from .servers import NameServer


class Group:
    def __init__(self, folder: Path, numbers: list[int], rounds: int, random: Random) -> None:
        self.random = random
        # Calls to the outside pass a sidecar only once a policy restricts them.
        self.redirects_outside = False
        self.name_server = NameServer()
        self.mesh = Mesh(folder, "blue", "green")
        self.seeds = [Seed(number, self.mesh, rounds) for number in numbers]
        self.services = [service for seed in self.seeds for service in seed.services]
        self.stored = self._resources()
        partner = external_service("partner", "http", "partner.test", apps.serve("partner"))
        # This takes the place of a generated MeshService, which would have every port again.
        selector = {"dataplaneTags": {"kuma.io/service": SERVERS}}
        servers = resource("MeshService", SERVERS, {"selector": selector, "ports": [{"port": 80}]})
        self.mesh.write([partner, servers, *self.stored.values()])
        assert all(service.address for service in self.services)
        self.mesh.start()

    def _resources(self) -> dict[str, Json]:
        resources = [one for service in self.services for one in service.resources()]
        for server in self.mesh.servers:
            served = [one.name for one in self.services if server.name in one.outbound.instances]
            labels = server.dataplane["labels"] | dict.fromkeys(served, "instance")
            resources.append(server.dataplane | {"labels": labels})
        return {one["name"]: one for one in resources}

    def note(self, event: str) -> None:
        print(event, flush=True)
        for seed in self.seeds:
            seed.history.append(f"--- {event}")

    def change(self) -> None:
        """Lets each seed change its policies and instances."""
        for seed in self.seeds:
            seed.change()
        wanted = self._resources()
        written = [one for name, one in wanted.items() if self.stored.get(name) != one]
        deleted = [one for name, one in self.stored.items() if name not in wanted]
        self.stored = wanted
        if written or deleted:
            self.mesh.change(written, deleted)
        concurrently(Seed.expect_denials, self.seeds)

    def talk(self, round_number: int) -> None:
        loaded = self.mesh.lazy.listeners()
        concurrently(lambda seed: seed.talk(round_number, loaded), self.seeds)

    def open_ways(self) -> Iterator[tuple[Call, Way]]:
        return ((call, way) for seed in self.seeds for call in seed.calls for way in call.ways())
