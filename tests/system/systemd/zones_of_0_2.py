"""A global and two zones of release 0.2.0, which had neither packages nor `init` and `join`."""

import contextlib
import json

from tests.system.harness import (
    Json,
)
from tests.system.harness.systemd import (
    SystemdMachine,
    in_parallel,
)

from .load import start_application
from .mesh import wait_until_healthy
from .site import Site

# The client reaches `web` in each zone at these ports.
OUTBOUNDS = {"west": 10001, "east": 10002}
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
    if machine.name.startswith(("web", "app", "edge")):
        programs = "ikada-dp /mnt/envoy"
        unit = "ikada-dp@.service"
    else:
        programs = "ikada-cp ikadactl"
        unit = "ikada-cp.service"
    machine.run(
        "cd /mnt/0.2.0",
        f"install {programs} /usr/bin/",
        f"cp {unit} /etc/systemd/system/",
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


def start_proxy(
    machine: SystemdMachine, name: str, zone: str, node: SystemdMachine, definition: str, token: str
) -> None:
    base = f"/etc/ikada/dp/{name}"
    machine.write(f"{base}.yaml", definition)
    machine.write(f"{base}.token", token)
    machine.write("/etc/ikada/ca.pem", ca_certificate(node))
    variables = [
        f"KUMA_CONTROL_PLANE_URL=https://{zone}.example.org:5678",
        "KUMA_CONTROL_PLANE_CA_CERT_FILE=/etc/ikada/ca.pem",
    ]
    variables += [
        "KUMA_DATAPLANE_DRAIN_TIME=15s",
        *(["KUMA_DATAPLANE_PROXY_TYPE=ingress"] if "ZoneIngress" in definition else []),
    ]
    machine.write(f"{base}.env", "\n".join(variables))
    machine.run(f"chmod 600 {base}.token; systemctl enable --now ikada-dp@{name}")


def start_sidecar(
    machine: SystemdMachine, zone: str, node: SystemdMachine, outbounds: str = "[]"
) -> None:
    service = machine.name.split("-")[0]
    tags = f"{{kuma.io/service: {service}, kuma.io/protocol: http}}"
    inbound = f"{{port: 18080, servicePort: 8080, tags: {tags}}}"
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


def outbound(zone: str) -> Json:
    labels = {"kuma.io/display-name": "web", "kuma.io/zone": zone}
    backend = {"kind": "MeshService", "labels": labels, "port": 18080}
    return {"port": OUTBOUNDS[zone], "backendRef": backend}


class OldZones:
    """The zone west has three nodes, two servers and the client. East has a node and a server."""

    def __init__(self, site: Site) -> None:
        self.site = site
        nodes = site.network.add("global-1", "cp-1", "cp-2", "cp-3", "east-1")
        proxies = site.network.add("edge-1", "web-1", "web-2", "web-3", "app-1")
        self.global_cp, *self.west, self.east = nodes
        self.edge, *self.west_servers, self.east_server, self.app = proxies
        in_parallel(install_release, nodes + proxies)
        site.download(nodes + proxies)
        self.start_nodes()
        self.start_ingress()
        self.start_sidecars()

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

    def start_ingress(self) -> None:
        networking = {
            "address": self.edge.address,
            "port": 10001,
            "advertisedAddress": self.edge.address,
            "advertisedPort": 10001,
        }
        definition = f"type: ZoneIngress\nname: edge-1\nnetworking: {json.dumps(networking)}"
        token = self.global_cp.run(
            "ikadactl generate zone-token --zone east --scope ingress --valid-for 24h"
        )
        start_proxy(self.edge, "edge", "east", self.east, definition, token)

    def start_sidecars(self) -> None:
        for web in self.west_servers:
            start_application(web)
            start_sidecar(web, "west", self.west[0])
        start_application(self.east_server)
        start_sidecar(self.east_server, "east", self.east)
        outbounds = json.dumps([outbound(zone) for zone in OUTBOUNDS])
        start_sidecar(self.app, "west", self.west[0], outbounds)
        for web in (*self.west_servers, self.east_server):
            self.wait_until_serving(web)

    def wait_until_serving(self, web: SystemdMachine) -> None:
        port = OUTBOUNDS["east" if web is self.east_server else "west"]
        self.app.wait_for(f"curl -sf localhost:{port} | grep {web.name}")

    def traffic(self) -> contextlib.AbstractContextManager[None]:
        """Calls both zones meanwhile. No request may fail."""
        return self.site.traffic(self.app, *(f"localhost:{port}" for port in OUTBOUNDS.values()))
