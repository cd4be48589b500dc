"""With the default settings, a caller without a token can read and change nothing on any port.

The nodes get no setting from the harness, so that they are what `run` and `init` give a user.
"""

import base64
import json
import os
import signal
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.system.harness import PROGRAMS, attempt, dataplane, inbound, ip, run, wait_until
from tests.system.harness.hub import HUB
from tests.system.harness.process import Process

pytestmark = [pytest.mark.sandbox, pytest.mark.short]

NODE_USER = 4001
OTHER_MACHINE = ("ip", "netns", "exec", "other")
MESH = json.dumps({"type": "Mesh", "name": "other"})
# Whoever reads one of these learns of the Dataplane, or of the node's state.
MONITORING = ("5680/metrics", "5680/propagation", "5676/http_sd")


def as_user(uid: int) -> tuple[str, ...]:
    return ("setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups")


@dataclass(frozen=True)
class Caller:
    # The command that runs curl as this caller.
    prefix: tuple[str, ...]
    host: str

    def ask(self, scheme: str, target: str, *flags: str) -> tuple[int, str]:
        """Returns the status and the body. The status is 0 if there is no answer."""
        url = f"{scheme}://{self.host}:{target}"
        options = ("-sk", "--max-time", "10", "--write-out", "\n%{http_code}")
        body, _, status = attempt(*self.prefix, "curl", *options, *flags, url).stdout.rpartition(
            "\n"
        )
        return int(status), body

    def send(self, method: str, target: str, body: str) -> tuple[int, str]:
        header = "content-type: application/json"
        # Over HTTP/2, curl can drop an answer that arrives before it has sent the body.
        flags = ("--http1.1", "-X", method, "-H", header, "--data", body)
        return self.ask("https", target, *flags)


ROOT = Caller((), "localhost")
REMOTE = Caller(OTHER_MACHINE, HUB)
NOBODY = Caller(as_user(65534), "localhost")
strangers = pytest.mark.parametrize("stranger", [REMOTE, NOBODY], ids=["remote", "nobody"])


@pytest.fixture(scope="module")
def program(hub: None, folder: Path) -> Path:
    """Creates the other machine, and returns an ikada-cp that every user may run."""
    ip(
        "netns add other",
        "link add other master hub up type veth peer name eth0 netns other",
        "-n other address add 10.77.0.2/24 dev eth0",
        "-n other link set eth0 up",
        "-n other link set lo up",
    )
    visible = folder / "ikada-cp"
    visible.touch()
    run("mount", "--bind", PROGRAMS / "ikada-cp", visible)
    return visible


def start(process: Process) -> None:
    process.launch()
    process.wait_while_running(lambda: ROOT.ask("http", "5680/ready")[0] == 200, "it is ready")


def ctl(root: Path, *arguments: object, stdin: str = "") -> str:
    variables = {"IKADA_ROOT": str(root), "HOME": str(root)}
    return run(PROGRAMS / "ikadactl", *arguments, env=variables, stdin=stdin).strip()


@pytest.fixture(scope="class", params=["run", "init"])
def root(request: pytest.FixtureRequest, program: Path, folder: Path) -> Iterator[Path]:
    """The root directory of a node that has the Dataplane `web`."""
    process = Process(folder, request.param, program, "run", user=NODE_USER)
    if request.param == "run":
        start(process)
    else:
        run(program, "init", env={"IKADA_ROOT": str(process.home)})
    web = dataplane("web", "10.77.0.3", [inbound("web", 80)])
    ctl(process.home, "apply", "-f", "-", stdin=json.dumps(web))

    yield process.home

    process.kill()
    for file in process.home.glob("run/*.pid"):
        os.kill(int(file.read_text().split()[0]), signal.SIGKILL)
    wait_until(lambda: ROOT.ask("http", "5680/healthy")[0] == 0, "the node has ended")


