"""A global and two zones of the last release, with clients that never stop calling."""

import json

from tests.system.harness import Json, resource
from tests.system.harness.systemd import SystemdMachine, in_parallel

from .load import Client, start_application
from .mesh import EAST_WEB, WEB, apply_policy, start_mesh
from .site import Site

APP = "app.svc.mesh.local:8080"
# Only the services of other zones have the zone in their names. West is named `on-prem`.
WEST_WEB = "web.svc.on-prem.mesh.local:8080"
WEST_APP = "app.svc.on-prem.mesh.local:8080"
EXTERNAL = "outside.extsvc.mesh.local:8080"
WEB_IN_ANY_ZONE = {"kuma.io/display-name": "web"}
TRANSPARENT_PROXY_UNITS = ("ikada-dp-firewall", "ikada-dp-dns")


class ReleasedZones:
    """West is the mesh of the release's Install page. It has three nodes, and both zone proxies."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.west = start_mesh(site, packages="released")
        nodes = site.network.add("global-1", "east-1")
        proxies = site.network.add("edge-1", "edge-2", "edge-3", "web-2")
        self.global_cp, self.east_node = nodes
        self.east_ingress, self.west_ingress, self.west_egress, self.east_web = proxies
        self.nodes = [*nodes, *self.west.nodes]
        self.units = {node: ["ikada-cp"] for node in self.nodes} | {
            self.east_ingress: ["ikada-dp@ingress"],
            self.west_ingress: ["ikada-dp@ingress"],
            self.west_egress: ["ikada-dp@egress"],
            self.east_web: ["ikada-dp@web", *TRANSPARENT_PROXY_UNITS],
            self.west.web: ["ikada-dp@web", *TRANSPARENT_PROXY_UNITS],
            self.west.app: ["ikada-dp@app", *TRANSPARENT_PROXY_UNITS],
        }
        site.install(nodes, proxies, packages="released")
        start_application(self.east_web)
        self.start_global()
        self.start_east()
        self.start_west_zone_proxies()
        self.start_external_service()
        self.deny_calls_from_web_to_app()
        self.clients = [
            Client(self.west.app, WEB),
            Client(self.west.app, EAST_WEB),
            Client(self.west.app, EXTERNAL),
            Client(self.east_web, WEST_WEB),
            Client(self.west.web, APP, is_denied=True),
            Client(self.east_web, WEST_APP, is_denied=True),
        ]

    def start_global(self) -> None:
        claims = "--name join --group mesh-system:admin --valid-for 1h"
        for command in (
            "ikada-cp init --global --tls-name global-1.example.org",
            f"ikadactl generate user-token {claims} > admin.token",
            "scp admin.token /var/lib/ikada-cp/tls/kuma-cp.crt cp-1:",
        ):
            self.site.command(self.global_cp, command)

        self.site.command(
            self.west.nodes[0],
            "ikadactl zone join --global https://global-1.example.org:5682 "
            "--global-ca-cert-file kuma-cp.crt --global-token-file admin.token "
            "--move-policies --yes",
        )

    def start_east(self) -> None:
        for machine, command in (
            (self.global_cp, "ikadactl enroll --zone east"),
            (self.east_node, "ikada-cp init TOKEN"),
            (self.east_node, "ikadactl enroll --ingress"),
            (self.east_ingress, "ikada-dp join TOKEN"),
            (self.east_node, "ikadactl enroll web --port 8080/http"),
            (self.east_web, "ikada-dp join TOKEN --transparent-proxy"),
        ):
            self.site.command(machine, command)
        self.west.app.wait_for(f"curl -sf {EAST_WEB}")

    def start_west_zone_proxies(self) -> None:
        for role, machine in (("ingress", self.west_ingress), ("egress", self.west_egress)):
            self.site.command(self.west.nodes[0], f"ikadactl enroll --{role}")
            self.site.command(machine, "ikada-dp join TOKEN")

    def start_external_service(self) -> None:
        """The global's machine has no sidecar, so an application on it is outside the mesh."""
        start_application(self.global_cp)
        spec = {
            "match": {"port": 8080, "protocol": "http"},
            "endpoints": [{"address": self.global_cp.address, "port": 8080}],
        }
        self.apply(resource("MeshExternalService", "outside", spec))

    def deny_calls_from_web_to_app(self) -> None:
        deny = [{"spiffeID": {"type": "Exact", "value": "spiffe://default/web"}}]
        spec = {"rules": [{"default": {"deny": deny}}]}
        apply_policy(self.global_cp, "MeshTrafficPermission", "app", spec)

    def apply(self, written: Json) -> None:
        self.global_cp.write("resource.json", json.dumps(written))
        self.global_cp.run("ikadactl apply -f resource.json")

    def change_a_route(self, stage: str) -> None:
        """Writes a policy on the global, and waits until it changes the calls of each sidecar."""
        header = {"set": [{"name": "x-stage", "value": stage}]}
        modifier = {"type": "ResponseHeaderModifier", "responseHeaderModifier": header}
        rule = {
            "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
            "default": {"filters": [modifier]},
        }
        to = {"targetRef": {"kind": "MeshService", "labels": WEB_IN_ANY_ZONE}, "rules": [rule]}
        self.apply(resource("MeshHTTPRoute", "stage", {"to": [to]}))
        for machine in self.sidecars():
            for target in (WEB, WEST_WEB if machine is self.east_web else EAST_WEB):
                machine.wait_for(f"curl -sfi --max-time 10 {target} | grep 'x-stage: {stage}'")

    def add_a_service(self, name: str) -> None:
        """Writes a service on the global, which each sidecar must load on first use.

        Its only instance is in the east, so the ingress there must learn of it too.
        """
        spec = {
            "selector": {
                "meshService": {"matchLabels": WEB_IN_ANY_ZONE | {"kuma.io/zone": "east"}}
            },
            "ports": [{"port": 8080, "appProtocol": "http"}],
        }
        self.apply(resource("MeshMultiZoneService", name, spec))
        for machine in self.sidecars():
            machine.wait_for(f"curl -sf --max-time 10 {name}.mzsvc.mesh.local:8080 | grep web-2")

    def sidecars(self) -> list[SystemdMachine]:
        return [self.west.app, self.west.web, self.east_web]

    def check_requests(self) -> None:
        """Fails if a request has failed since the last check, or a denied one got through."""
        in_parallel(Client.wait_for_progress, self.clients)
        self.site.check_requests(self.clients)
