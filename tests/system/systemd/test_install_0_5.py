"""Runs the Install page of release 0.5.0 with today's packages, as a script of that time would."""

import pytest

from tests.system.harness import ROOT, run
from tests.system.harness.releases import RELEASE_0_5
from tests.system.harness.systemd import in_parallel

from . import manual
from .load import start_application
from .mesh import wait_until_healthy
from .site import INSTALL, Site

pytestmark = pytest.mark.sandbox


def test_each_command_still_works(site: Site) -> None:
    page = site.network.home / "install.md"
    page.write_text(run("git", "show", f"{RELEASE_0_5}:{INSTALL}", cwd=ROOT))
    machines = site.network.add("cp-1", "cp-2", "cp-3", "web-1", "app-1")
    *nodes, web, app = machines
    site.download(machines)
    in_parallel(lambda machine: machine.run("ln -s /mnt/envoy ."), [web, app])
    start_application(web)
    headings = [name for name, text in manual.sections(page).items() if "```sh" in text]
    assert headings == ["Install the packages", "Start the mesh", "Verify", "Undo"]

    site.follow(str(page), "Install the packages", together=True)
    site.follow(str(page), "Start the mesh")
    assert site.follow(str(page), "Verify") == "hello from web-1"
    wait_until_healthy(nodes)
    assert web.run("readlink /proc/$(pidof envoy)/exe") == "/usr/local/bin/envoy"

    token = nodes[0].run("ikadactl generate user-token --name ann --valid-for 1h")
    put = 'curl -sf -X PUT --json \'{"type": "Mesh", "name": "other"}\''
    command = f"{put} -H 'Authorization: Bearer {token}' localhost:5681/meshes/other"
    assert not nodes[0].succeeds(command), "a user without a role has written"

    site.follow(str(page), "Undo")
    assert app.succeeds("curl -sf web-1:8080")
