"""One process of kuma-cp on Universal."""

import base64
from pathlib import Path

from tests.system.harness import HUB, Node, free_port, run, wait_until
from tests.system.harness.sandbox import require_sandbox

from .postgres import PostgresServer
from .programs import KUMA_CP


class KumaNode(Node):
    """Kuma takes the settings of a `Node`, and ignores those that only Ikada has.

    The inherited methods run ikadactl against Kuma's API.
    """

    def __init__(self, folder: Path, name: str = "kuma", /, **settings: object) -> None:
        require_sandbox()
        super().__init__(folder, name, DEFAULTS_SKIP_MESH_CREATION="false")
        self.command = [KUMA_CP, "run"]
        self.env["HOME"] = str(self.home)
        self.ca = self.data / "kuma-cp.crt"
        self.key = self.data / "kuma-cp.key"

        https_port = free_port()
        # Unlike on `api`, a caller at this address needs a token to be the administrator.
        self.remote_api = f"https://{HUB}:{https_port}"
        self.set(
            REPORTS_ENABLED="false",
            GENERAL_WORK_DIR=self.data,
            API_SERVER_HTTPS_ENABLED="true",
            API_SERVER_HTTPS_PORT=https_port,
            INTER_CP_SERVER_PORT=free_port(),
            INTER_CP_CATALOG_INSTANCE_ADDRESS="127.0.0.1",
        )
        self.set(**settings)

    def set(self, **settings: object) -> None:
        self.env |= {f"KUMA_{name}": str(value) for name, value in settings.items()}

    def store_in(self, postgres: PostgresServer) -> None:
        postgres.create_database(self.name)
        self.set(
            STORE_TYPE="postgres",
            STORE_POSTGRES_PORT=postgres.port,
            STORE_POSTGRES_DB_NAME=self.name,
        )
        run(KUMA_CP, "migrate", "up", env=self.env)

    def start(self) -> None:
        super().start()
        # Kuma reports that it is ready before it has created its keys.
        wait_until(self.admin_token, f"{self.name} has an administrator")

    def admin_token(self) -> str:
        return base64.b64decode(self.get("/global-secrets/admin-user-token")["data"]).decode()
