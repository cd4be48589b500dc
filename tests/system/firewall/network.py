"""Network namespaces, in which the test opens sockets and runs commands."""

import contextlib
import ctypes
import errno
import fcntl
import functools
import itertools
import os
import socket
import struct
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator

from tests.system.harness import TIMEOUT, ip, run, wait_until
from tests.system.harness.sandbox import LIBC, require_sandbox

REFUSED = "refused"
DROPPED = "dropped"
# How long a call that should be dropped waits for an answer.
DROP_SECONDS = 0.3
SIOCETHTOOL = 0x8946
ETHTOOL_SET_CHECKSUM_OFFLOADS = (0x15, 0x17)
_numbers = itertools.count()

Address = tuple[str, int]


def family_of(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def in_background(work: Callable[[], object]) -> None:
    """Runs `work` until one of its sockets fails."""

    def quietly() -> None:
        with contextlib.suppress(OSError):
            work()

    threading.Thread(target=quietly, daemon=True).start()


def accept_all(listener: socket.socket, serve: Callable[[socket.socket], object]) -> None:
    def accept() -> None:
        while True:
            stream, _ = listener.accept()
            in_background(functools.partial(serve, stream))

    in_background(accept)


def copy(source: socket.socket, target: socket.socket) -> None:
    while data := source.recv(1 << 16):
        target.sendall(data)
    target.shutdown(socket.SHUT_WR)


class Call:
    """An open connection to a server of `SocketMaker.serve`."""

    def __init__(self, stream: socket.socket) -> None:
        self.stream = stream
        stream.settimeout(TIMEOUT)
        greeting = stream.recv(100).split()
        if not greeting:
            raise ConnectionResetError
        # The client's address and port, as the server sees them.
        self.seen_address = greeting[0].decode()
        self.seen_port = int(greeting[1])

    def works(self) -> bool:
        """Whether the server returns a message of many packets."""
        message = bytes(range(256)) * 100
        self.stream.sendall(message)
        answer = b""
        while len(answer) < len(message) and (part := self.stream.recv(len(message))):
            answer += part
        return answer == message


class SocketMaker(ABC):
    """Serves and calls with sockets of one kind."""

    @abstractmethod
    def new_socket(self, like: str, kind: int = socket.SOCK_STREAM, user: int = 0) -> socket.socket:
        """Creates a socket of a user, with the family of the address `like`."""

    def listen(self, address: Address, user: int = 0) -> socket.socket:
        listener = self.new_socket(address[0], user=user)
        if listener.family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        listener.bind(address)
        listener.listen()
        return listener

    def serve(self, port: int, *addresses: str) -> None:
        """Starts a server that tells each client its address, and then echoes."""

        def greet(stream: socket.socket) -> None:
            with stream:
                stream.sendall("{} {}".format(*stream.getpeername()).encode())
                copy(stream, stream)

        for address in addresses or ("0.0.0.0", "::"):
            accept_all(self.listen((address, port)), greet)

    def call(
        self, server: Address, source: Address | None = None, user: int = 0, wait: float = TIMEOUT
    ) -> Call:
        stream = self.new_socket(server[0], user=user)
        stream.settimeout(wait)
        if source:
            stream.bind(source)
        stream.connect(server)
        return Call(stream)

    def outcome(
        self, server: Address, source: str = "", user: int = 0, may_hang: bool = False
    ) -> str:
        """Returns the address that the server sees, or `REFUSED`, or `DROPPED`."""
        wait = DROP_SECONDS if may_hang else TIMEOUT
        try:
            call = self.call(server, (source, 0) if source else None, user, wait)
        except TimeoutError:
            return DROPPED
        except OSError as error:
            if error.errno in (errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.EACCES):
                return REFUSED
            raise
        with call.stream:
            assert call.works()
            return call.seen_address

    def answer_dns(self, address: Address, answer: bytes, user: int = 0) -> None:
        server = self.new_socket(address[0], socket.SOCK_DGRAM, user)
        server.bind(address)

        def serve() -> None:
            while True:
                server.sendto(answer, server.recvfrom(512)[1])

        in_background(serve)

    def ask_dns(self, server: str, port: int = 53) -> bytes:
        with self.new_socket(server, socket.SOCK_DGRAM) as client:
            client.settimeout(TIMEOUT)
            client.connect((server, port))
            client.send(b"?")
            return client.recv(512)


class Namespace(SocketMaker):
    def __init__(self) -> None:
        require_sandbox()
        self.name = f"n{next(_numbers)}"
        ip(f"netns add {self.name}")
        self.ip("link set lo up")
        self.run("sysctl -q net.ipv6.conf.default.accept_dad=0 net.ipv4.conf.all.rp_filter=1")

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        with open("/proc/thread-self/ns/net") as before, open(f"/run/netns/{self.name}") as own:
            os.setns(own)
            try:
                yield
            finally:
                os.setns(before)

    def run(self, *commands: str, stdin: str = "") -> str:
        with self.entered():
            return run("sh", "-ec", "\n".join(commands), stdin=stdin)

    def ip(self, *commands: str) -> None:
        self.run("ip -batch -", stdin="\n".join(commands))

    def nft(self, script: str) -> None:
        self.run("nft -f -", stdin=script)

    def plug(self, interface: str, other: Namespace) -> None:
        """Connects an interface to `eth0` of another namespace."""
        self.ip(f"link add {interface} up type veth peer name eth0 netns {other.name}")
        other.ip("link set eth0 up")
        self.compute_checksums(interface)
        other.compute_checksums("eth0")

    def wait_for_ipv6(self, interface: str = "eth0") -> None:
        """A new address is usable only after a thread of the kernel has run, also without DAD."""

        def is_usable() -> bool:
            addresses = self.run(f"ip -6 address show dev {interface}")
            return "scope link" in addresses and "tentative" not in addresses

        wait_until(is_usable, f"{interface} of {self.name} has its IPv6 addresses")

    def compute_checksums(self, interface: str) -> None:
        """With offloading, a packet with a wrong checksum would pass a veth pair."""
        for command in ETHTOOL_SET_CHECKSUM_OFFLOADS:
            setting = ctypes.create_string_buffer(struct.pack("II", command, 0))
            request = struct.pack("16sP16x", interface.encode(), ctypes.addressof(setting))
            with self.new_socket("0.0.0.0") as control:
                fcntl.ioctl(control, SIOCETHTOOL, request)

    def new_socket(self, like: str, kind: int = socket.SOCK_STREAM, user: int = 0) -> socket.socket:
        with self.entered():
            LIBC.setfsuid(user)
            try:
                return socket.socket(family_of(like), kind)
            finally:
                LIBC.setfsuid(0)
