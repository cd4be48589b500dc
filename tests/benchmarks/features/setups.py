"""The control planes that the rows ask.

A setup is filled once, and its nodes' folders are kept. Each start takes a copy of those.
"""

import fcntl
import hashlib
import shutil
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from tests.system.harness import (
    Json,
    Process,
    Zones,
    installed_mesh,
    ip,
    resource,
    run,
    wait_until,
)
from tests.system.harness.process import kill_all
from tests.system.harness.sandbox import require_sandbox

from ..company import FILL_SECONDS, MESH, Company, store
from ..load_generator import LoadGenerator
from ..measured_nodes import MeasuredNode
from .admin_ports import AdminPorts
from .adoption import adopted_services, begin_adoption, caller_address
from .feature import SetupName
from .files import company_names, write_files
from .load import ServerLoad

IN_PARTS = "--in-parts"
ZONES = ("east", "west")
# What is kept depends on these modules.
GENERATORS = ("../company.py", "files.py", "adoption.py")
# The node records its connections in batches, at this interval.
FLUSH_SECONDS = 1


class CompanyFolder:
    """The company of one size, and the folder that keeps its files and its filled stores."""

    def __init__(self, company: Company, programs: Path, work: Path) -> None:
        self.company = company
        self.programs = programs
        code = b"".join((Path(__file__).parent / name).read_bytes() for name in GENERATORS)
        version = hashlib.sha256(code).hexdigest()[:8]
        self.folder = work / f"{company.size}-services-seed-{company.seed}-{version}"
        self.folder.mkdir(parents=True, exist_ok=True)
        self.files = self.filled("files", partial(write_files, company))

    def filled(self, name: str, fill: Callable[[Path], None]) -> Path:
        """Fills a folder unless it exists. Several runs may share it."""
        folder = self.folder / name
        with (self.folder / f"{name}.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not folder.exists():
                print(f"{self.company.size:,} services: filling {name}", file=sys.stderr)
                unfinished = self.folder / f"{name}.unfinished"
                shutil.rmtree(unfinished, ignore_errors=True)
                unfinished.mkdir()
                start = time.monotonic()
                fill(unfinished)
                seconds = time.monotonic() - start
                print(
                    f"{self.company.size:,} services: filled {name} in {seconds:.0f} s",
                    file=sys.stderr,
                )
                unfinished.rename(folder)
        return folder


class Setup:
    """Running control planes, and what a client needs to ask them."""

    is_kuma = False
    load_type = ServerLoad

    def __init__(self, kept: CompanyFolder, folder: Path) -> None:
        self.kept = kept
        self.company = kept.company
        self.folder = folder
        self.ctl = kept.programs / "ikadactl"
        self.api = ""
        self.servers: Sequence[Process] = []
        self.names = company_names(self.company) | {"files": str(kept.files)}
        self.load = ServerLoad([])
        # Whether a row has run since the start.
        self.is_used = False

    def start(self) -> None:
        self.folder.mkdir(exist_ok=True)
        self.launch()
        # Kuma and the last release have no such flag.
        self.names["in_parts"] = IN_PARTS if IN_PARTS in run(self.ctl, "apply", "--help") else ""
        self.load = self.load_type(self.servers)
        self.load.learn_idle_rate()

    def fill_store(self) -> None:
        """Fills the store that `launch` copies, unless it exists."""

    def launch(self) -> None:
        """Starts the servers, and sets `api` and `servers`."""
        raise NotImplementedError

    def forget_caches(self) -> None:
        """Does what ordinary changes do between two questions."""

    def match_files(self) -> None:
        """Undoes what `forget_caches` has changed."""

    def close(self) -> None:
        """Only the logs stay."""
        kill_all(self.folder)
        for home in self.folder.glob("*/"):
            shutil.rmtree(home)


class BlankSetup(Setup):
    def new_node(self, folder: Path, name: str) -> MeasuredNode:
        node = MeasuredNode(self.kept.programs, folder, name)
        node.set(RAFT_PROFILE="lan", XDS_SERVER_DATAPLANE_STATUS_FLUSH_INTERVAL=f"{FLUSH_SECONDS}s")
        return node

    def serve(self, *nodes: MeasuredNode) -> None:
        """The first node answers."""
        self.node = nodes[0]
        self.api = self.node.api
        self.servers = nodes
        self.names |= {"diagnostics": self.node.diagnostics}

    def launch(self) -> None:
        self.serve(self.new_node(self.folder, "node"))
        self.node.start()
        self.node.apply(installed_mesh())


class StoredSetup(BlankSetup):
    store_name = SetupName.STORED
    is_narrowed = False

    def fill(self, folder: Path) -> Sequence[MeasuredNode]:
        node = self.new_node(folder, "node")
        node.start()
        self.company.store_in(node)
        return [node]

    def fill_and_stop(self, folder: Path) -> None:
        try:
            nodes = self.fill(folder)
            ServerLoad(nodes).learn_idle_rate()
            for node in reversed(nodes):
                node.stop()
        finally:
            kill_all(folder)
        for log in folder.glob("*.log"):
            log.unlink()

    def fill_store(self) -> None:
        self.kept.filled(self.store_name, self.fill_and_stop)

    def copy_store(self, folder: Path) -> None:
        self.fill_store()
        shutil.copytree(self.kept.folder / self.store_name, folder, dirs_exist_ok=True)

    def launch(self) -> None:
        self.copy_store(self.folder)
        self.serve(self.new_node(self.folder, "node"))
        self.node.start()
        history = wait_until(lambda: self.node.get("/_history?size=1"), "the node serves")
        self.names |= {"revision": str(history["items"][0]["revision"])}

    def forget_caches(self) -> None:
        self.is_narrowed = not self.is_narrowed
        service = self.company.services[-2]
        self.node.apply_batch(self.company.permission(service, self.is_narrowed))

    def match_files(self) -> None:
        if self.is_narrowed:
            self.forget_caches()


class WorkloadsSetup(StoredSetup):
    store_name = SetupName.WORKLOADS

    def fill(self, folder: Path) -> Sequence[MeasuredNode]:
        node = self.new_node(folder, "node")
        node.start()
        node.apply(installed_mesh())
        store(node, self.company.dataplanes())
        self.company.wait_for_services(node)
        return [node]

    def forget_caches(self) -> None:
        pass


class MigrationSetup(StoredSetup):
    def launch(self) -> None:
        super().launch()
        target = self.new_node(self.folder, "target")
        target.set(DEFAULTS_SKIP_MESH_CREATION="true")
        target.start()
        self.names |= {"source": self.node.api}
        self.serve(target, self.node)

    def forget_caches(self) -> None:
        pass


class AdoptedSetup(StoredSetup):
    store_name = SetupName.ADOPTED

    def fill(self, folder: Path) -> Sequence[MeasuredNode]:
        StoredSetup(self.kept, folder).copy_store(folder)
        node = self.new_node(folder, "node")
        node.start()
        begin_adoption(self.company, node)
        time.sleep(2 * FLUSH_SECONDS)
        return [node]

    def launch(self) -> None:
        super().launch()
        adopted = adopted_services(self.company)[2]
        self.names |= {"adopted": adopted.name, "caller": caller_address(adopted, 0)}


def zone_proxy(kind: str, address: str) -> Json:
    networking = {"address": address, "port": 10001}
    if kind == "ZoneIngress":
        networking |= {"advertisedAddress": address, "advertisedPort": 10001}
    return {"type": kind, "name": kind.removeprefix("Zone").lower(), "networking": networking}


class ZonesSetup(StoredSetup):
    store_name = SetupName.ZONES

    def start_nodes(self, folder: Path) -> Sequence[MeasuredNode]:
        link = Zones(global_cp := self.new_node(folder, "node"))
        link.start_global()
        zones = [self.new_node(folder, name) for name in ZONES]
        for zone in zones:
            link.connect(zone, zone.name)
            zone.start()
        return [global_cp, *zones]

    def fill(self, folder: Path) -> Sequence[MeasuredNode]:
        global_cp, *zones = self.start_nodes(folder)
        global_cp.apply(installed_mesh())
        store(global_cp, self.company.policies())

        for position, zone in enumerate(zones):
            wait_until(partial(zone.get, MESH), f"{zone.name} has the mesh", timeout=FILL_SECONDS)
            address = f"127.8.0.{position + 1}"
            zone.apply_batch(zone_proxy("ZoneIngress", address), zone_proxy("ZoneEgress", address))
            store(zone, self.company.instances(self.company.services[position :: len(zones)]))

        self.company.wait_for_services(global_cp, needs_addresses=False)
        for zone in zones:
            self.company.wait_for_services(zone)
        return [global_cp, *zones]

    def launch(self) -> None:
        self.copy_store(self.folder)
        global_cp, east, west = self.start_nodes(self.folder)
        self.serve(global_cp, east, west)
        wait_until(
            lambda: not global_cp.get("/_zone-proxy-health").get("staleZones"),
            "the zones are back",
            timeout=FILL_SECONDS,
        )

        # A global has other names than its zones.
        proxy = global_cp.get(f"{MESH}/dataplanes?size=1&name={self.names['proxy']}")["items"][0]
        ingress = global_cp.get("/zoneingresses")["items"][0]
        self.names |= {"proxy": proxy["name"], "ingress": ingress["name"]}
        self.names |= {"global": global_cp.api, "east": east.api}


class ConnectedSetup(BlankSetup):
    """The MeshService `all` selects every proxy."""

    admin_ports: AdminPorts | None = None

    def launch(self) -> None:
        require_sandbox()
        ip("route replace local 10.0.0.0/8 dev lo")
        self.serve(self.new_node(self.folder, "node"))
        self.node.start()

        scenario = {
            "name": "features",
            "services": self.company.size,
            "instances": 1,
            "proxiesPerConnection": 20,
            "installed": {"stored": 1, "churn": 0, "adoptGenerator": True},
        }
        generator = LoadGenerator([self.node], scenario, self.kept.programs / "ikada-loadgen")
        generator.launch()
        generator.step("connect", timeout=f"{FILL_SECONDS}s")
        generator.ask({"idle": f"{2 * FLUSH_SECONDS}s"})

        selector = {"dataplaneTags": {"kuma.io/protocol": "http"}}
        ports = [{"port": 80, "appProtocol": "http"}]
        self.node.apply(resource("MeshService", "all", {"selector": selector, "ports": ports}))
        self.admin_ports = AdminPorts(self.node)
        self.names |= {"service": "svc-1", "client": "svc-0", "proxy": "svc-1-0"}

    def close(self) -> None:
        super().close()
        if self.admin_ports:
            self.admin_ports.close()


SETUPS: dict[SetupName, type[Setup]] = {
    SetupName.STORED: StoredSetup,
    SetupName.WORKLOADS: WorkloadsSetup,
    SetupName.BLANK: BlankSetup,
    SetupName.MIGRATION: MigrationSetup,
    SetupName.ADOPTED: AdoptedSetup,
    SetupName.ZONES: ZonesSetup,
    SetupName.CONNECTED: ConnectedSetup,
}
