"""A machine on the hub: a network namespace with a transparent proxy.

The test plays the machine's application, by creating sockets in that namespace.
"""

import contextlib
import ctypes
import itertools
import json
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path

from .http import REQUEST_TIMEOUT
from .hub import HUB, HUB_IPV6, PROXY_USER, HubSidecar
from .node import Node
from .process import Process
from .programs import ip, run
from .resources import dataplane, inbound
from .sandbox import LIBC
from .waiting import Failure, wait_until

A_RECORD = 1
AAAA_RECORD = 28
GUARD_RUNTIME = Path("/run/ikada-firewall")
GUARD_STATE = Path("/var/lib/ikada-firewall")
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
            enter_namespace(own.fileno())
            try:
                yield
            finally:
                enter_namespace(before.fileno())

    def launch(self) -> None:
        with self.network():
            super().launch()

    def connect(self, address: str, port: int) -> socket.socket:
        with self.network():
            return super().connect(address, port)

    def resolve(self, name: str, family: int = socket.AF_INET) -> str:
        """Sends one DNS query, and returns the first address of the answer."""
        kind = A_RECORD if family == socket.AF_INET else AAAA_RECORD
        labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
        query = bytes.fromhex("0001 0100 0001 0000 0000 0000") + labels + bytes([0, 0, kind, 0, 1])
        with self.network(), socket.socket(type=socket.SOCK_DGRAM) as stream:
            stream.settimeout(REQUEST_TIMEOUT)
            stream.sendto(query, (HUB, 53))
            answer = stream.recv(512)
        if answer[6:8] == b"\0\0":
            raise Failure(f"{self.name} gets no address for {name}: response code {answer[3] & 15}")
        # ikada-dp points to the question's name, and kuma-dp repeats it.
        is_pointer = answer[len(query)] >= 0xC0
        name_bytes = 2 if is_pointer else len(labels) + 1
        # The record's type, class, TTL and length follow its name.
        start = len(query) + name_bytes + 10
        return socket.inet_ntop(family, answer[start : start + answer[start - 1]])


class GuardedMachine(Machine):
    """A machine with the scope `mesh`, whose guard runs from the beginning.

    Nothing is redirected until its proxy has started. `dataplane` may be changed before that.
    """

    def __init__(self, node: Node, name: str, *flags: object) -> None:
        self.guard = Process(node.folder, f"{name}-guard")
        self.redirect_file = self.guard.home / "redirect.yaml"
        # These two are /run/ikada-firewall and /var/lib/ikada-firewall for its programs.
        self.guard_runtime = self.guard.home / "run"
        self.guard_state = self.guard.home / "state"
        self.guard_runtime.mkdir()
        self.guard_state.mkdir()
        super().__init__(node, name, f"--transparent-proxy-config={self.redirect_file}", *flags)

    def install_rules(self) -> None:
        dns = {"captureAll": True}
        config = {"scope": "mesh", "kumaDPUser": PROXY_USER, "redirect": {"dns": dns}}
        self.redirect_file.write_text(json.dumps(config))

        self.guard.command = [
            *mounting(self.guard_runtime, GUARD_RUNTIME),
            *mounting(self.guard_state, GUARD_STATE),
            *(self.program, "firewall", f"--config-file={self.redirect_file}"),
        ]
        self.start_guard()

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

    def reboot(self) -> None:
        """Ends all programs and rules, and starts only the guard again."""
        self.stop()
        self.guard.kill()
        shutil.rmtree(self.guard_runtime)
        self.guard_runtime.mkdir()
        with self.network():
            wait_until(
                lambda: "ikada" not in run("nft", "flush ruleset; list tables"),
                "the guard's tables are gone",
            )
        self.start_guard()

    def launch(self) -> None:
        """Runs the proxy with the one capability that its unit has."""
        command = self.command
        identity = (f"--reuid={PROXY_USER}", f"--regid={PROXY_USER}", "--clear-groups")
        capabilities = ("--inh-caps=+net_raw", "--ambient-caps=+net_raw")
        mount = mounting(self.guard_runtime, GUARD_RUNTIME)

        self.command = [*mount, "setpriv", *identity, *capabilities, *command]
        self.user = None
        try:
            super().launch()
        finally:
            self.command = command
            self.user = PROXY_USER


def mounting(directory: Path, target: Path) -> list[object]:
    """Returns the words before a command that alone sees a directory at `target`.

    The parent of the target is replaced too, so that nothing is created outside the sandbox.
    """
    script = f'mount -t tmpfs tmpfs {target.parent}; mkdir {target}; mount --bind "$0" {target}'
    return ["unshare", "--mount", "sh", "-ec", f'{script}; exec "$@"', directory]


def enter_namespace(descriptor: int) -> None:
    if LIBC.setns(descriptor, 0):
        raise OSError(ctypes.get_errno(), "setns")
