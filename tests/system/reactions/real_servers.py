"""nginx, Redis and MariaDB on two machines each, with their dependencies and their clients."""

import contextlib
import itertools
import os
import signal
import socket
import struct
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from typing import BinaryIO

from tests.system.harness import HUB, Failure, Process, apps, paused, request, run, wait_until
from tests.system.harness.hub import PROXY_USER

from .mesh import PORT, SETUP_SECONDS, Instance, Mesh

DEADLINE_SECONDS = 2
DEPENDENCY_PORT = 6379

NGINX_CONFIG = """
daemon off;
user root;
pid nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path temp;
    proxy_temp_path temp;
    fastcgi_temp_path temp;
    uwsgi_temp_path temp;
    scgi_temp_path temp;
    server {{
        listen {port};
        location / {{
            proxy_pass http://{upstream};
            add_header x-instance {name};
        }}
    }}
}}
"""
# CLIENT_LONG_PASSWORD, CLIENT_PROTOCOL_41 and CLIENT_SECURE_CONNECTION, and no password.
MARIADB_LOGIN = struct.pack("<IIB23x", 0x8201, 1 << 24, 33) + b"shop\0\0"


class Deployment(ABC):
    """A service of two instances. The hub reaches them, and they their dependency, unproxied."""

    name: str
    protocol = "tcp"
    dependency_port = DEPENDENCY_PORT

    def __init__(self, mesh: Mesh) -> None:
        self.folder = mesh.node.folder
        self.instances = mesh.add(self.name, 2, self.protocol)
        self.servers: dict[Instance, Process] = {}
        self._turns = itertools.count()

        for instance in self.instances:
            rules = [f"--user={PROXY_USER}", "--redirect-all-dns-traffic"]
            rules += [f"--exclude-inbound-ips={HUB}"]
            rules += [f"--exclude-outbound-ports={self.dependency_port}"]
            with instance.network():
                run(instance.program, "install", "transparent-proxy", *rules)

            self.servers[instance] = Process(self.folder, f"{instance.name}-server")
            self.configure(self.servers[instance], instance.name)
            self.start_server(instance)
        self.service = mesh.start(self.name, self.instances)

    @abstractmethod
    def configure(self, server: Process, name: str) -> None:
        """Sets the command of a server, which must tell its clients this name."""

    @abstractmethod
    def ask(self, stream: socket.socket) -> str:
        """Makes one call, and returns the name of the instance."""

    @abstractmethod
    def without_dependency(self) -> contextlib.AbstractContextManager[None]:
        """Makes both instances fail their calls."""

    def start_server(self, instance: Instance) -> None:
        with instance.network():
            self.servers[instance].launch()
        wait_until(
            lambda: self.call_instance(instance), f"{instance.name} works", timeout=SETUP_SECONDS
        )

    def restart_in_turn(self, pause: float) -> None:
        """The second instance stops as soon as the first one works, whatever the mesh knows."""
        for instance, server in self.servers.items():
            server.stop()
            time.sleep(pause)
            self.start_server(instance)

    def reboot_one(self, silent_seconds: float, start_seconds: float) -> None:
        instance = self.instances[0]
        with instance.unplugged():
            for process in (self.servers[instance], instance):
                os.killpg(process.pid, signal.SIGKILL)
                process.kill()
            time.sleep(silent_seconds)

        instance.start()
        time.sleep(start_seconds)
        self.start_server(instance)

    def call_instance(self, instance: Instance) -> str:
        with socket.create_connection((instance.address, PORT), DEADLINE_SECONDS) as stream:
            return self.ask(stream)

    def call_directly(self) -> str:
        """Takes the instances in turn, and retries only a refused connection."""
        turn = next(self._turns) % 2
        try:
            return self.call_instance(self.instances[turn])
        except ConnectionRefusedError:
            return self.call_instance(self.instances[1 - turn])

    def call_through_mesh(self) -> str:
        with self.service.connect(DEADLINE_SECONDS) as stream:
            return self.ask(stream)


