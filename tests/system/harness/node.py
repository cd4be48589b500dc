"""One process of ikada-cp."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from .http import fetch, fetch_json, request
from .ports import free_port
from .process import Process
from .programs import PROGRAMS, attempt, run
from .resources import Json, plain_mesh
from .sandbox import require_sandbox
from .waiting import TIMEOUT, wait_for_success

SKIP_MESH_CREATION = "DEFAULTS_SKIP_MESH_CREATION"
# With these settings, a node creates the mesh `default` as Kuma does: empty, and in Kuma's mode.
KUMA_DEFAULT_MESH = {
    SKIP_MESH_CREATION: "",
    "DEFAULTS_RESOURCES": json.dumps(
        [{"type": "Mesh", "name": "default", "labels": {"ikada.io/defaults": "kuma"}}]
    ),
}


class Node(Process):
    """A control plane on free ports. It founds a new cluster unless `Cluster.join` is called.

    `settings` are environment variables without their prefix, such as `MODE="global"`.

    A new cluster that has no global gets the mesh `default` with the labels and initial policies
    of an installation, unless the test sets DEFAULTS_SKIP_MESH_CREATION.
    """

    # The folder with ikada-cp and ikadactl.
    programs = PROGRAMS

    def __init__(self, folder: Path, name: str = "cp", /, **settings: object) -> None:
        super().__init__(folder, name, self.programs / "ikada-cp", "run")
        self.port = free_port()
        self.dp_port = free_port()
        self.diagnostics_port = free_port()
        self.mads_port = free_port()
        self.peer_port = free_port()
        self.api = f"http://127.0.0.1:{self.port}"
        self.diagnostics = f"http://127.0.0.1:{self.diagnostics_port}"
        self.disk = self.home / "disk"
        self.data = self.disk / "data"
        # The certificate that proxies and zones must trust.
        self.ca = self.data / "tls/kuma-cp.crt"
        self.disk.mkdir(exist_ok=True)
        self.set(
            DATA_DIR=self.data,
            # Kuma and earlier releases would listen on all addresses.
            API_SERVER_HTTP_INTERFACE="127.0.0.1",
            API_SERVER_HTTP_PORT=self.port,
            API_SERVER_HTTPS_ENABLED="false",
            DP_SERVER_PORT=self.dp_port,
            DIAGNOSTICS_SERVER_PORT=self.diagnostics_port,
            MONITORING_ASSIGNMENT_SERVER_PORT=self.mads_port,
            RAFT_LISTEN=f"127.0.0.1:{self.peer_port}",
            RAFT_NAME=name,
            RAFT_NEW_CLUSTER="true",
            DEFAULTS_SKIP_MESH_CREATION="true",
        )
        self.installs_mesh = SKIP_MESH_CREATION not in settings
        self.lacks_mesh = False
        self.set(**settings)

    def set(self, **settings: object) -> None:
        """Sets variables for the next start. An empty one counts as not set."""
        if SKIP_MESH_CREATION in settings:
            self.installs_mesh = False
        self.env |= {f"IKADA_{name}": str(value) for name, value in settings.items()}

    def use_memory_disk(self) -> None:
        """Gives the node a disk of 128 MiB in memory, and backups. It needs a sandbox.

        A busy host then does not slow its syncs, and `ikadactl check` finds nothing about it.
        """
        require_sandbox()
        run("mount", "-t", "tmpfs", "-o", "size=128m", "tmpfs", self.disk)
        self.set(RAFT_SEGMENT_BYTES=1 << 20, BACKUP_DIRECTORY=self.home / "backups")

    def launch(self) -> None:
        self.lacks_mesh = self.installs_mesh and self._founds_cluster_without_global()
        super().launch()

    def _founds_cluster_without_global(self) -> bool:
        others = ("IKADA_RAFT_JOIN_ADDRESSES", "IKADA_MULTIZONE_ZONE_GLOBAL_ADDRESS")
        return not any(map(self.env.get, others)) and not any(self.data.glob("*"))

    def wait_until_ready(self, timeout: float = TIMEOUT) -> None:
        url = f"{self.diagnostics}/ready"
        self.wait_while_running(lambda: request(url).ok, f"{self.name} is ready", timeout)
        if self.lacks_mesh:
            self.fetch("/meshes/default", "PUT", plain_mesh())
            self.lacks_mesh = False

    def start(self) -> None:
        self.launch()
        self.wait_until_ready()

    def restart(self, **settings: object) -> None:
        self.stop()
        self.set(**settings)
        self.start()

    def ctl(
        self,
        *arguments: object,
        env: Mapping[str, str] | None = None,
        check: bool = True,
        with_stderr: bool = False,
    ) -> str:
        """Runs ikadactl against this node, and returns its standard output."""
        command = self.ctl_command(*arguments)
        return run(*command, env=env, check=check, with_stderr=with_stderr)

    def ctl_exiting(self, code: int, *arguments: object, stdin: Json | None = None) -> str:
        """Runs ikadactl, which must exit with `code`. Returns all output with single spaces."""
        done = attempt(*self.ctl_command(*arguments), stdin=json.dumps(stdin))
        output = done.stdout + done.stderr
        assert done.returncode == code, f"{arguments} exited with {done.returncode}:\n{output}"
        return " ".join(output.split())

    def ctl_command(self, *arguments: object) -> list[object]:
        return [self.programs / "ikadactl", "--no-config", "--address", self.api, *arguments]

    def fetch(self, path: str, method: str = "GET", body: object = None) -> str:
        return fetch(self.api + path, method, body)

    def get(self, path: str) -> Any:
        return fetch_json(self.api + path)

    def metrics(self) -> str:
        return fetch(f"{self.diagnostics}/metrics")

    def is_leader(self) -> bool:
        status = self.get("/cluster")
        return bool(status["node"] == status.get("leader"))

    def write_resources(self, *resources: Json) -> Path:
        """Returns a file for `ikadactl apply`."""
        file = self.home / "applied.yaml"
        file.write_text("\n---\n".join(json.dumps(one) for one in resources))
        return file

    def apply(self, *resources: Json) -> None:
        """Applies with ikadactl. It retries, because a busy machine can cause an election."""
        file = self.write_resources(*resources)
        wait_for_success(lambda: self.ctl("apply", "-f", file), "the resources are applied")

    def apply_and_wait(self, *resources: Json, timeout: float = 60) -> str:
        """Applies once, waits for the ACKs of the affected proxies, and returns all output."""
        file = self.write_resources(*resources)
        return self.ctl("apply", "-f", file, "--wait", f"--timeout={timeout}s", with_stderr=True)

    def delete(self, *resources: Json) -> None:
        for one in resources:
            kind = one["type"].lower().replace("globalsecret", "global-secret")
            mesh = ["-m", one["mesh"]] if "mesh" in one else []
            self.ctl("delete", kind, one["name"], *mesh)

    def apply_batch(self, *resources: Json) -> None:
        """Applies in one atomic request, and does not retry."""
        self.fetch("/_batch", "POST", {"resources": resources})

    def delete_batch(self, *resources: Json) -> None:
        keys = [{key: one[key] for key in ("type", "mesh", "name")} for one in resources]
        self.fetch("/_batch", "POST", {"delete": keys})

    def findings(self, *flags: object, env: Mapping[str, str] | None = None) -> list[Json]:
        """Returns the findings of `ikadactl check`."""
        report = json.loads(self.ctl("check", "-o", "json", *flags, env=env, check=False))
        return [finding for check in report["checks"] for finding in check["findings"]]
