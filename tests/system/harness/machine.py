"""A machine on the hub: a network namespace with a transparent proxy.

The test plays the machine's application, by creating sockets in that namespace.
"""

import contextlib
import itertools
import json
import os
import shutil
import socket
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

from . import dns
from .cgroups import Cgroups
from .hub import HUB, HUB_IPV6, PROXY_USER, HubSidecar
from .members import Member
from .node import Node
from .process import Process
from .programs import ip, run
from .resources import Json, dataplane, inbound
from .waiting import wait_until

GUARD_RUNTIME = Path("/run/ikada-firewall")
GUARD_STATE = Path("/var/lib/ikada-firewall")
# The one inbound of a service that only calls has this port.
PLACEHOLDER_PORT = 49151
_host_numbers = itertools.count(2)


class Machine(HubSidecar):
    """An instance of the service `client`, whose traffic and DNS queries go through its proxy."""

    def __init__(self, node: Node, name: str, *flags: object) -> None:
        number = next(_host_numbers)
        self.address = f"10.77.0.{number}"
        self.ipv6_address = f"fd77::{number}"
        client = dataplane(name, self.address, [inbound("client", 80)])
        super().__init__(node, client, "--transparent-proxy", *flags)
        ip(
            f"netns add {name}",
            f"link add m{number} master hub up type veth peer name eth0 netns {name}",
        )
        with self.network():
            ip(
                "link set lo up",
                f"address add {self.address}/24 dev eth0",
                f"address add {self.ipv6_address}/64 dev eth0 nodad",
                "link set eth0 up",
                f"route add default via {HUB}",
                f"route add default via {HUB_IPV6}",
            )
        self.install_rules()

    def install_rules(self) -> None:
        rules = [f"--user={PROXY_USER}", "--redirect-all-dns-traffic"]
        with self.network():
            run(self.program, "install", "transparent-proxy", *rules)

    @contextlib.contextmanager
    def network(self) -> Iterator[None]:
        """Makes this thread create its sockets and processes on the machine."""
        with open("/proc/thread-self/ns/net") as before, open(f"/run/netns/{self.name}") as own:
            os.setns(own)
            try:
                yield
            finally:
                os.setns(before)

    def launch(self) -> None:
        with self.network():
            super().launch()

    def connect(self, address: str, port: int) -> socket.socket:
        with self.network():
            return super().connect(address, port)

    def resolve(self, name: str, family: int = socket.AF_INET) -> str:
        """Sends one DNS query, and returns the first address of the answer."""
        with self.network(), socket.socket(type=socket.SOCK_DGRAM) as stream:
            return dns.resolve(stream, name, family)


@dataclass(frozen=True)
class SidecarPorts:
    inbound: int
    outbound: int
    dns: int


DEFAULT_PORTS = SidecarPorts(inbound=15006, outbound=15001, dns=15053)


