"""The services of one seed, the changes that it makes to them, and its connections."""

import contextlib
import itertools
import socket
from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import cached_property, partial
from random import Random

from tests.system.harness import HUB, Json, Machine, inbound, resource

from .conversations import Conversation, Notification, Step
from .differences import Difference, Inbound, Outbound, Situation, tolerate, unlisted
from .mesh import Mesh, external_service
from .policies import Policies
from .servers import Application

# All inbounds have this service tag. With a tag each, every cluster would list many identities.
SERVERS = "servers"
_ports = itertools.count(7000)


class Place(StrEnum):
    MESH = "mesh"
    EXTERNAL = "external"
    PASSTHROUGH = "passthrough"


class Service:
    """A running application, with the resources that the mesh should have for it."""

    def __init__(
        self, mesh: Mesh, owner: str, place: Place, protocol: str, endpoint: str = HUB
    ) -> None:
        self.mesh = mesh
        self.name = f"{owner}-{place}-{protocol}"
        self.place = place
        self.protocol = protocol
        self.endpoint = endpoint
        self.is_http = protocol == "http"
        self.real_port = next(_ports)
        self.port = 80 if place is Place.EXTERNAL else self.real_port
        self.application = Application(self.is_http)
        self.policies = Policies(self.name, self.is_http)
        self.harmless: dict[str, Json] = {}
        self.is_used = False
        self.inbound = Inbound()
        # A client's proxy may still have HTTP connections to an Envoy with these policies.
        self.inbound_before_reload: Inbound | None = None
        if place is Place.MESH:
            self.outbound = Outbound(tuple(server.name for server in mesh.servers))
            mesh.add_inbound(inbound(SERVERS, self.port, protocol, name=self.name))
            for server in mesh.servers:
                with server.network():
                    self.application.listen(server.name, self.port)
        else:
            self.outbound = Outbound(("hub",))
            self.application.listen("hub", self.real_port)

    @cached_property
    def address(self) -> str:
        if self.place is Place.PASSTHROUGH:
            return HUB
        collection = "meshservices" if self.place is Place.MESH else "meshexternalservices"
        return self.mesh.virtual_ip(collection, self.name)

    @property
    def host(self) -> str:
        domains = {Place.MESH: "svc.mesh.local", Place.EXTERNAL: "extsvc.mesh.local"}
        return f"{self.name}.{domains.get(self.place, 'test')}"

    def resources(self) -> Iterator[Json]:
        if self.place is Place.EXTERNAL:
            yield external_service(self.name, self.protocol, self.endpoint, self.real_port)
        if self.place is Place.MESH:
            # A label selects the instances, so that a machine can leave one service alone.
            selector = {"dataplaneLabels": {"matchLabels": {self.name: "instance"}}}
            port = {"port": self.port, "targetPort": self.port, "appProtocol": self.protocol}
            yield resource("MeshService", self.name, {"selector": selector, "ports": [port]})
        yield from self.harmless.values()
        if self.inbound.is_denied:
            yield self.policies.denial(*(client.name for client in self.mesh.clients))
        if self.inbound.is_aborted:
            yield self.policies.abort()
        if self.outbound.is_routed:
            yield self.policies.route()

    def accepts_calls(self) -> bool:
        return self.inbound == Inbound()

    def change(self, random: Random) -> str:
        """Makes a random change to a MeshService, and describes it."""
        choice = random.random()
        if not self.accepts_calls() and choice < 0.7:
            self.inbound = Inbound()
        elif choice < 0.1:
            self.inbound = Inbound(is_denied=True)
        elif choice < 0.15 and self.is_http:
            self.inbound = Inbound(is_aborted=True)
        elif choice < 0.3 and self.is_http:
            self.outbound = replace(self.outbound, is_routed=not self.outbound.is_routed)
        elif choice < 0.45:
            names = [server.name for server in self.mesh.servers]
            instances = random.sample(names, random.choice([1, 1, 2]))
            self.outbound = replace(self.outbound, instances=tuple(instances))
        elif choice < 0.6 and self.harmless:
            return f"delete {self.harmless.pop(random.choice(list(self.harmless)))['name']}"
        else:
            policy = random.choice(self.policies.harmless(random))
            self.harmless[policy["name"]] = policy
            return f"write {policy['name']}"
        return f"{self.name} has {self.inbound} and {self.outbound}"

    def dial(self, client: Machine, by_name: bool) -> socket.socket:
        return client.connect(client.resolve(self.host) if by_name else self.address, self.port)

    def dial_directly(self) -> socket.socket:
        """Connects on the instance's own machine, where no traffic is redirected."""
        for server in self.mesh.servers:
            if server.name in self.outbound.instances:
                return server.connect(server.address, self.real_port)
        return socket.create_connection((HUB, self.real_port))


