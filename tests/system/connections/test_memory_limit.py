"""A sidecar in a memory cgroup, which it sees as it would in a container."""

import contextlib
import resource as limits
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.harness import (
    Node,
    Server,
    Sidecar,
    apps,
    dataplane,
    free_port,
    inbound,
    plain_mesh,
    request,
    wait_for_success,
    wait_until,
)

pytestmark = pytest.mark.sandbox

CGROUPS = Path("/sys/fs/cgroup")
IS_V2 = (CGROUPS / "cgroup.controllers").exists()
LIMIT_BYTES = 192 << 20
# Without shedding, these exceed the limit.
CONNECTIONS = 8000
ADDRESS = "127.0.0.2"


@pytest.fixture
def cgroup(folder: Path) -> Iterator[Path]:
    parent = CGROUPS
    if not IS_V2:
        lines = Path("/proc/self/cgroup").read_text().splitlines()
        own = next(line.split(":")[2] for line in lines if ":memory:" in line)
        parent = CGROUPS / "memory" / own.lstrip("/")

    group = parent / folder.name
    group.mkdir()
    (group / ("memory.max" if IS_V2 else "memory.limit_in_bytes")).write_text(str(LIMIT_BYTES))
    yield group
    wait_for_success(group.rmdir, f"{group} is removed")


def serve_without_answers() -> int:
    """Accepts connections, and leaves them open."""
    listener = socket.create_server(("127.0.0.1", 0), backlog=4096)
    held = []

    def accept() -> None:
        while True:
            held.append(listener.accept())

    threading.Thread(target=accept, daemon=True).start()
    return int(listener.getsockname()[1])


def confine(sidecar: Sidecar, cgroup: Path) -> None:
    view = CGROUPS if IS_V2 else CGROUPS / "memory"
    script = f'echo $$ > "$0/cgroup.procs" && mount --bind "$0" {view} && exec "$@"'
    sidecar.command = ["unshare", "--mount", "sh", "-c", script, cgroup, *sidecar.command]


def test_a_sidecar_sheds_load_and_recovers(node: Node, cgroup: Path) -> None:
    _, most_files = limits.getrlimit(limits.RLIMIT_NOFILE)
    limits.setrlimit(limits.RLIMIT_NOFILE, (most_files, most_files))
    port = free_port()
    admin = free_port()
    hung = free_port()
    app = Server(lambda _: (200, "ok"))
    inbounds = [
        inbound("web", port, serviceAddress="127.0.0.1", servicePort=app.port),
        inbound("hung", hung, serviceAddress="127.0.0.1", servicePort=serve_without_answers()),
    ]
    node.apply(plain_mesh("open"))
    proxy = dataplane("web", ADDRESS, inbounds, admin={"port": admin}) | {"mesh": "open"}
    sidecar = Sidecar(node, proxy)
    confine(sidecar, cgroup)

    def is_served() -> bool:
        return request(f"http://{ADDRESS}:{port}/").ok

    with contextlib.ExitStack() as running:
        running.callback(sidecar.stop)
        sidecar.start()
        wait_until(is_served, "the sidecar serves")
        envoy = sidecar.envoy_pid()

        with contextlib.ExitStack() as flood:
            for _ in range(CONNECTIONS):
                stream = flood.enter_context(socket.create_connection((ADDRESS, hung)))
                with contextlib.suppress(OSError):
                    apps.send(stream, "/hang")

            stats = "/meshes/open/dataplanes/web/stats"
            sidecar.wait_while_running(
                lambda: rejections(node.fetch(stats)) > 0, "the sidecar rejects calls", 60
            )
            assert sidecar.is_ready()
            assert request(f"http://{ADDRESS}:{admin}/ready").ok

        sidecar.wait_while_running(is_served, "the sidecar serves again", 60)
        assert sidecar.envoy_pid() == envoy


def rejections(stats: str) -> int:
    names = ("downstream_cx_overload_reject", "downstream_rq_overload_close")
    counters = (line.rpartition(": ") for line in stats.splitlines())
    return sum(int(value) for name, _, value in counters if name.endswith(names))
