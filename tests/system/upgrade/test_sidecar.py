"""This `ikada-dp` and that of the last release read what the other has passed on or saved."""

import shutil
from pathlib import Path

import pytest

from tests.system.harness import (
    HUB,
    PROGRAMS,
    Node,
    Server,
    Sidecar,
    Traffic,
    dataplane,
    fetch,
    free_port,
    inbound,
    run,
    wait_until,
)

pytestmark = pytest.mark.sandbox


def install(sidecar: Sidecar, programs: Path) -> Path:
    """A reload and a start run the file that is then at the returned path."""
    program = sidecar.home / "ikada-dp"
    program.unlink(missing_ok=True)
    shutil.copy(programs / "ikada-dp", program)
    sidecar.command[0] = program
    return program


def test_reloads_and_starts_in_an_outage_work_in_both_directions(
    hub: None, folder: Path, old_programs: Path
):
    node = Node(folder, "node")
    node.start()
    app = Server(lambda _: (200, "web"))
    port = free_port()
    served = inbound("web", free_port(), serviceAddress="127.0.0.1", servicePort=app.port)
    outbound = [{"port": port, "tags": {"kuma.io/service": "web"}}]
    sidecar = Sidecar(node, dataplane("web", HUB, [served], outbound=outbound))
    work_dir = f"--work-dir={sidecar.home}/work"
    sidecar.command += ["--hot-restart", work_dir, f"--state-dir={sidecar.home}/state"]
    install(sidecar, old_programs)
    sidecar.start()
    url = f"http://127.0.0.1:{port}"
    wait_until(lambda: fetch(url), "the sidecar calls itself")

    calls = Traffic(url, pause=0.05)
    calls.start()
    for programs in (PROGRAMS, old_programs, PROGRAMS):
        program = install(sidecar, programs)
        run(program, "reload", work_dir)

        assert Path(f"/proc/{sidecar.pid}/exe").samefile(program)
        assert calls.failures_after(10) == []

    node.kill()
    for programs in (old_programs, PROGRAMS):
        sidecar.stop()
        install(sidecar, programs)
        sidecar.start()

        assert wait_until(lambda: fetch(url), "the saved configuration serves") == "web"