@dataclass
class Way:
    """A conversation through the mesh."""

    client: Machine
    conversation: Conversation
    # If a reload has left it with the client's old Envoy, this is what that Envoy knows.
    old_outbound: Outbound | None = None


class Call:
    """The same conversation without a mesh, with all services loaded, and on first use."""

    def __init__(self, seed: Seed, service: Service, by_name: bool) -> None:
        self.seed = seed
        self.service = service
        self.name = f"call {len(seed.calls)} to {service.name}"
        notifies = seed.random.random() < 0.1
        start = partial(Notification if notifies else Conversation, self.name, service.application)
        self.direct = start(service.dial_directly)
        self.all_ways = [
            Way(client, start(partial(service.dial, client, by_name)))
            for client in service.mesh.clients
        ]

    def ways(self) -> list[Way]:
        return [way for way in self.all_ways if not way.conversation.is_over]

    def advance(self) -> None:
        if self.direct.is_over:
            return
        seen = self.direct.advance()
        brief = {fact: value for fact, value in seen.items() if " header " not in fact}
        self.seed.history.append(f"{self.name}: {self.direct.step}: {brief}")
        for way in self.ways():
            if differences := self._advance(way):
                self.fail(way, f"when {self.direct.step}, {', '.join(differences[:4])}")
            elif self.direct.is_websocket and self.direct.step is Step.HALF_CLOSE:
                self.expect_closed(way, Difference.WEBSOCKET_HALF_CLOSE)
            elif self.direct.is_over:
                way.conversation.close()

    def _advance(self, way: Way) -> list[str]:
        service = self.service
        situation = Situation(
            direct=self.direct,
            endpoint=None if service.place is Place.MESH else service.endpoint,
            inbound=service.inbound,
            outbound=way.old_outbound or service.outbound,
            is_on_old_envoy=way.old_outbound is not None,
            found=way.conversation.advance(),
        )
        differences = unlisted(situation)
        former = service.inbound_before_reload
        if not differences or not former:
            return differences
        # The old Envoy still gets new permissions.
        former = replace(former, is_denied=service.inbound.is_denied)
        situations = [replace(situation, inbound=former)]
        if self.direct.step is Step.CRASH and former != service.inbound:
            # The first attempts can pass one Envoy, and a retry can then be rejected by the other.
            found = {fact: value for fact, value in situation.found.items() if fact != "calls"}
            situations += [replace(one, found=found) for one in (situation, *situations)]
        if all(map(unlisted, situations)):
            return differences
        tolerate(Difference.RELOAD)
        return []

    def fail(self, way: Way, problem: str) -> None:
        direct = self.direct
        kind = "a WebSocket" if direct.is_websocket else f"{direct.version} with {direct.framing}"
        details = f" ({kind})" if self.service.is_http else ""
        self.seed.fail(f"{self.name}{details} from {way.client.name}: {problem}")
        way.conversation.close()

    def expect_closed(self, way: Way, difference: Difference) -> None:
        if not way.conversation.wait_for_hangup():
            self.fail(way, f"it stays open in spite of '{difference}'")
        self.abandon(way, difference)

    def abandon(self, way: Way, difference: Difference) -> None:
        """Stops comparing a connection that the mesh may close."""
        tolerate(difference)
        self.seed.history.append(f"{self.name} from {way.client.name} ends: {difference}")
        way.conversation.close()

    def expect_denial(self) -> None:
        for way in self.ways():
            if way.conversation.arrival:
                self.expect_closed(way, Difference.DENIAL)


