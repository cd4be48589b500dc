"""A global of three nodes and its zone run the last release with its open defaults.

They follow what the upgrade check prints, and are upgraded in turn. All the while, a sidecar makes
allowed and denied calls, and a script on another machine writes without a token or TLS.
"""

import json
import shutil
import subprocess
from functools import partial
from pathlib import Path

import pytest

from tests.system.harness import (
    HUB,
    PROGRAMS,
    Cluster,
    Json,
    Node,
    Server,
    Sidecar,
    Traffic,
    attempt,
    dataplane,
    fetch,
    free_port,
    inbound,
    kuma_mesh,
    request,
    resource,
    run,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.cluster import RAFT_TIMING
from tests.system.harness.releases import printed_steps

from .installation import use_programs

pytestmark = pytest.mark.sandbox

STORED_MODE = {"ikada.io/defaults": "0.5.0"}
NOTES = {"anonymous-access", "roles", "plain-http", "public-metrics", "local-admins"}


class OpenNode(Node):
    """It has the files of the packages below its home, and no setting about access."""

    def __init__(self, folder: Path, name: str, programs: Path, config: Json) -> None:
        super().__init__(
            folder, name, DEFAULTS_SKIP_MESH_CREATION="true", API_SERVER_HTTP_INTERFACE=""
        )
        self.set(**RAFT_TIMING, XDS_SERVER_DATAPLANE_STATUS_FLUSH_INTERVAL="1s")
        use_programs(self, programs)
        self.remote_api = f"http://{HUB}:{self.port}"

        self.etc = self.home / "etc/ikada"
        (self.etc / "cp.d").mkdir(parents=True)
        (self.etc / "cp.env").touch()
        (self.etc / "cp.yaml").write_text(json.dumps(config))
        self.command.append(f"--config-file={self.etc}/cp.yaml")

    def launch(self) -> None:
        lines = (self.etc / "cp.env").read_text().splitlines()
        self.env |= dict(line.split("=") for line in lines)
        super().launch()

    def check_upgrade(self, *flags: str) -> subprocess.CompletedProcess[str]:
        command = (PROGRAMS / "ikadactl", "--no-config", f"--address={self.api}")
        return attempt(*command, "check", "--upgrade", *flags, env={"IKADA_ROOT": str(self.home)})

    def follow_printed_steps(self) -> None:
        for file, text in printed_steps(self.check_upgrade().stdout).items():
            with (self.home / file.lstrip("/")).open("a") as opened:
                opened.write(text)


class Calls(Traffic):
    def __init__(self, port: int, status: int) -> None:
        super().__init__(f"http://127.0.0.1:{port}", pause=0.05)
        self.status = status

    def send_once(self) -> None:
        status = request(self.url).status
        if status != self.status:
            raise OSError(f"{self.url} has answered {status}")


def permission(*clients: str) -> Json:
    ids = [{"spiffeID": {"type": "Exact", "value": f"spiffe://default/{one}"}} for one in clients]
    return resource("MeshTrafficPermission", "web", {"rules": [{"default": {"allow": ids}}]})


class OpenInstallation:
    def __init__(self, folder: Path, programs: Path) -> None:
        self.programs = programs
        self.globals = [self._new_global(folder, number) for number in (1, 2, 3)]
        Cluster(self.globals).start()
        first = self.globals[0]
        without_retries = kuma_mesh(labels=STORED_MODE, skipCreatingInitialPolicies=["MeshRetry"])
        first.apply(without_retries, kuma_mesh("older"))
        first.apply(permission("client"))

        addresses = [f"grpcs://127.0.0.1:{self._kds_port(node)}" for node in self.globals]
        link = {
            "name": "east",
            "globalAddress": ",".join(addresses),
            "kds": {"rootCaFile": str(first.ca)},
        }
        self.zone = OpenNode(folder, "east", programs, {"multizone": {"zone": link}})
        self.zone.start()
        self.nodes = [*self.globals, self.zone]

        self.app = Server(lambda _: (200, "web"))
        self.sidecars: list[Sidecar] = []
        self._start_sidecar("web")
        self.ports = {name: self._start_sidecar(name) for name in ("client", "stranger", "guest")}
        self.traffic = [Calls(self.ports["client"], 200), Calls(self.ports["stranger"], 403)]
        for calls in self.traffic:
            calls.start()
        self.meshes = {node: node.get("/meshes")["items"] for node in self.nodes}

    def _new_global(self, folder: Path, number: int) -> OpenNode:
        node = OpenNode(folder, f"global-{number}", self.programs, {"mode": "global"})
        node.set(MULTIZONE_GLOBAL_KDS_GRPC_PORT=free_port())
        return node

    @staticmethod
    def _kds_port(node: Node) -> str:
        return node.env["IKADA_MULTIZONE_GLOBAL_KDS_GRPC_PORT"]

    def _start_sidecar(self, service: str) -> int:
        """Returns the port on which it calls `web`."""
        port = free_port()
        served = inbound(
            service, free_port(), serviceAddress="127.0.0.1", servicePort=self.app.port
        )
        outbound = [{"port": port, "tags": {"kuma.io/service": "web"}}]
        described = dataplane(service, HUB, [served], outbound=outbound)
        sidecar = wait_until(lambda: Sidecar(self.zone, described), "the zone issues a token")

        # A reload runs the file that is then at this path.
        program = sidecar.home / "ikada-dp"
        shutil.copy(self.programs / "ikada-dp", program)
        sidecar.command[0] = program
        sidecar.command += ["--hot-restart", f"--work-dir={sidecar.home}/work"]
        sidecar.start()
        self.sidecars.append(sidecar)
        return port

    def assert_it_works(self) -> None:
        """Every node serves the script, whose writes reach the sidecars, and no call was wrong."""
        guest = f"http://127.0.0.1:{self.ports['guest']}"
        path = "/meshes/default/meshtrafficpermissions/web"
        for node in self.globals:
            for clients, status in ((("client", "guest"), 200), (("client",), 403)):
                fetch(node.remote_api + path, "PUT", permission(*clients))
                wait_until_equal(lambda: request(guest).status, status, "the write arrives")

        for node in self.nodes:
            fetch(f"{node.remote_api}/meshes")
            fetch(f"http://{HUB}:{node.diagnostics_port}/metrics")
        for calls in self.traffic:
            assert calls.failures_after(10) == []


@pytest.fixture(scope="module")
def installation(hub: None, folder: Path, old_programs: Path) -> OpenInstallation:
    return OpenInstallation(folder, old_programs)


@pytest.mark.scenario
class TestOpenDefaults:
    def test_the_last_release_serves_everybody(self, installation):
        installation.assert_it_works()

    def test_the_check_names_whom_the_new_defaults_would_lock_out(self, installation):
        for node in installation.nodes:
            done = node.check_upgrade("-ojson")

            found = {finding["id"] for finding in json.loads(done.stdout)["findings"]}
            assert done.returncode == 1
            assert found == NOTES | ({"zone-tokens"} if node in installation.globals else set())

    def test_the_check_passes_on_each_node_that_has_followed_its_steps(self, installation):
        print(installation.globals[0].check_upgrade().stdout)
        for node in installation.nodes:
            assert node.check_upgrade("--ignore=local-admins").returncode == 1

            node.follow_printed_steps()

            done = node.check_upgrade("--ignore=local-admins")
            assert done.returncode == 0, done.stdout

    def test_the_last_release_still_starts_with_those_settings(self, installation):
        installation.globals[2].restart()
        installation.assert_it_works()

    def test_the_nodes_are_upgraded_in_turn(self, installation):
        for node in [*sorted(installation.globals, key=Node.is_leader), installation.zone]:
            use_programs(node, PROGRAMS)
            node.restart()
            wait_until(partial(node.ctl, "cluster", "status", "--check"), "the cluster is healthy")

            installation.assert_it_works()

    def test_the_sidecars_are_upgraded_in_turn(self, installation):
        for sidecar in installation.sidecars:
            program = sidecar.home / "ikada-dp"
            program.unlink()
            shutil.copy(PROGRAMS / "ikada-dp", program)
            run(program, "reload", f"--work-dir={sidecar.home}/work")

            assert Path(f"/proc/{sidecar.pid}/exe").samefile(program)
            installation.assert_it_works()
        print([f"{calls.successes} calls with {calls.status}" for calls in installation.traffic])

    def test_no_mesh_has_changed(self, installation):
        for node, before in installation.meshes.items():
            (default, older) = before
            # The API shows the stored value as a word. A write would change the modification time.
            shown = default | {"labels": default["labels"] | {"ikada.io/defaults": "ikada"}}

            assert node.get("/meshes")["items"] == [shown, older]
