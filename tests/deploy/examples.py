"""Runs every file of cluster-configs/ and every drop-in of deploy/systemd on machines with the
packages.
"""

import re
from pathlib import Path

import manual
from bed import Bed
from machines import DOMAIN, Machine, at_once, expect
from manual import ROOT

EXAMPLES = ROOT / "cluster-configs"
DROP_INS = ROOT / "deploy/systemd/ikada-cp.service.d"


def boot(bed: Bed, files: list[Path]) -> list[Machine]:
    """Gives each file a machine, under the DNS name that the file advertises."""
    machines = bed.network.add(*(file.stem for file in files))
    bed.install(machines, [])
    for file, machine in zip(files, machines, strict=True):
        for name in set(re.findall(rf"advertise: (\S+)\.{DOMAIN}", file.read_text())) - {
            machine.name
        }:
            bed.network.publish(name, [machine])
        machine.write("/etc/ikada/cp.yaml", file.read_text())
    return machines


def add_drop_in(machine: Machine, name: str) -> None:
    machine.write(f"/etc/systemd/system/ikada-cp.service.d/{name}", (DROP_INS / name).read_text())
    machine.run("systemctl daemon-reload")


def start(bed: Bed, example: Path, machines: list[Machine]) -> None:
    """Runs the commands of a directory's README. A single file only needs the unit."""
    if example.is_file():
        machines[0].run("systemctl enable --now ikada-cp")
        return
    for heading, text in manual.sections(readme := example / "README.md").items():
        if "```sh" in text:
            bed.follow(str(readme.relative_to(ROOT)), heading)
    bed.cover(readme)


def check_sandbox(node: Machine) -> None:
    """The unit's restrictions must leave room for scheduled backups and profiles."""
    node.write(
        "/etc/ikada/cp.env",
        "IKADA_BACKUP_DIRECTORY=/var/backups/ikada\nIKADA_DIAGNOSTICS_DEBUG_ENDPOINTS=true",
    )
    node.run("systemctl restart ikada-cp")
    node.wait_for("ikadactl cluster snapshot verify /var/backups/ikada/*.ikada")
    node.run(
        "for profile in profile heap; do curl -sf localhost:5680/debug/pprof/$profile?seconds=1 | gunzip > $profile; done"
    )
    node.run("rm /etc/ikada/cp.env")


def drop_ins(node: Machine) -> None:
    """Encrypts a node with keys that only root can read. Then runs it as a dynamic user, which
    reads /etc/ikada through the group.
    """
    node.run("umask 077; ikadactl generate encryption-key > /etc/ikada/encryption-keys")
    add_drop_in(node, "encryption.conf")
    node.run(
        'systemctl restart ikada-cp; grep "$(cut -d: -f1 /etc/ikada/encryption-keys)" /var/lib/ikada-cp/IDENTITY'
    )
    node.write(
        "/etc/systemd/system/ikada-cp.service.d/dynamic.conf", "[Service]\nUser=\nDynamicUser=yes"
    )
    add_drop_in(node, "group.conf")
    node.run("systemctl restart ikada-cp; ikadactl get mesh default")


def run(bed: Bed) -> None:
    for example in sorted(path for path in EXAMPLES.iterdir() if path.suffix != ".md"):
        files = sorted(example.glob("*.yaml")) if example.is_dir() else [example]
        with bed.phase(example.name):
            start(bed, example, machines := boot(bed, files))
            if example.is_file():
                check_sandbox(machines[0])
                drop_ins(machines[0])
            for file, machine in zip(files, machines, strict=True):
                # A node whose file names other members belongs to a cluster with three voters.
                voters = 3 if "join:" in file.read_text() else 1
                bed.wait_until_healthy([machine], voters)
                machine.wait_for("ikadactl get mesh default")
                status = machine.run(
                    f"curl -s -o /dev/null -w '%{{http_code}}' {machine.address}:5681/meshes"
                )
                expect(
                    status in ("401", "403"),
                    f"{machine.name} answers an anonymous caller with {status}",
                )
                bed.cover(file)
                for drop_in in machine.run(
                    "systemctl show --property DropInPaths --value ikada-cp"
                ).split():
                    bed.cover(DROP_INS / Path(drop_in).name)
            at_once(Machine.cut_power, machines)