class TestZone:
    @strangers
    def test_the_api_denies_reads_and_writes(self, root: Path, stranger: Caller) -> None:
        for path in ("meshes", "config", "cluster", "global-secrets/admin-user-token"):
            status, body = stranger.ask("https", f"5682/{path}")
            assert status == 403, path
            assert "sudo" in body

        assert stranger.send("PUT", "5682/meshes/other", MESH)[0] == 403
        assert stranger.send("DELETE", "5682/meshes/default", "")[0] == 403
        assert stranger.send("POST", "5682/tokens/user", "{}")[0] == 403
        assert "other" not in ctl(root, "get", "meshes")

    def test_plain_http_is_only_on_loopback(self, root: Path) -> None:
        assert REMOTE.ask("http", "5681/")[0] == 0
        assert REMOTE.ask("http", "5676/http_sd")[0] == 0
        assert NOBODY.ask("http", "5681/meshes")[0] == 403

    @strangers
    def test_probes_are_open(self, root: Path, stranger: Caller) -> None:
        assert stranger.ask("http", "5680/ready") == (200, "")
        assert stranger.ask("http", "5680/healthy") == (200, "")

    @pytest.mark.parametrize("target", MONITORING)
    def test_monitoring_needs_root_or_a_token(self, root: Path, target: str) -> None:
        token = ctl(root, "generate", "user-token", "--name=prometheus", "--valid-for=1h")

        assert NOBODY.ask("http", target)[0] == 403
        assert REMOTE.ask("http", target)[0] in (0, 403)
        assert NOBODY.ask("http", target, "-H", "authorization: Bearer wrong")[0] == 401
        assert NOBODY.ask("http", target, "-H", f"authorization: Bearer {token}")[0] == 200
        assert ROOT.ask("http", target)[0] == 200

    @strangers
    def test_a_bootstrap_needs_a_valid_token(self, root: Path, stranger: Caller) -> None:
        def bootstrap(name: str, token: str) -> tuple[int, str]:
            request = {"mesh": "default", "name": name, "dataplaneToken": token}
            return stranger.send("POST", "5678/bootstrap", json.dumps(request))

        token = ctl(root, "generate", "dataplane-token", "--name=web", "--valid-for=1h")

        assert bootstrap("web", "wrong")[0] == 401
        assert bootstrap("web", "wrong") == bootstrap("missing", "wrong")
        assert bootstrap("web", token)[0] == 200

        # This is how a zone looks to its proxies before it has their mesh.
        header, _, signature = token.split(".")
        claims = base64.urlsafe_b64encode(b'{"Mesh":"later"}').decode().rstrip("=")
        assert bootstrap("web", f"{header}.{claims}.{signature}")[0] == 503
        assert stranger.send("POST", "5678/ikada/check-in", "{}")[0] == 401

    def test_a_node_cannot_join_with_the_token_of_another_cluster(
        self, root: Path, program: Path, folder: Path
    ) -> None:
        own = Process(folder, f"own-{root.name}", *OTHER_MACHINE, program, "run")
        own.launch()
        create = (*OTHER_MACHINE, PROGRAMS / "ikadactl", "--no-config", "cluster", "join-token")
        token = wait_until(lambda: attempt(*create, "create").stdout.strip(), "it has a token")
        own.kill()

        flags = (f"--data-dir={own.home}/second", f"--join={HUB}:5690", f"--join-token={token}")
        joined = attempt(*OTHER_MACHINE, program, "run", *flags, timeout=60)

        assert joined.returncode != 0
        assert len(json.loads(ctl(root, "cluster", "members", "-o", "json"))["items"]) == 1


def test_the_nodes_own_user_is_the_administrator(program: Path, folder: Path) -> None:
    node = Process(folder, "owned", program, "run", user=NODE_USER)
    node.env["IKADA_DIAGNOSTICS_PUBLIC_METRICS"] = "true"
    start(node)
    owner = Caller(as_user(NODE_USER), "localhost")

    assert owner.send("PUT", "5682/meshes/other", MESH)[0] == 201
    assert REMOTE.ask("http", "5680/metrics")[0] == 200
    assert REMOTE.ask("http", "5680/propagation")[0] == 403
    node.kill()


def test_users_outside_the_nodes_user_namespace_are_not_its_own(
    program: Path, folder: Path
) -> None:
    """The kernel shows them as 65534, which is also the user of this node."""
    node = Process(folder, "confined", "unshare", "--map-user=65534", program, "run")
    start(node)

    assert Caller(as_user(NODE_USER), "localhost").ask("http", "5681/meshes")[0] == 403
    node.kill()


def test_a_zone_without_a_token_gets_nothing(program: Path, folder: Path) -> None:
    global_cp = Process(folder, "global", program, "run")
    global_cp.env["IKADA_MODE"] = "global"
    start(global_cp)
    zone = Process(folder, "zone", *OTHER_MACHINE, program, "run")
    zone.env = {
        "IKADA_MULTIZONE_ZONE_GLOBAL_ADDRESS": f"grpcs://{HUB}:5685",
        "IKADA_MULTIZONE_ZONE_KDS_TLS_SKIP_VERIFY": "true",
    }

    zone.launch()
    zone.wait_while_running(lambda: "a token is required" in zone.log.read_text(), "it is refused")

    _, secrets = Caller(OTHER_MACHINE, "localhost").ask("http", "5681/secrets")
    assert json.loads(secrets)["total"] == 0
    assert json.loads(ROOT.ask("http", "5681/zones")[1])["total"] == 0
    global_cp.kill()
