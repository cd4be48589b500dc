"""A stock kuma-cp with its memory store, and the same company."""

from collections.abc import Iterable
from pathlib import Path

from tests.system.harness import Json, installed_mesh
from tests.system.stock_kuma.kuma_node import KumaNode

from ..company import MESH
from .feature import SetupName
from .load import ServerLoad, WorkLimit
from .setups import CompanyFolder, Setup

# kumactl asks this port without a configuration.
API_PORT = 5681


def put_all(node: KumaNode, resources: Iterable[Json]) -> None:
    for one in resources:
        plural = one["type"].lower().replace("retry", "retrie") + "s"
        node.fetch(f"{MESH}/{plural}/{one['name']}", "PUT", one)


class KumaLoad(ServerLoad):
    """Kuma's work after an answer cannot be told from its periodic work, and does not count."""

    # Its controllers read all resources every few seconds.
    idle_windows = (10,)

    def wait_for_rest(self, limit: WorkLimit, window: float = 0) -> bool:
        return True


class KumaSetup(Setup):
    """Some of Kuma's ports are open on all addresses, but a sandbox has only those of loopback."""

    is_kuma = True
    load_type = KumaLoad

    def __init__(self, kept: CompanyFolder, folder: Path, name: SetupName, kuma_cp: Path) -> None:
        super().__init__(kept, folder)
        self.name = name
        self.kuma_cp = kuma_cp
        self.ctl = kuma_cp.with_name("kumactl")
        self.api = f"http://127.0.0.1:{API_PORT}"

    def launch(self) -> None:
        node = KumaNode(
            self.folder,
            API_SERVER_HTTP_PORT=API_PORT,
            API_SERVER_HTTPS_INTERFACE="127.0.0.1",
            DEFAULTS_SKIP_MESH_CREATION="true",
        )
        node.command = [self.kuma_cp, "run"]
        node.api = self.api
        self.servers = [node]
        node.start()

        node.fetch(MESH, "PUT", installed_mesh())
        if self.name == SetupName.STORED:
            put_all(node, self.company.policies())
        if self.name != SetupName.BLANK:
            put_all(node, self.company.dataplanes())
            self.company.wait_for_services(node)
