"""A mesh as `ikada-cp init` creates it, whose machines run their proxies as `join` does."""

import os
import resource as limits
import signal
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.system.harness import (
    HUB,
    Failure,
    GuardedMachine,
    Json,
    Machine,
    Node,
    apps,
    fetch_json,
    inbound,
    resource,
    run,
    wait_until,
)
from tests.system.harness.hub import LOAD_ALL, LOAD_ON_FIRST_USE

FIRST_SEED = int(os.environ.get("IKADA_SEED") or 0)
BUSY_LISTENERS = "/stats?type=Gauges&usedonly&filter=^listener_manager.total_.*(warm|drain)ing$"


def concurrently[T](action: Callable[[T], object], items: Iterable[T]) -> None:
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(action, items))


def external_service(name: str, protocol: str, address: str, port: int) -> Json:
    spec = {
        "direct": True,
        "match": {"port": 80, "protocol": protocol},
        "endpoints": [{"address": address, "port": port}],
    }
    return resource("MeshExternalService", name, spec)


def install_node(folder: Path) -> Node:
    """Starts a node on the data that `init` has written, but with an open API."""
    node = Node(folder)
    root = node.home / "root"
    root.mkdir()
    run(node.programs / "ikada-cp", "init", f"--root={root}", "--advertise=127.0.0.1")
    (pid_file,) = root.rglob("*.pid")
    pid = int(pid_file.read_text().split()[0])
    os.kill(pid, signal.SIGTERM)
    wait_until(lambda: not Path(f"/proc/{pid}").exists(), "the node of `init` has exited")
    node.data = root / "var/lib/ikada-cp"
    node.ca = node.data / "tls/kuma-cp.crt"
    node.set(DATA_DIR=node.data, RAFT_LISTEN="", RAFT_NAME="", RAFT_NEW_CLUSTER="")
    node.set(RAFT_ADVERTISE="127.0.0.1")
    node.start()
    mesh = node.get("/meshes/default")
    mesh.setdefault("networking", {})["webSockets"] = True
    # On a starved host a handshake would time out, and its retry would reach the server too.
    patient = {"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": "2m"}}
    node.apply(mesh, resource("MeshTimeout", "busy-host", {"to": [patient]}))
    return node


class Mesh:
    """The client `eager` loads all services. The client `lazy` and the servers do so on first use.

    The drain time is 0, so a change that drains a listener closes its connections at once.
    """

    def __init__(self, folder: Path, *servers: str) -> None:
        _, most_files = limits.getrlimit(limits.RLIMIT_NOFILE)
        limits.setrlimit(limits.RLIMIT_NOFILE, (most_files, most_files))
        resolver = folder / "resolv.conf"
        resolver.write_text(f"nameserver {HUB}\n")
        run("mount", "--bind", resolver, "/etc/resolv.conf")
        self.node = install_node(folder)
        self.eager = self._machine("eager", "client", LOAD_ALL)
        self.lazy = self._machine("lazy", "client", LOAD_ON_FIRST_USE)
        self.clients = [self.eager, self.lazy]
        self.servers = [self._machine(name, "server", LOAD_ON_FIRST_USE) for name in servers]
        for server in self.servers:
            # The tests edit the stored Dataplane, which a proxy with a file would overwrite.
            server.command.remove("--dataplane-file=dataplane.json")
            server.command.append(f"--name={server.name}")
        self.machines = self.clients + self.servers

    def _machine(self, name: str, role: str, mode: str) -> Machine:
        machine = GuardedMachine(self.node, name, "--concurrency=2", "--hot-restart")
        machine.load_services(mode)
        machine.dataplane["labels"] = {"role": role}
        inbounds = [inbound(name, 80)] if role == "client" else []
        machine.dataplane["networking"]["inbound"] = inbounds
        return machine

    def add_inbound(self, added: Json) -> None:
        for server in self.servers:
            server.dataplane["networking"]["inbound"].append(added)

    def virtual_ip(self, collection: str, name: str) -> str:
        """Returns a service's address without asking a proxy, which would load the service."""

        def allocated() -> str:
            status = self.node.get(f"/meshes/default/{collection}/{name}").get("status", {})
            return str((status.get("vips") or [status.get("vip", {})])[0].get("ip", ""))

        return wait_until(allocated, f"{name} has a virtual IP")

    def start(self) -> None:
        concurrently(Machine.start, self.machines)
        self.wait_until_connected()

    def write(self, written: Iterable[Json] = (), deleted: Iterable[Json] = ()) -> int:
        """Writes one batch, and returns its revision."""
        keys = [{key: one[key] for key in ("type", "mesh", "name")} for one in deleted]
        batch = {"resources": list(written), "delete": keys}
        return int(fetch_json(f"{self.node.api}/_batch", "POST", batch)["revision"])

    def change(self, written: Iterable[Json] = (), deleted: Iterable[Json] = ()) -> None:
        """Returns when the batch is in effect, and has closed each connection that it will."""
        self._wait_for_rollout(self.write(written, deleted))

    def wait_until_connected(self) -> None:
        """Waits until each proxy has followed a new write. A rollout counts only connected ones."""
        name = os.urandom(8).hex()
        revision = self.write([external_service("beacon", "http", HUB, apps.serve(name))])
        address = self.virtual_ip("meshexternalservices", "beacon")

        def has_followed(machine: Machine) -> bool:
            with machine.connect(address, 80) as stream:
                if name not in (answer := apps.call(stream)):
                    raise Failure(f"{machine.name} gets {answer!r}")
            return True

        wait_until(lambda: all(map(has_followed, self.machines)), "all proxies follow the node")
        self._wait_for_rollout(revision)

    def _wait_for_rollout(self, revision: int) -> None:
        def is_complete() -> bool:
            rollout = self.node.get(f"/_rollout?revision={revision}")
            assert not any(one["state"] in ("rejected", "failed") for one in rollout["proxies"]), (
                rollout
            )
            if rollout["pending"]:
                raise Failure(str(rollout))
            for machine in self.machines:
                gauges = machine.admin(BUSY_LISTENERS).splitlines()
                if not all(line.endswith(": 0") for line in gauges):
                    raise Failure(f"{machine.name} has {gauges}")
            return True

        wait_until(is_complete, f"revision {revision} is in effect")
