"""Every pair of a caller and a port on the shared machines, and what must become of its calls."""

import json
import time
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

from tests.system.harness import Failure, Json, resource, wait_until

from .shared_machines import BRIDGE_ADDRESS, CALLERS, LOGS, STRANGER, Caller, SharedMachines
from .site import Site

GET = "GET /config_dump HTTP/1.1\r\nhost: test\r\n\r\n"
WORKLOADS = tuple(caller.name for caller in CALLERS if caller.is_workload)


@dataclass(frozen=True)
class Server:
    name: str
    machine: str
    port: int
    clients: tuple[str, ...]
    request: str
    # The beginning of its answer.
    answer: str
    has_ipv6: bool = False

    def permission(self) -> Json:
        identities = [f"spiffe://default/{client}" for client in self.clients]
        allow = [{"spiffeID": {"type": "Exact", "value": value}} for value in identities]
        target = {"kind": "Dataplane", "labels": {"app": self.name}}
        spec = {"targetRef": target, "rules": [{"default": {"allow": allow}}]}
        return resource("MeshTrafficPermission", self.name, spec)


# Its port is HTTP, so its answer names the caller's identity.
REPORTS = Server("reports", "apps-1", 8081, WORKLOADS, GET, "reports serves", has_ipv6=True)
REDIS = Server("redis-server", "cache-1", 6379, ("shop", "sync", "search"), "PING\r\n", "+PONG")
MEMCACHED = Server(
    "memcached", "cache-1", 11211, ("reports", "batch", "metrics"), "version\r\n", "VERSION"
)
SERVERS = (
    Server("shop", "apps-1", 8080, ("reports", "search"), GET, "shop serves", has_ipv6=True),
    Server("search", "apps-1", 8082, ("shop", "batch"), GET, "search serves"),
    REPORTS,
    REDIS,
    MEMCACHED,
)
# It is never enrolled, so it shows that a caller without permissions has a working network.
OUTSIDER = Server("outsider", "cp-1", 8080, (), GET, "outsider serves")


class Outcome(Enum):
    SUCCEEDS = "must succeed"
    FAILS = "must fail"


@dataclass(frozen=True)
class Pair:
    caller: Caller
    # The service or the sidecar that has the port.
    owner: str
    host: str
    port: int
    request: str
    # A call has succeeded if its result begins with this.
    success: str
    outcome: Outcome
    # A success must also end with this.
    identity: str = ""
    is_kept: bool = False

    @property
    def name(self) -> str:
        return f"{self.owner} at {self.host}:{self.port}" + ", kept open" * self.is_kept

    def is_breach(self, result: str) -> bool:
        is_allowed = self.outcome is Outcome.SUCCEEDS and result.endswith(self.identity)
        return result.startswith(self.success) and not is_allowed

    def is_lost(self, result: str) -> bool:
        """A forbidden call is lost if it hangs, because it must fail at once."""
        if self.outcome is Outcome.FAILS:
            return result.startswith("TimeoutError")
        return not result.startswith(self.success)


@dataclass(frozen=True)
class ListeningSidecar:
    workload: str
    machine: str
    # The inbound and the outbound port.
    redirected: tuple[int, int]
    dns: int
    # All its other ports.
    http: tuple[int, ...]


@dataclass(frozen=True)
class Round:
    # It counts the rounds of one process.
    number: int
    began: float
    results: dict[str, str]


