"""A global and two zones of release 0.2.0, which had neither packages nor `init` and `join`."""

from tests.system.harness.systemd import (
    SystemdMachine,
    in_parallel,
)

from .mesh import wait_until_healthy
from .site import Site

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


def install_release(machine: SystemdMachine) -> None:
    machine.run(
        "cd /mnt/0.2.0",
        "install ikada-cp ikadactl /usr/bin/",
        "cp ikada-cp.service /etc/systemd/system/",
        "mkdir -p /etc/ikada",
        "systemctl daemon-reload",
    )


def configure(node: SystemdMachine, zone: str, more: str = "") -> None:
    text = (
        f"general: {{tlsNames: [{zone}.example.org]}}\n"
        f"raft: {{advertise: '{node.name}.example.org:5690'}}\n"
    )
    node.write("/etc/ikada/cp.yaml", text + more)


def ca_certificate(node: SystemdMachine) -> str:
    return node.run("cat /var/lib/ikada-cp/tls/kuma-cp.crt")


def join_cluster(node: SystemdMachine, member: SystemdMachine) -> None:
    node.write("/etc/ikada/join-token", member.run("ikadactl cluster join-token create"))
    node.write(
        "/etc/ikada/cp.env",
        f"IKADA_RAFT_JOIN_ADDRESSES={member.name}.example.org:5690\n"
        "IKADA_RAFT_JOIN_TOKEN_FILE=/etc/ikada/join-token",
    )
    node.run("systemctl enable --now ikada-cp")


def start_zone(zone: str, nodes: list[SystemdMachine], global_cp: SystemdMachine) -> None:
    token = global_cp.run(f"ikadactl generate zone-token --zone {zone} --scope cp --valid-for 24h")
    kds = "{rootCaFile: /etc/ikada/global-ca.pem, auth: {tokenPath: /etc/ikada/zone.token}}"
    for node in nodes:
        configure(
            node,
            zone,
            f"multizone: {{zone: {{name: {zone}, "
            f"globalAddress: 'grpcs://global.example.org:5685', kds: {kds}}}}}",
        )
        node.write("/etc/ikada/zone.token", token)
        node.write("/etc/ikada/global-ca.pem", ca_certificate(global_cp))
    nodes[0].run("systemctl enable --now ikada-cp")
    nodes[0].wait_for("ikadactl get mesh default")
    for node in nodes[1:]:
        join_cluster(node, nodes[0])


class OldZones:
    """The zone west has three nodes, and east has one."""

    def __init__(self, site: Site) -> None:
        self.site = site
        nodes = site.network.add("global-1", "cp-1", "cp-2", "cp-3", "east-1")
        self.global_cp, *self.west, self.east = nodes
        in_parallel(install_release, nodes)
        site.download(nodes)
        self.start_nodes()

    def start_nodes(self) -> None:
        self.site.network.publish("global", [self.global_cp])
        self.site.network.publish("west", self.west)
        self.site.network.publish("east", [self.east])
        settings = "mode: global\nmultizone: {global: {kds: {auth: {type: zoneToken}}}}"
        configure(self.global_cp, "global", settings)
        self.global_cp.write("mesh.yaml", MESH)
        self.global_cp.run("systemctl enable --now ikada-cp", "ikadactl apply -f mesh.yaml")
        start_zone("west", self.west, self.global_cp)
        start_zone("east", [self.east], self.global_cp)
        wait_until_healthy(self.west)
