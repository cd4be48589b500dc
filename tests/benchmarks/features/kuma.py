"""A stock kuma-cp with its memory store, and the same company."""

import contextlib
import json
from collections.abc import Iterable
from http.client import HTTPConnection
from pathlib import Path

from tests.system.harness import Failure, Json, Process, fetch_json, installed_mesh, wait_until
from tests.system.harness.sandbox import require_sandbox

from ..company import FILL_SECONDS, MESH
from .feature import SetupName
from .load import ServerLoad, WorkLimit
from .setups import CompanyFolder, Setup

# kumactl asks this port without a configuration.
API_PORT = 5681


def put_all(resources: Iterable[Json]) -> None:
    with contextlib.closing(HTTPConnection("127.0.0.1", API_PORT, FILL_SECONDS)) as connection:
        for one in resources:
            plural = one["type"].lower().replace("retry", "retrie") + "s"
            path = f"{MESH}/{plural}/{one['name']}" if "mesh" in one else MESH
            connection.request("PUT", path, json.dumps(one), {"Content-Type": "application/json"})
            response = connection.getresponse()
            body = response.read()
            if response.status >= 300:
                raise Failure(f"Kuma rejects {path}: {body.decode()}")


class KumaLoad(ServerLoad):
    """Kuma's work after an answer cannot be told from its periodic work, and does not count."""

    # Its controllers read all resources every few seconds.
    idle_windows = (10,)

    def wait_for_rest(self, limit: WorkLimit, window: float = 0) -> bool:
        return True


class KumaSetup(Setup):
    is_kuma = True
    load_type = KumaLoad

    def __init__(self, kept: CompanyFolder, folder: Path, name: SetupName, kuma_cp: Path) -> None:
        super().__init__(kept, folder)
        self.name = name
        self.kuma_cp = kuma_cp
        self.ctl = kuma_cp.with_name("kumactl")
        self.api = f"http://127.0.0.1:{API_PORT}"

    def launch(self) -> None:
        # It listens on its default ports of all addresses.
        require_sandbox()
        server = Process(self.folder, "kuma-cp", self.kuma_cp, "run")
        server.env |= {"HOME": str(server.home), "KUMA_REPORTS_ENABLED": "false"}
        server.env |= {"KUMA_DEFAULTS_SKIP_MESH_CREATION": "true"}
        self.servers = [server]
        server.launch()
        server.wait_while_running(lambda: fetch_json(f"{self.api}/meshes"), "Kuma serves")

        put_all([installed_mesh()])
        if self.name == SetupName.STORED:
            put_all(self.company.policies())
        if self.name != SetupName.BLANK:
            put_all(self.company.dataplanes())
            services = f"{self.api}{MESH}/meshservices?size=1"
            wait_until(
                lambda: fetch_json(services)["total"] >= self.company.size,
                "Kuma has all services",
                timeout=FILL_SECONDS,
                interval=2,
            )