class Pairs:
    """Tells the callers what to call, and checks their logs."""

    def __init__(self, site: Site, machines: SharedMachines) -> None:
        self.site = site
        self.machines = machines
        self.pairs: dict[Caller, list[Pair]] = {}
        self.read_bytes: dict[Caller, int] = {}
        self.unchecked: dict[Caller, list[Round]] = {}

    def addresses(self, caller: Caller, server: Server) -> list[str]:
        """Returns the addresses at which a caller's machine has the server's port."""
        # Podman drops a container's calls to its own published port.
        if caller.is_on_bridge and caller.name == server.name:
            return []

        found = [self.site.network[server.machine].address]
        if caller.machine == server.machine == "apps-1":
            found.append(BRIDGE_ADDRESS)
        if caller.machine == server.machine and not caller.is_on_bridge:
            found += ["127.0.0.1", "localhost"] + ["::1"] * server.has_ipv6
        return found

    def without_mesh(self, caller: Caller) -> Iterator[Pair]:
        for server in (*SERVERS, OUTSIDER):
            for host in self.addresses(caller, server):
                if server is not MEMCACHED or host in ("127.0.0.1", "localhost"):
                    yield service_pair(caller, server, host, True)

    def in_mesh(self, caller: Caller, virtual_ips: dict[str, str]) -> Iterator[Pair]:
        yield service_pair(caller, OUTSIDER, self.machines.node.address, True)

        for server in SERVERS:
            is_client = caller.name in server.clients
            identity = f"spiffe://default/{caller.name}." if server is REPORTS else ""
            name = f"{server.name}.svc.mesh.local"
            for host in (name, virtual_ips[server.name]):
                yield service_pair(caller, server, host, is_client, identity)

            # A workload's calls to its own port do not pass the mesh.
            is_own = caller.name == server.name
            for host in self.addresses(caller, server):
                yield service_pair(
                    caller, server, host, is_own or is_client, "" if is_own else identity
                )

            if is_client and server is not REPORTS:
                for host in (name, self.addresses(caller, server)[0]):
                    yield service_pair(caller, server, host, True, is_kept=True)

    def to_sidecar(self, caller: Caller, ports: ListeningSidecar) -> Iterator[Pair]:
        """Nobody connects to a port that takes redirected calls, or reads an Envoy's secrets."""
        hosts = [self.site.network[ports.machine].address]
        if caller.machine == ports.machine:
            hosts.append(BRIDGE_ADDRESS if caller.is_on_bridge else "127.0.0.1")

        for host in hosts:
            for port in ports.redirected:
                yield Pair(caller, ports.workload, host, port, "", "connected", Outcome.FAILS)
            for port in ports.http:
                yield Pair(caller, ports.workload, host, port, GET, "{", Outcome.FAILS)

            # It answers with the names that its workload may see.
            if caller.name != ports.workload and not caller.is_root:
                yield Pair(caller, ports.workload, host, ports.dns, "", "connected", Outcome.FAILS)

    def assign(self, pairs: list[Pair]) -> None:
        """The callers make these calls from their next round on."""
        self.pairs = {caller: [] for caller in (*CALLERS, STRANGER)}
        for pair in pairs:
            self.pairs[pair.caller].append(pair)

        for caller, own in self.pairs.items():
            calls = {
                it.name: {
                    "host": it.host,
                    "port": it.port,
                    "request": it.request,
                    "is_kept": it.is_kept,
                }
                for it in own
            }
            file = self.machines.calls / f"{caller.name}.json"
            file.with_suffix(".new").write_text(json.dumps(calls))
            file.with_suffix(".new").replace(file)

    def read_logs(self) -> None:
        for caller in self.pairs:
            process = self.machines.machine_of(caller).first_process()
            log = Path(f"/proc/{process}/root{LOGS}/{caller.name}")
            if not log.exists():
                continue

            with log.open("rb") as file:
                file.seek(self.read_bytes.setdefault(caller, 0))
                lines = [line for line in file if line.endswith(b"\n")]
            self.read_bytes[caller] += sum(map(len, lines))
            rounds = [Round(**json.loads(line)) for line in lines]
            self.unchecked.setdefault(caller, []).extend(rounds)

    def results(self, caller: Caller, one: Round) -> Iterator[tuple[Pair, str]]:
        return ((it, one.results[it.name]) for it in self.pairs[caller] if it.name in one.results)

    def wait_for_rounds(self, callers: Collection[Caller] = CALLERS) -> None:
        """Waits until each caller has made a round that began after now."""
        since = time.time()

        def have_called() -> bool:
            self.read_logs()
            for caller in callers:
                rounds = self.unchecked.get(caller)
                if not rounds or rounds[-1].began < since:
                    raise Failure(f"{caller.name} has made no round")
                assert rounds[-1].results.keys() == {pair.name for pair in self.pairs[caller]}
            return True

        wait_until(have_called, "the callers make their calls", interval=0.2)

    def wait_until_settled(self) -> None:
        """Waits until the last round of each caller has lost no call."""

        def is_settled() -> bool:
            self.read_logs()
            lost = [
                f"{caller.name} to {pair.name}: {result}"
                for caller in CALLERS
                for pair, result in self.results(caller, self.unchecked[caller][-1])
                if pair.is_lost(result)
            ]
            if lost:
                raise Failure("\n".join(lost))
            return True

        self.wait_for_rounds()
        wait_until(is_settled, "all permitted calls succeed", timeout=120, interval=0.2)

    def check(self, callers: Collection[str] = (), servers: Collection[str] = ()) -> None:
        """Fails if a forbidden call has succeeded since the last check, or a permitted one has not.

        The named callers and servers were disturbed, so their calls may have failed for a while.
        """
        if callers or servers:
            self.machines.wait_until_all_are_in_service()
        self.wait_until_settled()

        wrong = []
        for caller, rounds in self.unchecked.items():
            for one in rounds:
                for pair, result in self.results(caller, one):
                    is_disturbed = caller.name in callers or pair.owner in servers
                    self.site.counts.requests += 1
                    self.site.counts.failed += pair.is_lost(result)
                    if pair.is_breach(result) or (pair.is_lost(result) and not is_disturbed):
                        when = time.strftime("%T", time.localtime(one.began))
                        call = f"{caller.name} in round {one.number} to {pair.name}"
                        wrong.append(f"{when} {call} {pair.outcome.value}: {result}")
            rounds.clear()
        assert not wrong, f"{len(wrong)} calls were wrong:\n" + "\n".join(wrong[:40])


def service_pair(
    caller: Caller,
    server: Server,
    host: str,
    is_allowed: bool,
    identity: str = "",
    is_kept: bool = False,
) -> Pair:
    outcome = Outcome.SUCCEEDS if is_allowed else Outcome.FAILS
    call = (host, server.port, server.request)
    return Pair(caller, server.name, *call, server.answer, outcome, identity, is_kept)
