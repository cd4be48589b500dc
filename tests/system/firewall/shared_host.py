"""A machine with several workloads: the real guard, real cgroups, and stand-ins for sidecars."""

import functools
import json
import socket
from collections.abc import Iterable
from pathlib import Path

from tests.system.harness import PROGRAMS, TIMEOUT, Cgroups, Member
from tests.system.harness.hub import PROXY_USER

from .host import PORT, V4, V6, Host, original_destination
from .network import Address, Namespace, SocketMaker, accept_all, copy, family_of, in_background

CONTAINERS = Path("/run/ikada-containers")
FIRST_SIDECAR_PORT = 15100


class LocalProcess(SocketMaker):
    """Its sockets have its user and its cgroup."""

    def __init__(self, host: SharedHost, cgroup: str, user: int) -> None:
        with host.entered():
            self.member = Member(host.guard.folder, host.name, user, host.cgroups.create(cgroup))

    def new_socket(self, like: str, kind: int = socket.SOCK_STREAM, user: int = 0) -> socket.socket:
        assert not user, "the process has a user already"
        made = self.member.socket(family_of(like), kind)
        made.settimeout(None)
        return made


class Workload:
    """Its sidecar forwards each connection from its client's address, and notes that in `hops`."""

    def __init__(self, host: SharedHost, name: str, selector: dict[str, object]) -> None:
        self.host = host
        self.name = name
        self.inbound = FIRST_SIDECAR_PORT + 3 * len(host.workloads)
        self.outbound = self.inbound + 1
        self.dns = self.inbound + 2
        ports = {"inbound": self.inbound, "outbound": self.outbound, "dns": self.dns}
        self.entry = {"name": name, "ports": ports} | selector
        self.sidecar = host.process(f"ikada-dp@{name}.service", PROXY_USER)

    def start_sidecar(self) -> None:
        for it, anywhere in ((V4, "0.0.0.0"), (V6, "::")):
            for port, side in ((self.inbound, "in"), (self.outbound, "out")):
                listener = self.sidecar.listen((anywhere, port))
                listener.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
                accept_all(listener, functools.partial(self.relay, side))
            self.sidecar.answer_dns((it.loopback, self.dns), self.name.encode())

    def relay(self, side: str, client: socket.socket) -> None:
        called = original_destination(client)
        self.host.hops.append(f"{self.name} {side}")
        server = self.host.upstreams.get(called, called)

        with client, self.sidecar.new_socket(server[0]) as upstream:
            if server == called:
                upstream.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
                upstream.bind((client.getpeername()[0], 0))
            upstream.connect(server)
            in_background(lambda: copy(client, upstream))
            copy(upstream, client)

    def intercept(
        self,
        *destinations: Address,
        ports: Iterable[int] = (),
        takes_outside: bool = False,
        strict_ports: Iterable[int] = (),
    ) -> None:
        self.host.intercept(destinations, (), takes_outside, ports, self.name, strict_ports)


class SharedHost(Host):
    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.cgroups = Cgroups(self.name)
        self.guard.command[:0] = self.cgroups.entering("system.slice/ikada-dp-firewall.service")
        self.workloads: list[Workload] = []
        # Such as "shop out", for each connection that a sidecar has accepted.
        self.hops: list[str] = []

    def process(self, unit: str = "ssh.service", user: int = 1000) -> LocalProcess:
        """Starts a process in a unit. `unit` may also have a path before and after it."""
        return LocalProcess(self, f"system.slice/{unit}", user)

    def add_workload(self, name: str, has_sidecar: bool = True, **selector: object) -> Workload:
        """Starts or reloads the guard. The workload has no list yet."""
        workload = Workload(self, name, selector)
        self.workloads.append(workload)
        self.more_config["workloads"] = [it.entry for it in self.workloads]

        if self.guard.is_running():
            self.configure()
            self.run(f"{PROGRAMS}/ikada-dp reload-firewall")
        else:
            self.start_guard()
        if has_sidecar:
            workload.start_sidecar()
        return workload

    def refresh(self) -> None:
        self.run(f"{PROGRAMS}/ikada-dp refresh-firewall --timeout-millis={TIMEOUT * 1000:.0f}")

    def announce_container(self, name: str, network: Namespace, address: str = "") -> None:
        """Tells the guard of a container on a bridge, as the follower of an engine does.

        With an address, it publishes its port 80 as `PORT`.
        """
        path = f"machine.slice/libpod-{network.name}.scope"
        cgroup = self.cgroups.create(path)
        with network.entered():
            first = Member(self.guard.folder, name, 0, cgroup)
        # It answers once it is in its cgroup.
        first.socket().close()

        record = {
            "cgroup": path,
            "cgroupId": cgroup.stat().st_ino,
            "pid": first.pid,
            "network": "own",
            "addresses": [address] if address else [],
            "publishedPorts": [{"onMachine": PORT, "inContainer": 80}] if address else [],
        }
        CONTAINERS.mkdir(exist_ok=True)
        (CONTAINERS / f"podman-{name}").write_text(json.dumps(record))
        self.refresh()

    def path(self, caller: SocketMaker, server: Address, source: str = "") -> list[str]:
        """Makes a call. Returns the sidecars that it has passed, and then its outcome."""
        self.hops.clear()
        outcome = caller.outcome(server, source)
        return [*self.hops, outcome]
