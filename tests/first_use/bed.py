"""A control plane, servers and machines with transparent proxies, all real.

The bed has its own network, mounts and process ids, so no packet leaves it and its processes end
with it. This process is the hub, where the control plane and the servers run. It also plays the
application of each machine, by creating sockets in that machine's network namespace."""

import contextlib
import ctypes
import http.client
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).absolute().parents[2]
PROGRAMS = Path(os.environ.get("IKADA_BIN_DIR") or ROOT / "target/debug").absolute()
ENVOY = Path(os.environ.get("IKADA_ENVOY") or ROOT / ".venv/envoy").absolute()
HUB = "10.77.0.1"
HUB_IPV6 = "fd77::1"
PROXY_USER = 5678
ALL = "all"
ON_FIRST_USE = "on-first-use"
DEADLINE = 60
# It is set in the process that runs inside the bed, and names the bed's folder.
INSIDE = "IKADA_TEST_BED"
LIBC = ctypes.CDLL(None, use_errno=True)
Json = dict[str, Any]


class Failure(Exception):
    pass


def until(
    what: str, problems: Callable[[], object], deadline: float = DEADLINE, pause: float = 0.1
) -> None:
    """Polls until `problems` returns nothing, and does not fail."""
    end = time.monotonic() + deadline
    while True:
        try:
            found = problems()
        except (OSError, http.client.HTTPException, Failure) as error:
            found = repr(error)
        if not found:
            return
        if time.monotonic() > end:
            raise Failure(f"waited {deadline} s until {what}: {found}")
        time.sleep(pause)


