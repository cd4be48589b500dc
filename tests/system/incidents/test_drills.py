"""Eight faults of two zones with traffic. The commands of the manual's page must name each cause.

Each test prints how long that took. If IKADA_DRILL_OBSERVER names a program, it runs while the
fault lasts, with the drill's name and the global's URL. It can take pictures of the GUI.
"""

import os
import re
import shlex
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.system.harness import (
    ROOT,
    Failure,
    Traffic,
    free_port,
    resource,
    run,
    wait_for_success,
    wait_until,
)

from .mesh import EGRESS, INGRESS, Mesh, dropped, mesh

pytestmark = pytest.mark.sandbox(renew_after_failure=True)
INTRODUCTION = (ROOT / "docs/operate/incident.md").read_text().partition("\n## ")[0]
COMMANDS = [shlex.split(line)[1:] for line in re.findall(r"(?m)^ikadactl .*", INTRODUCTION)]


class Drill:
    def __init__(self, folder: Path) -> None:
        self.mesh = Mesh(folder)
        # A mesh retries by default.
        retries = [{"targetRef": {"kind": "Mesh"}, "default": {"http": {"numRetries": 5}}}]
        self.mesh.global_cp.apply(resource("MeshRetry", "retry", {"to": retries}))
        client = self.mesh.east.get("/meshes/default/dataplanes/client")
        # Only the calls to the `kuma.io/service` pass an egress.
        ports = (client["networking"]["outbound"][0]["port"], self.mesh.tag_port)
        self.clients = [Traffic(f"http://127.0.0.1:{port}", pause=0.2) for port in ports * 2]
        for traffic in self.clients:
            traffic.start()

    def ask(self) -> Iterator[tuple[str, str]]:
        """Runs the page's commands in their order."""
        for command in COMMANDS:
            yield command[0], self.mesh.global_cp.ctl(*command, check=False, with_stderr=True)

    def wait_until_calm(self) -> None:
        before = [traffic.successes for traffic in self.clients]
        wait_until(
            lambda: all(t.successes > n + 3 for t, n in zip(self.clients, before, strict=True)),
            "the calls succeed",
        )

    def expect(self, name: str, cause: str) -> None:
        """Repeats the commands until one prints the cause, which is a regular expression."""
        began = time.monotonic()

        def find() -> None:
            outputs = []
            for command, output in self.ask():
                if re.search(cause, output):
                    seconds = time.monotonic() - began
                    print(f"{name}: `{command}` named it after {seconds:.0f} s\n{output}")
                    return
                outputs.append(output)
            raise Failure("\n".join(outputs))

        wait_for_success(find, f"a command prints {cause!r}")
        if observer := os.environ.get("IKADA_DRILL_OBSERVER"):
            run(observer, name, self.mesh.global_cp.api)


@pytest.fixture(scope="module")
def drill(folder: Path) -> Drill:
    return Drill(folder)


@pytest.fixture
def expect(drill: Drill, request: pytest.FixtureRequest) -> Callable[[str], None]:
    drill.wait_until_calm()
    return lambda cause: drill.expect(request.node.name.removeprefix("test_"), cause)


def test_the_page_has_three_commands():
    assert len(COMMANDS) == 3


def test_bad_instance(drill, expect):
    drill.mesh.apps["web-2"].status = 500
    expect(r"(?m)^web-2 .* application \d+%")
    drill.mesh.apps["web-2"].status = 200


def test_short_timeout(drill, expect):
    to = [{"targetRef": {"kind": "Mesh"}, "default": {"http": {"requestTimeout": "50ms"}}}]
    for app in drill.mesh.apps.values():
        app.delay = 0.2
    with drill.mesh.applied(resource("MeshTimeout", "hasty", {"to": to})):
        expect("timeout by MeshTimeout hasty")
    for app in drill.mesh.apps.values():
        app.delay = 0


def test_denial(drill, expect):
    deny = [{"spiffeID": {"type": "Exact", "value": "spiffe://default/client"}}]
    spec = {"rules": [{"default": {"deny": deny}}]}
    with drill.mesh.applied(resource("MeshTrafficPermission", "block", spec)):
        expect("denied by MeshTrafficPermission block")


def test_blocked_ingress_port(drill, expect):
    with dropped(drill.mesh.ingress_port):
        expect(f"{INGRESS}:{drill.mesh.ingress_port} does not answer")


def test_wrong_advertised_port(drill, expect):
    ingress = drill.mesh.ingress
    wrong = free_port()
    ingress.dataplane["networking"]["advertisedPort"] = wrong
    ingress.restart()
    expect(f"{INGRESS}:{wrong}.*port {drill.mesh.ingress_port}")
    ingress.dataplane["networking"]["advertisedPort"] = drill.mesh.ingress_port
    ingress.restart()


def test_missing_egress(drill, expect):
    zones = drill.mesh
    egress = zones.zone_proxy("Egress", EGRESS, free_port(), {})
    egress.start()
    zones.global_cp.apply(mesh(routing={"zoneEgress": True}))
    wait_until(lambda: zones.east.get("/meshes/default").get("routing"), "the zone has the Mesh")
    drill.wait_until_calm()
    egress.stop()
    expect('zone "east" has no egress')
    zones.global_cp.apply(mesh())


def test_offline_zone(drill, expect):
    drill.mesh.west.stop()
    expect(r"zone \"?west\"?.* offline")
    drill.mesh.west.start()


def test_expired_ingress_token(drill, expect):
    """The token expires while the ingress is connected, and later its connection breaks."""
    zones = drill.mesh
    claims = ["--zone=west", "--scope=ingress", "--valid-for=30s"]
    expiry = time.time() + 31
    zones.ingress.token.write_text(zones.global_cp.ctl("generate", "zone-token", *claims))
    zones.ingress.restart()
    drill.wait_until_calm()
    time.sleep(max(expiry - time.time(), 0))
    zones.west.restart()
    expect(r"ZoneIngress \"?ingress\"?(?s:.{0,200})its token expired at")
