"""A process with a user and a cgroup, for which the test makes calls.

The kernel takes a socket's user and cgroup from the process that creates it. So that process hands
its sockets to the test.
"""

import itertools
import socket
import sys
import threading
from pathlib import Path

from . import apps, dns
from .http import REQUEST_TIMEOUT
from .process import Process
from .waiting import Failure

MAKE_SOCKETS = """
import os, socket, sys
user, cgroup, name = int(sys.argv[1]), sys.argv[2], sys.argv[3]
if cgroup:
    with open(f"{cgroup}/cgroup.procs", "w") as file:
        file.write(str(os.getpid()))
test = socket.socket(socket.AF_UNIX)
test.connect(name)
# It may be unable to read Python's library once it has another user.
import array
os.setgroups([])
os.setgid(user)
os.setuid(user)
while request := test.recv(2):
    with socket.socket(*request) as made:
        socket.send_fds(test, [b"."], [made.fileno()])
    test.send(b".")
"""
_numbers = itertools.count()


class Member(Process):
    """It runs in the network namespace of the thread that creates it."""

    def __init__(self, folder: Path, name: str, user: int = 0, cgroup: Path | None = None) -> None:
        super().__init__(folder, f"{name}-member-{next(_numbers)}")
        self.uid = user
        self.cgroup = cgroup
        self.lock = threading.Lock()

        path = self.home / "socket"
        self.command = [sys.executable, "-ISc", MAKE_SOCKETS, user, cgroup or "", path]
        with socket.create_server(str(path), family=socket.AF_UNIX) as listener:
            listener.settimeout(REQUEST_TIMEOUT)
            self.launch()
            self.channel = listener.accept()[0]

    def connect(self, address: str, port: int) -> socket.socket:
        stream = self.socket(family_of(address))
        try:
            stream.connect((address, port))
        except OSError:
            stream.close()
            raise
        return stream

    def resolve(self, name: str, family: int = socket.AF_INET) -> str:
        with self.socket(kind=socket.SOCK_DGRAM) as stream:
            return dns.resolve(stream, name, family)

    def serve(
        self,
        service: str,
        handler: apps.Handler = apps.describe_request,
        port: int = 0,
        address: str = "",
    ) -> int:
        """Listens on an address, or on all of both families, and returns the port."""
        listener = self.socket(family_of(address or "::"))
        listener.settimeout(None)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((address, port))
        listener.listen()
        return apps.serve_on(listener, service, handler)

    # It is the last method, because its name hides the module from the annotations after it.
    def socket(self, family: int = socket.AF_INET, kind: int = socket.SOCK_STREAM) -> socket.socket:
        with self.lock:
            self.channel.sendall(bytes([family, kind]))
            descriptors = socket.recv_fds(self.channel, 1, 1)[1]
            # The second byte says that its own descriptor is closed, which would keep a port bound.
            self.channel.recv(1)
        if not descriptors:
            raise Failure(f"{self.name} has exited:\n{self.last_lines()}")

        made = socket.socket(fileno=descriptors[0])
        made.set_inheritable(False)
        made.settimeout(REQUEST_TIMEOUT)
        return made


def family_of(address: str) -> int:
    return socket.AF_INET6 if ":" in address else socket.AF_INET
