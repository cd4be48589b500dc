"""Upgrades a global and two zones from release 0.2.0, under writes and traffic, and takes both ways
back.
"""

import shutil
from pathlib import Path

import manual
from bed import Bed
from load import start_application
from machines import Machine, at_once, expect, host
from manual import ROOT
from packages import PROGRAMS
from upgrade import PAGE, build_release

RELEASE = "26aac69"
UNITS = ("ikada-cp.service", "ikada-dp@.service")
MESH = """
type: Mesh
name: default
meshServices: {mode: Exclusive}
mtls: {enabledBackend: ca-1, backends: [{name: ca-1, type: builtin}]}
---
type: MeshTrafficPermission
mesh: default
name: all
spec: {from: [{targetRef: {kind: Mesh}, default: {action: Allow}}]}
"""


def fetch_release(cache: Path, out: Path) -> None:
    """Puts the programs and the units of the release into `out`."""
    programs = build_release(RELEASE, cache)
    out.mkdir()
    for name in PROGRAMS:
        shutil.copy(programs / name, out)
    for unit in UNITS:
        (out / unit).write_text(host("git", "show", f"{RELEASE}:deploy/systemd/{unit}", cwd=ROOT))


def install_release(machine: Machine) -> None:
    """The release had no packages."""
    programs, unit = (
        ("ikada-dp /mnt/envoy", UNITS[1])
        if machine.name.startswith(("web", "app", "edge"))
        else ("ikada-cp ikadactl", UNITS[0])
    )
    machine.run(
        f"cd /mnt/0.2.0; install {programs} /usr/bin/; cp {unit} /etc/systemd/system/; mkdir -p /etc/ikada; systemctl daemon-reload"
    )


def configure(node: Machine, zone: str, more: str = "") -> None:
    text = f"general: {{tlsNames: [{zone}.example.org]}}\nraft: {{advertise: '{node.name}.example.org:5690'}}\n"
    node.write("/etc/ikada/cp.yaml", text + more)


def authority(node: Machine) -> str:
    return node.run("cat /var/lib/ikada-cp/tls/kuma-cp.crt")


def join(node: Machine, member: Machine) -> None:
    node.write("/etc/ikada/join-token", member.run("ikadactl cluster join-token create"))
    node.write(
        "/etc/ikada/cp.env",
        f"IKADA_RAFT_JOIN_ADDRESSES={member.name}.example.org:5690\nIKADA_RAFT_JOIN_TOKEN_FILE=/etc/ikada/join-token",
    )
    node.run("systemctl enable --now ikada-cp")


def start_zone(zone: str, nodes: list[Machine], top: Machine) -> None:
    token = top.run(f"ikadactl generate zone-token --zone {zone} --scope cp --valid-for 24h")
    kds = "{rootCaFile: /etc/ikada/global-ca.pem, auth: {tokenPath: /etc/ikada/zone.token}}"
    for node in nodes:
        configure(
            node,
            zone,
            f"multizone: {{zone: {{name: {zone}, globalAddress: 'grpcs://global.example.org:5685', kds: {kds}}}}}",
        )
        node.write("/etc/ikada/zone.token", token)
        node.write("/etc/ikada/global-ca.pem", authority(top))
    nodes[0].run("systemctl enable --now ikada-cp")
    nodes[0].wait_for("ikadactl get mesh default")
    for node in nodes[1:]:
        join(node, nodes[0])


def start_proxy(
    machine: Machine, name: str, zone: str, node: Machine, resource: str, token: str
) -> None:
    base = f"/etc/ikada/dp/{name}"
    machine.write(f"{base}.yaml", resource)
    machine.write(f"{base}.token", token)
    machine.write("/etc/ikada/ca.pem", authority(node))
    variables = [
        f"KUMA_CONTROL_PLANE_URL=https://{zone}.example.org:5678",
        "KUMA_CONTROL_PLANE_CA_CERT_FILE=/etc/ikada/ca.pem",
    ]
    variables += [
        "KUMA_DATAPLANE_DRAIN_TIME=15s",
        *(["KUMA_DATAPLANE_PROXY_TYPE=ingress"] if "ZoneIngress" in resource else []),
    ]
    machine.write(f"{base}.env", "\n".join(variables))
    machine.run(f"chmod 600 {base}.token; systemctl enable --now ikada-dp@{name}")


def start_sidecar(machine: Machine, zone: str, node: Machine, outbounds: str = "[]") -> None:
    service = machine.name.split("-")[0]
    inbound = f"{{port: 18080, servicePort: 8080, tags: {{kuma.io/service: {service}, kuma.io/protocol: http}}}}"
    networking = f"{{address: {machine.address}, inbound: [{inbound}], outbound: {outbounds}}}"
    token = node.run(f"ikadactl generate dataplane-token --name {machine.name} --valid-for 24h")
    start_proxy(
        machine,
        service,
        zone,
        node,
        f"type: Dataplane\nmesh: default\nname: {machine.name}\nnetworking: {networking}",
        token,
    )


def upgrade_node(bed: Bed, node: Machine) -> None:
    _, install, restart = manual.steps(ROOT / PAGE, "Upgrade a cluster")
    for command in install.commands:
        bed.type(node, command)
    bed.follow(PAGE, "Move to the packages", {"cp-3": [node]})
    for command in restart.commands:
        bed.type(node, command)
    expect(
        node.run("stat -c '%F %U' /var/lib/ikada-cp") == "directory ikada",
        "the data directory did not move to the user ikada",
    )
    bed.covered.add(f"{PAGE}#Upgrade a cluster")