class Seed:
    """No other seed uses its services, so all of a group can run at once."""

    def __init__(self, number: int, mesh: Mesh, rounds: int) -> None:
        self.number = number
        self.random = Random(number)
        self.history: list[str] = []
        self.has_failed = False
        self.calls: list[Call] = []
        name = f"s{number}"
        protocol = self.random.choice(["tcp", "http"])
        endpoint = self.random.choice([HUB, f"{name}.test"])
        self.tcp = Service(mesh, name, Place.MESH, "tcp")
        self.http = Service(mesh, name, Place.MESH, "http")
        external = Service(mesh, name, Place.EXTERNAL, protocol, endpoint)
        self.outside = Service(mesh, name, Place.PASSTHROUGH, "tcp")
        self.services = [self.tcp, self.http, external, self.outside]
        self.first_rounds = {service: self.random.randrange(rounds) for service in self.services}
        self.first_rounds[self.random.choice([self.tcp, self.http])] = 0
        # A health check may load the HTTP service, so the other two must cover both kinds of use.
        self.first_by_name = {service: self.random.random() < 0.4 for service in self.services}
        self.first_by_name[external] = not self.first_by_name[self.tcp]
        self.first_uses: set[str] = set()

    def fail(self, problem: str) -> None:
        print(f"Seed {self.number}: {problem}", flush=True)
        self.has_failed = True
        self.history.append(f"DIFFERENT: {problem}")

    def change(self) -> None:
        for service in (self.tcp, self.http):
            if self.random.random() < 0.7:
                self.history.append(service.change(self.random))

    def expect_denials(self) -> None:
        for call in self.calls:
            if call.service.inbound.is_denied:
                call.expect_denial()

    def talk(self, round_number: int, loaded: set[tuple[str, int]]) -> None:
        """Opens new connections, and uses all. `loaded` has the listeners of the lazy client."""
        for service, first_round in self.first_rounds.items():
            if round_number == first_round:
                by_name = self.first_by_name[service]
                if service is not self.outside and (service.address, service.port) not in loaded:
                    self.first_uses.add("name" if by_name else "address")
                self._call(service, by_name)
            elif round_number > first_round and self.random.random() < 0.6:
                self._call(service, self.random.random() < 0.5)
        for call in self.calls:
            for _ in range(self.random.randrange(1, 3)):
                call.advance()

    def _call(self, service: Service, by_name: bool) -> None:
        if service is self.tcp and service.inbound.is_denied:
            self._call_in_vain(by_name)
            return
        call = Call(self, service, by_name)
        use = "a later" if service.is_used else "the first"
        self.history.append(f"{call.name} is {use} use, by {'name' if by_name else 'address'}")
        service.is_used = True
        self.calls.append(call)

    def _call_in_vain(self, by_name: bool) -> None:
        """The server must get no connection of a denied client."""
        service = self.tcp
        service.is_used = True
        self.history.append(f"the denied clients call {service.name}")
        for client in service.mesh.clients:
            with service.dial(client, by_name) as stream, contextlib.suppress(ConnectionError):
                stream.sendall(b"denied")
                assert not stream.recv(1), f"{client.name} gets data from {service.name}"
        # Each instance accepts in order, so a direct connection marks the end of its queue.
        for server in service.mesh.servers:
            with server.connect(server.address, service.port):
                arrival = service.application.arrivals.get()
                assert arrival.source == server.address, f"{service.name} gets a denied client"
                arrival.end.close()

    def finish(self) -> None:
        for call in self.calls:
            while not call.direct.is_over:
                call.advance()
        for service in self.services:
            if not service.application.arrivals.empty():
                self.fail(f"{service.name} has got a call that no client has made")
        if self.first_uses != {"name", "address"}:
            self.fail(f"a service was loaded too early: first uses were only by {self.first_uses}")