class GuardedMachine(Machine):
    """A machine with the scope `mesh`, whose guard runs from the beginning.

    Nothing is redirected until its proxy has started. `dataplane` may be changed before that.
    Without `whole_machine` it has only the workloads that are added, and its own proxy is unused.
    """

    def __init__(self, node: Node, name: str, *flags: object, whole_machine: bool = True) -> None:
        self.guard = Process(node.folder, f"{name}-guard")
        self.redirect_file = self.guard.home / "redirect.yaml"
        # These two are /run/ikada-firewall and /var/lib/ikada-firewall for its programs.
        self.guard_runtime = self.guard.home / "run"
        self.guard_state = self.guard.home / "state"
        self.guard_runtime.mkdir()
        self.guard_state.mkdir()

        self.cgroups = Cgroups(name)
        self.whole_machine = whole_machine
        self.workloads: list[WorkloadSidecar] = []
        self.next_port = itertools.count(15100)
        super().__init__(node, name, *self.sidecar_flags(name), *flags)

    def sidecar_flags(self, workload: str) -> list[str]:
        return [f"--transparent-proxy-config={self.redirect_file}", f"--workload={workload}"]

    def install_rules(self) -> None:
        self.write_redirect_file()
        self.guard.command = [
            *self.cgroups.entering(),
            *mounting(self.guard_runtime, GUARD_RUNTIME),
            *mounting(self.guard_state, GUARD_STATE),
            *(self.program, "firewall", f"--config-file={self.redirect_file}"),
        ]
        self.start_guard()

    def write_redirect_file(self) -> None:
        redirect = {"dns": {"captureAll": True}}
        config: Json = {"scope": "mesh", "kumaDPUser": PROXY_USER, "redirect": redirect}

        entries = [workload.entry for workload in self.workloads]
        if not self.whole_machine:
            config["workloads"] = entries
        elif entries:
            own = {"name": self.name, "wholeMachine": True, "ports": asdict(DEFAULT_PORTS)}
            config["workloads"] = [own, *entries]
        self.redirect_file.write_text(json.dumps(config))

    def start_guard(self) -> None:
        """Returns when the guard has installed its rules."""

        def installations() -> int:
            return self.guard.log.read_text().count("installed the transparent proxy rules")

        self.guard.log.touch()
        before = installations()
        with self.network():
            self.guard.launch()
        self.guard.wait_while_running(
            lambda: installations() > before, f"{self.name} has its rules"
        )

    def reload_guard(self) -> None:
        """Returns when the kernel has what `redirect_file` says."""
        run(*mounting(self.guard_runtime, GUARD_RUNTIME), self.program, "reload-firewall")

    def refresh_guard(self) -> None:
        """Returns when the kernel has today's cgroups, as at the start of a unit."""
        run(*mounting(self.guard_runtime, GUARD_RUNTIME), self.program, "refresh-firewall")

    def member(self, user: int = 0, unit: str = "") -> Member:
        """Starts a process, which belongs to a workload only if one has its user or its unit."""
        cgroup = self.cgroups.create(f"system.slice/{unit}") if unit else None
        with self.network():
            return Member(self.folder, self.name, user, cgroup)

    def add_workload(
        self, name: str, *flags: object, user: int | None = None, unit: str = ""
    ) -> WorkloadSidecar:
        """Returns a proxy that is not started yet. Add the first before the machine's own starts,
        because that renames the workload of the whole machine.
        """
        added = WorkloadSidecar(self, name, *flags, user=user, unit=unit)
        self.workloads.append(added)
        self.write_redirect_file()
        self.reload_guard()
        return added

    def remove_workload(self, workload: WorkloadSidecar) -> None:
        workload.stop()
        self.workloads.remove(workload)
        self.write_redirect_file()
        self.reload_guard()

    def reboot(self) -> None:
        """Ends all proxies and rules, and starts only the guard again."""
        for sidecar in (self, *self.workloads):
            sidecar.stop()
        self.guard.kill()
        shutil.rmtree(self.guard_runtime)
        self.guard_runtime.mkdir()
        with self.network():
            wait_until(
                lambda: "ikada" not in run("nft", "flush ruleset; list tables"),
                "the guard's tables are gone",
            )
        self.start_guard()

    @contextlib.contextmanager
    def as_unit(self, sidecar: HubSidecar) -> Iterator[None]:
        """A proxy that is launched meanwhile gets the cgroup and the one capability of its unit."""
        command = sidecar.command
        cgroup = self.cgroups.entering(f"system.slice/ikada-dp@{sidecar.name}.service")
        identity = (f"--reuid={PROXY_USER}", f"--regid={PROXY_USER}", "--clear-groups")
        capabilities = ("--inh-caps=+net_raw", "--ambient-caps=+net_raw")
        mount = mounting(self.guard_runtime, GUARD_RUNTIME)

        sidecar.command = [*cgroup, *mount, "setpriv", *identity, *capabilities, *command]
        sidecar.user = None
        try:
            yield
        finally:
            sidecar.command = command
            sidecar.user = PROXY_USER

    def launch(self) -> None:
        with self.as_unit(self):
            super().launch()


class WorkloadSidecar(HubSidecar):
    """The proxy of a user or a unit on a `GuardedMachine`. `member` is one of its processes.

    Its service has its name, and no port until `dataplane` gets one.
    """

    def __init__(
        self, machine: GuardedMachine, name: str, *flags: object, user: int | None, unit: str
    ) -> None:
        only_calls = [inbound(name, PLACEHOLDER_PORT, "tcp")]
        admin = {"port": next(machine.next_port)}
        super().__init__(
            machine.node,
            dataplane(name, machine.address, only_calls, admin=admin) | {"labels": {"app": name}},
            *("--transparent-proxy", *machine.sidecar_flags(name), *flags),
        )
        self.machine = machine
        self.member = machine.member(user or 0, unit)
        self.ports = SidecarPorts(*itertools.islice(machine.next_port, 3))
        self.entry: Json = {
            "name": name,
            "units": [unit] if unit else [],
            "users": [] if user is None else [user],
            "ports": asdict(self.ports),
        }

    def launch(self) -> None:
        with self.machine.network(), self.machine.as_unit(self):
            super().launch()

    def connect(self, address: str, port: int) -> socket.socket:
        """Connects as root. `member` connects as the workload."""
        return self.machine.connect(address, port)


def mounting(directory: Path, target: Path) -> list[object]:
    """Returns the words before a command that alone sees a directory at `target`.

    The parent of the target is replaced too, so that nothing is created outside the sandbox.
    """
    script = f'mount -t tmpfs tmpfs {target.parent}; mkdir {target}; mount --bind "$0" {target}'
    return ["unshare", "--mount", "sh", "-ec", f'{script}; exec "$@"', directory]
