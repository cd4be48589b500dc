"""Upgrades the mesh of the Install page from the last release, under writes and traffic."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import manual
from bed import Bed
from lifecycle import WEB, start
from load import start_application
from machines import Machine, expect, host
from manual import ROOT
from packages import PROGRAMS

RELEASE = "26906688"
PAGE = "docs/operate/upgrade.md"


def build_release(commit: str, cache: Path) -> Path:
    """Returns the directory with the programs of a commit."""
    print(f"Building the release {commit} in {cache / commit}", flush=True)
    (source := cache / commit).mkdir(parents=True, exist_ok=True)
    host("git", "archive", f"--output={source}/source.tar", commit, cwd=ROOT)
    host("tar", "-xf", "source.tar", cwd=source)
    command = ["cargo", "build", "--locked", *(f"--package={name}" for name in PROGRAMS)]
    subprocess.run(
        command,
        check=True,
        cwd=source,
        env=os.environ | {"CARGO_TARGET_DIR": str(source / "target")},
    )
    return source / "target/debug"


def package_release(programs: Path, current: Path, out: Path) -> None:
    """Writes packages with the release's programs and units, and with a version that is lower than
    the current one.
    """
    out.mkdir()
    for name in PROGRAMS:
        host("dpkg-deb", "--raw-extract", next(current.glob(f"{name}_*.deb")), root := out / name)
        host("strip", "-o", root / "usr/bin" / name, programs / name)
        for unit in root.glob("lib/systemd/system/*"):
            unit.write_text(host("git", "show", f"{RELEASE}:deploy/systemd/{unit.name}", cwd=ROOT))
        (root / "DEBIAN/md5sums").unlink()
        control = (root / "DEBIAN/control").read_text()
        [version] = re.findall(r"^Version: (.+)", control, re.MULTILINE)
        (root / "DEBIAN/control").write_text(control.replace(version, f"{version}~{RELEASE}"))
        host("dpkg-deb", "-Znone", "--build", root, out)
        shutil.rmtree(root)


def expect_running(machine: Machine, unit: str, packages: str) -> None:
    """Compares the program that a unit runs with the one in a directory of packages."""
    name = unit[: len("ikada-cp")]
    packaged = f"dpkg-deb --fsys-tarfile /mnt/{packages}/{name}_*.deb | tar -xO ./usr/bin/{name}"
    is_same = machine.succeeds(
        f"{packaged} | cmp - /proc/$(systemctl show --property MainPID --value {unit})/exe"
    )
    expect(is_same, f"{unit} on {machine.name} does not run the program of {packages}/")


def run(bed: Bed) -> None:
    nodes, web, app = start(bed, packages="released")
    call = (app, WEB)
    expect_running(nodes[0], "ikada-cp", "released")
    bed.download([*nodes, web, app])
    with bed.phase(f"upgrade the nodes from {RELEASE}, one at a time", call), bed.writes(nodes):
        backup, install, restart = manual.steps(ROOT / PAGE, "Upgrade a cluster")
        for node, step in [
            (nodes[0], backup),
            *((node, step) for node in reversed(nodes) for step in (install, restart)),
        ]:
            for command in step.commands:
                bed.type(node, command)
        bed.covered.add(f"{PAGE}#Upgrade a cluster")
        for node in nodes:
            expect_running(node, "ikada-cp", "packages")
    with bed.phase("an old sidecar joins the upgraded cluster", call):
        [second] = bed.network.add("web-2")
        bed.install([], [second], packages="released")
        start_application(second)
        bed.type(nodes[0], "ikadactl enroll web --port 8080")
        bed.type(second, "ikada-dp join TOKEN --transparent-proxy")
        app.wait_for(f"curl -sf {WEB} | grep web-2")
    with bed.phase("upgrade the server's and the client's sidecar with a hot restart", call):
        bed.follow(PAGE, "Upgrade a proxy", {"web-1": [web, app]})
        for unit in ("ikada-dp@web", "ikada-dp-firewall", "ikada-dp-dns"):
            expect_running(web, unit, "packages")
    with bed.phase("reboot the upgraded server", call):
        web.reboot()
        app.wait_for(f"curl -sf {WEB} | grep web-1")
    with bed.phase("a client joins with this release"):
        [client] = bed.network.add("app-2")
        bed.install([], [client])
        bed.type(nodes[0], "ikadactl enroll app --port 8080")
        bed.type(client, "ikada-dp join TOKEN --transparent-proxy")
    with bed.phase(
        f"its sidecar goes back to {RELEASE}, with the files that this release has written",
        (client, WEB),
    ):
        bed.type(client, "apt install -y --allow-downgrades /mnt/released/ikada-dp_*.deb")
        bed.type(client, "systemctl reload 'ikada-dp@*'")
        expect_running(client, "ikada-dp@app", "released")