class Nginx(Deployment):
    """A reverse proxy. During the outage, its upstream closes each connection."""

    name = "nginx"
    protocol = "http"

    def __init__(self, mesh: Mesh) -> None:
        self.has_upstream = True
        self.dependency_port = apps.serve("upstream", self._serve_upstream)
        super().__init__(mesh)

    def _serve_upstream(self, service: str, stream: socket.socket) -> None:
        if self.has_upstream:
            apps.answer_briefly(service, stream)

    def configure(self, server: Process, name: str) -> None:
        config = NGINX_CONFIG.format(port=PORT, upstream=f"{HUB}:{self.dependency_port}", name=name)
        (server.home / "nginx.conf").write_text(config)
        server.command = ["nginx", "-p", server.home, "-c", "nginx.conf", "-e", "stderr"]

    def ask(self, stream: socket.socket) -> str:
        response = request("http://nginx.test/", stream=stream)
        if not response.ok:
            raise Failure(f"status {response.status}")
        return response.headers["x-instance"]

    @contextlib.contextmanager
    def without_dependency(self) -> Iterator[None]:
        self.has_upstream = False
        try:
            yield
        finally:
            self.has_upstream = True


class Redis(Deployment):
    """Replicas that reject reads while they have no primary."""

    name = "redis"
    options = ("--protected-mode", "no", "--save", "", "--repl-diskless-sync-delay", "0")

    def __init__(self, mesh: Mesh) -> None:
        command = ["redis-server", "--port", DEPENDENCY_PORT, *self.options]
        self.primary = Process(mesh.node.folder, "redis-primary", *command)
        self.primary.launch()
        super().__init__(mesh)

    def configure(self, server: Process, name: str) -> None:
        server.command = ["redis-server", "--port", PORT, *self.options, "--dbfilename", name]
        server.command += ["--replicaof", HUB, DEPENDENCY_PORT, "--replica-serve-stale-data", "no"]

    def ask(self, stream: socket.socket) -> str:
        stream.sendall(b"GET stock\r\nCONFIG GET dbfilename\r\n")
        with stream.makefile("rb") as reader:
            value = reader.readline()
            if value != b"$-1\r\n":
                raise Failure(value.decode()[:11] or "closed")
            return [reader.readline() for _ in range(5)][-1].decode().strip()

    @contextlib.contextmanager
    def without_dependency(self) -> Iterator[None]:
        self.primary.kill()
        try:
            yield
        finally:
            self.primary.launch()


class MariaDb(Deployment):
    """Two servers. SIGSTOP stands for a stall of the storage that they share."""

    name = "mariadb"

    def configure(self, server: Process, name: str) -> None:
        options = ["--no-defaults", f"--datadir={server.home}/data", "--user=root"]
        options += ["--innodb-log-file-size=8M", "--innodb-buffer-pool-size=16M"]
        run("mariadb-install-db", *options, "--skip-name-resolve", "--skip-test-db")
        server.command = ["mariadbd", *options, f"--socket={server.home}/socket", f"--port={PORT}"]
        server.command += ["--skip-grant-tables", "--skip-name-resolve", f"--report-host={name}"]

    def ask(self, stream: socket.socket) -> str:
        with stream.makefile("rb") as reader:
            _read_packet(reader)
            _send_packet(stream, 1, MARIADB_LOGIN)
            _read_packet(reader)

            _send_packet(stream, 0, b"\x03SELECT @@report_host")
            _count, _column, _end, row, _last = (_read_packet(reader) for _ in range(5))
            _send_packet(stream, 0, b"\x01")
        return row[1:].decode()

    @contextlib.contextmanager
    def without_dependency(self) -> Iterator[None]:
        first, second = self.servers.values()
        with paused(first.pid), paused(second.pid):
            yield


def _send_packet(stream: socket.socket, sequence: int, payload: bytes) -> None:
    stream.sendall(len(payload).to_bytes(3, "little") + bytes([sequence]) + payload)


def _read_packet(reader: BinaryIO) -> bytes:
    payload = reader.read(int.from_bytes(reader.read(4)[:3], "little"))
    if not payload:
        raise Failure("closed")
    if payload[0] == 0xFF:
        raise Failure(f"error {int.from_bytes(payload[1:3], 'little')}")
    return payload