def downgrade(node: Machine) -> None:
    """Puts the release back, checks that it refuses the converted directory, and removes that
    directory.
    """
    node.run("apt remove -y ikada-cp ikadactl")
    install_release(node)
    refusal = node.attempt(
        "ikada-cp run --config-file /etc/ikada/cp.yaml --data-dir /var/lib/ikada-cp", timeout=60
    )
    expect(
        refusal.returncode == 1 and "format" in refusal.stderr,
        f"the release did not refuse the new format: {refusal.stderr}",
    )
    node.run("rm -r /var/lib/ikada-cp; chmod 755 /etc/ikada")


def run(bed: Bed) -> None:
    with bed.phase(f"start a global and two zones of {RELEASE}"):
        machines = bed.network.add(
            "global-1",
            "cp-1",
            "cp-2",
            "cp-3",
            "east-1",
            "edge-1",
            "web-1",
            "web-2",
            "web-3",
            "app-1",
        )
        top, *west, east, edge, web_1, web_2, web_3, app = machines
        at_once(install_release, machines)
        bed.download(machines)
        for name, nodes in (("global", [top]), ("west", west), ("east", [east])):
            bed.network.publish(name, nodes)
        configure(
            top, "global", "mode: global\nmultizone: {global: {kds: {auth: {type: zoneToken}}}}"
        )
        top.write("mesh.yaml", MESH)
        top.run("systemctl enable --now ikada-cp; ikadactl apply -f mesh.yaml")
        start_zone("west", west, top)
        start_zone("east", [east], top)
        bed.wait_until_healthy(west)
        ingress = f"{{address: {edge.address}, port: 10001, advertisedAddress: {edge.address}, advertisedPort: 10001}}"
        token = top.run("ikadactl generate zone-token --zone east --scope ingress --valid-for 24h")
        start_proxy(
            edge,
            "edge",
            "east",
            east,
            f"type: ZoneIngress\nname: edge-1\nnetworking: {ingress}",
            token,
        )
        for web, zone, node in (
            (web_1, "west", west[0]),
            (web_2, "west", west[0]),
            (web_3, "east", east),
        ):
            start_application(web)
            start_sidecar(web, zone, node)
        reference = "{{port: {}, backendRef: {{kind: MeshService, labels: {{kuma.io/display-name: web, kuma.io/zone: {}}}, port: 18080}}}}"
        start_sidecar(
            app,
            "west",
            west[0],
            f"[{reference.format(10001, 'west')}, {reference.format(10002, 'east')}]",
        )
        for port, name in ((10001, "web-1"), (10001, "web-2"), (10002, "web-3")):
            app.wait_for(f"curl -sf localhost:{port} | grep {name}")
    calls = ((app, "localhost:10001"), (app, "localhost:10002"))

    def backup(node: Machine) -> None:
        for command in manual.steps(ROOT / PAGE, "Upgrade a cluster")[0].commands:
            bed.type(node, command)

    with bed.phase("upgrade the zone east, which has one node", *calls), bed.writes([top]) as first:
        upgrade_node(bed, east)
    with bed.phase("upgrade the global", *calls), bed.writes([top]) as second:
        backup(top)
        upgrade_node(bed, top)
    with (
        bed.phase("upgrade a node of the zone west, and go back by replacing it", *calls),
        bed.writes(west, in_zone=True),
    ):
        backup(west[0])
        upgrade_node(bed, west[2])
        west[0].run("ikadactl cluster remove cp-3 --force")
        downgrade(west[2])
        join(west[2], west[0])
        bed.wait_until_healthy(west)
    with (
        bed.phase("upgrade the zone west node by node", *calls),
        bed.writes([top]) as third,
        bed.writes(west, in_zone=True),
    ):
        for node in reversed(west):
            upgrade_node(bed, node)
        expect("0.1.0" not in bed.follow(PAGE, "Verify"), "a member still has the old version")
    with bed.phase("restart the servers' old sidecars one at a time", *calls):
        for writer in (first, second, third):
            for node in (east, *west):
                writer.wait_until_synced(node)
        for web in (web_1, web_2):
            bed.type(web, "apt install -y ./ikada-dp_*.deb")
            bed.follow(PAGE, "Move to the packages", {"web-1": [web]})
            bed.type(web, "systemctl restart ikada-dp@web")
            app.wait_for(f"curl -sf localhost:10001 | grep {web.name}")
    with bed.phase("upgrade a sidecar and its Envoy with a hot restart", *calls):
        # The same version stands for a new one. dpkg runs the scripts of an upgrade, and replaces
        # the program.
        web_1.run("dpkg -i ikada-dp_*.deb")
        bed.follow(PAGE, "Upgrade a proxy")
        running = web_1.run(
            "readlink /proc/$(systemctl show -P MainPID ikada-dp@web)/exe /proc/$(pidof -s envoy)/exe"
        ).split()
        expect(
            running == ["/usr/bin/ikada-dp", "/usr/local/bin/envoy"], f"the sidecar runs {running}"
        )
    with bed.phase("go back on the global by restoring its backup", *calls):
        downgrade(top)
        top.run(
            "ikadactl cluster snapshot restore before-upgrade.ikada --data-dir /var/lib/ikada-cp; systemctl enable --now ikada-cp"
        )
        first.expect_none_lost([top])