def run(*command: object) -> str:
    words = list(map(str, command))
    done = subprocess.run(
        words, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise Failure(f"{' '.join(words)}: exit code {done.returncode}: {done.stdout}{done.stderr}")
    return done.stdout


def fetch(stream: socket.socket, path: str, body: object = None) -> str:
    """Sends one request, and closes the connection. With a body it is a POST."""
    with contextlib.closing(http.client.HTTPConnection("localhost")) as connection:
        connection.sock = stream
        method, data = ("GET", None) if body is None else ("POST", json.dumps(body))
        connection.request(method, path, data, {"Content-Type": "application/json"})
        response = connection.getresponse()
        text = response.read().decode()
    if response.status >= 300:
        raise Failure(f"{method} {path}: {response.status} {text[:2000]}")
    return text


def enter() -> Path:
    """Runs this program again in a new bed, and exits with its code. In that run it returns the
    bed's folder.
    """
    if INSIDE not in os.environ:
        if os.geteuid():
            sys.exit("Transparent proxying needs root.")
        folder = tempfile.mkdtemp(prefix="ikada-bed-")
        # The shell is the first process, and reaps orphans.
        unshare = [
            "unshare",
            "--net",
            "--mount",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
            "sh",
            "-c",
            '"$@"; exit',
            "sh",
        ]
        if code := subprocess.run(
            [*unshare, sys.executable, *sys.argv], env=os.environ | {INSIDE: folder}, check=False
        ).returncode:
            print(f"The logs are in {folder}.")
        else:
            shutil.rmtree(folder)
        sys.exit(code)
    bed = Path(os.environ[INSIDE])
    bed.chmod(0o755)
    # Envoy names its shared memory by a number, and `ip netns` keeps its files in /run.
    for shared in ("/dev/shm", "/run"):
        run("mount", "-t", "tmpfs", "tmpfs", shared)
    # The proxies' user may be unable to read the directories where the programs were built.
    for name, program in (("ikada-dp", PROGRAMS / "ikada-dp"), ("envoy", ENVOY)):
        (bed / name).touch()
        run("mount", "--bind", program, bed / name)
    ip("link set lo up", "link add hub address 02:00:00:00:00:01 up type bridge")
    ip(f"address add {HUB}/24 dev hub", f"address add {HUB_IPV6}/64 dev hub nodad")
    return bed


def ip(*commands: str) -> None:
    for command in commands:
        run("ip", *command.split())


@contextlib.contextmanager
def paused(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def resource(kind: str, name: str, spec: Json) -> Json:
    return {"type": kind, "mesh": "default", "name": name, "spec": spec}


def dataplane(name: str, address: str, inbounds: list[Json]) -> Json:
    return {
        "type": "Dataplane",
        "mesh": "default",
        "name": name,
        "networking": {"address": address, "inbound": inbounds},
    }


def inbound(service: str, port: int, protocol: str = "http") -> Json:
    return {"port": port, "tags": {"kuma.io/service": service, "kuma.io/protocol": protocol}}


class Process:
    """A program that can be started again. It has its own working directory, and its log is beside
    that.
    """

    def __init__(self, bed: Path, name: str, user: int = 0) -> None:
        self.bed = bed
        self.name = name
        self.user = user
        self.home = bed / name
        self.log = bed / f"{name}.log"
        self.child: subprocess.Popen[bytes] | None = None
        self.forget()

    def forget(self) -> None:
        """Deletes all that the program has saved."""
        shutil.rmtree(self.home, ignore_errors=True)
        self.home.mkdir()
        os.chown(self.home, self.user, self.user)

    def launch(self, *command: object, **variables: str) -> None:
        words = list(map(str, command))
        env = {"PATH": f"{self.bed}:{os.environ['PATH']}", "TMPDIR": str(self.home)} | variables
        with self.log.open("ab") as log:
            self.child = subprocess.Popen(
                words,
                cwd=self.home,
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                user=self.user,
                group=self.user,
                extra_groups=[],
            )

    @property
    def pid(self) -> int:
        assert self.child, f"{self.name} was not started"
        return self.child.pid

    def wait_until_ready(
        self, connect: Callable[[], socket.socket], deadline: float = DEADLINE
    ) -> None:
        def problem() -> None:
            assert self.child and self.child.poll() is None, (
                f"{self.name} has exited:\n{self.last_lines()}"
            )
            fetch(connect(), "/ready")

        until(f"{self.name} is ready", problem, deadline)

    def stop(self, number: int = signal.SIGTERM) -> None:
        if self.child:
            self.child.send_signal(number)
            self.child.wait(DEADLINE)
        self.child = None

    def last_lines(self) -> str:
        lines = [
            line for line in self.log.read_text().splitlines() if "Deprecated field" not in line
        ]
        return "".join(f"  {line[:400]}\n" for line in lines[-15:])


class ControlPlane(Process):
    def __init__(self, bed: Path) -> None:
        super().__init__(bed, "cp")

    def start(self) -> None:
        settings = {
            "IKADA_DATA_DIR": "data",
            "IKADA_RAFT_NEW_CLUSTER": "true",
            "KUMA_DEFAULTS_SKIP_MESH_CREATION": "true",
        }
        self.launch(
            PROGRAMS / "ikada-cp",
            "run",
            KUMA_XDS_SERVER_DATAPLANE_STATUS_FLUSH_INTERVAL="1s",
            **settings,
        )
        self.wait_until_ready(lambda: socket.create_connection(("127.0.0.1", 5680), DEADLINE))

    def request(self, path: str, body: object = None) -> str:
        return fetch(socket.create_connection(("127.0.0.1", 5681), DEADLINE), path, body)

    def get(self, path: str) -> Any:
        return json.loads(self.request(f"/meshes/default/{path}"))

    def apply(self, *resources: Json) -> None:
        self.request("/_batch", {"resources": resources})

    def delete(self, *resources: Json) -> None:
        self.request(
            "/_batch",
            {"delete": [{key: one[key] for key in ("type", "mesh", "name")} for one in resources]},
        )

    def ctl(self, *arguments: object) -> str:
        return run(
            PROGRAMS / "ikadactl", "--no-config", "--address=http://127.0.0.1:5681", *arguments
        )

    def apply_and_wait(self, *resources: Json, timeout: float = DEADLINE) -> None:
        file = self.home / "applied.yaml"
        file.write_text("\n---\n".join(map(json.dumps, resources)))
        self.ctl("apply", "-f", file, "--wait", f"--timeout={timeout}s")

    def create_mesh(self, services: str, **fields: object) -> None:
        """Creates the mesh with strict mTLS, and allows all traffic."""
        mtls = {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]}
        self.apply(
            {"type": "Mesh", "name": "default", "meshServices": {"mode": services}, "mtls": mtls}
            | fields
        )
        self.apply(
            resource(
                "MeshTrafficPermission",
                "all",
                {"from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}}]},
            )
        )


class Sidecar(Process):
    """A proxy on the hub."""

    drain_seconds = 0

    def __init__(
        self, cp: ControlPlane, definition: Json, *flags: str, readiness_port: int = 9902
    ) -> None:
        super().__init__(cp.bed, definition["name"], PROXY_USER)
        self.definition = definition
        self.mode = ALL
        self.readiness_port = readiness_port
        self.flags = [*flags, f"--readiness-port={readiness_port}"]
        self.token = cp.request(
            "/tokens/dataplane", {"mesh": "default", "name": self.name, "validFor": "24h"}
        )

    def network(self) -> contextlib.AbstractContextManager[None]:
        """Within it, this thread creates sockets and processes on the proxy's machine."""
        return contextlib.nullcontext()

    def connect(self, address: str, port: int) -> socket.socket:
        with self.network():
            return socket.create_connection((address, port), DEADLINE)

    def connect_to_launcher(self) -> socket.socket:
        return self.connect("127.0.0.1", self.readiness_port)

    def start(self, deadline: float = DEADLINE) -> None:
        flags = f"--cp-address=https://{HUB}:5678 --skip-verify --envoy-log-level=warning --dns-upstream={HUB}".split()
        flags.append(f"--drain-time={self.drain_seconds}s")
        flags += [
            f"--work-dir={self.home}/work",
            f"--state-dir={self.home}/state",
            f"--load-services={self.mode}",
            *self.flags,
        ]
        variables = {
            "KUMA_DATAPLANE_RUNTIME_RESOURCE": json.dumps(self.definition),
            "KUMA_DATAPLANE_RUNTIME_TOKEN": self.token,
        }
        with self.network():
            self.launch(self.bed / "ikada-dp", "run", *flags, **variables)
        self.wait_until_ready(self.connect_to_launcher, deadline)

    def start_cold(self, deadline: float = DEADLINE) -> None:
        """Starts a proxy that has never used a service."""
        self.stop()
        self.forget()
        self.start(deadline)

    def envoy_pid(self) -> int:
        """Returns the process id of the newest Envoy."""
        children = (
            int(pid)
            for file in Path(f"/proc/{self.pid}/task").glob("*/children")
            for pid in file.read_text().split()
        )
        if envoys := [
            pid for pid in children if Path(f"/proc/{pid}/comm").read_text() == "envoy\n"
        ]:
            return max(envoys)
        raise Failure(f"{self.name} has no Envoy")

    def admin(self, path: str) -> str:
        stream = socket.socket(socket.AF_UNIX)
        stream.settimeout(DEADLINE)
        stream.connect(str(self.home / "work/kuma-envoy-admin.sock"))
        return fetch(stream, path)

    def clusters(self) -> set[str]:
        return {
            cluster["name"]
            for cluster in json.loads(self.admin("/clusters?format=json"))["cluster_statuses"]
        }

    def listeners(self) -> set[tuple[str, int]]:
        listed = json.loads(self.admin("/listeners?format=json"))["listener_statuses"]
        return {
            (at["address"], at["port_value"])
            for listener in listed
            if (at := listener["local_address"].get("socket_address"))
        }


class Machine(Sidecar):
    """A machine of the service `client`, whose traffic and DNS queries are redirected to its proxy."""

    def __init__(self, cp: ControlPlane, name: str, number: int, mode: str, *flags: str) -> None:
        self.addresses = (f"10.77.0.{number}", f"fd77::{number}")
        super().__init__(
            cp,
            dataplane(name, self.addresses[0], [inbound("client", 80)]),
            "--transparent-proxy",
            *flags,
        )
        self.mode = mode
        ip(
            f"netns add {name}",
            f"link add m{number} master hub up type veth peer name eth0 netns {name}",
        )
        with self.network():
            ip(
                "link set lo up",
                f"address add {self.addresses[0]}/24 dev eth0",
                f"address add {self.addresses[1]}/64 dev eth0 nodad",
            )
            ip(
                "link set eth0 up",
                f"route add default via {HUB}",
                f"route add default via {HUB_IPV6}",
            )
            run(
                self.bed / "ikada-dp",
                "install",
                "transparent-proxy",
                f"--user={PROXY_USER}",
                "--redirect-all-dns-traffic",
            )

    @contextlib.contextmanager
    def network(self) -> Iterator[None]:
        def move(descriptor: int) -> None:
            if LIBC.setns(descriptor, 0):
                raise OSError(ctypes.get_errno(), "setns")

        with open("/proc/thread-self/ns/net") as before, open(f"/run/netns/{self.name}") as own:
            move(own.fileno())
            try:
                yield
            finally:
                move(before.fileno())

    def resolve(self, name: str, family: int = socket.AF_INET) -> str:
        """Sends one DNS query, and returns the first address of the answer."""
        kind, size = (1, 4) if family == socket.AF_INET else (28, 16)
        labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
        query = bytes.fromhex("0001 0100 0001 0000 0000 0000") + labels + bytes([0, 0, kind, 0, 1])
        with self.network(), socket.socket(type=socket.SOCK_DGRAM) as stream:
            stream.settimeout(DEADLINE)
            stream.sendto(query, (HUB, 53))
            answer = stream.recv(512)
        if answer[6:8] == b"\0\0":
            raise Failure(f"{self.name} gets no address for {name}: response code {answer[3] & 15}")
        # The record's name is a pointer to the question. Its type, class, TTL and length follow.
        return socket.inet_ntop(family, answer[len(query) + 12 :][:size])
