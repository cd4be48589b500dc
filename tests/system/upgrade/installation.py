"""A global and two zones of the last release, which store the examples of its manual.

Pages contradict each other, so each gets a mesh. That mesh starts as the quick start leaves it,
and has these further proxies:

    running      In `east`. It is connected, so it gets what only `ikada-dp` gets.
    transparent  In `east`. It reaches all services.
    edge-1       In `east`. It is a builtin gateway.
    web-v2       In `east`. It is only an endpoint.
    web          In `west`. It is only an endpoint.

An ingress runs in `west`, and an egress in `east`. All running proxies are the `ikada-dp` under
test, before and after the upgrade, so each difference comes from the nodes or from `ikadactl`.
"""

import json
import re
import sys
import time
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from tests.system.harness import (
    KUMA_DEFAULT_MESH,
    PROGRAMS,
    Json,
    Node,
    Process,
    Sidecar,
    Zones,
    dataplane,
    free_port,
    inbound,
    run,
    wait_until,
)
from tests.system.harness.certificates import IS_CA, IS_NOT_CA, new_certificate
from tests.system.harness.resources import secret

from .examples import released_examples

QUICK_START = "start-quick-start"
WITHOUT_MESH = ("Zone", "AccessRole", "AccessRoleBinding", "AccessAudit", "HostnameGenerator")
LEGACY_POLICIES = ("TrafficPermission", "TrafficRoute", "Retry")
ONLY_ON_GLOBAL = ("Mesh", "Secret", "MeshMultiZoneService", "MeshIdentity", *LEGACY_POLICIES)
# The cluster's status counts a proxy as absent after this time.
ABSENCE_SECONDS = 20
WEB_PORT = 18080
SETTINGS = {
    **KUMA_DEFAULT_MESH,
    "XDS_SERVER_DATAPLANE_STATUS_FLUSH_INTERVAL": "1s",
    "ACCESS_TYPE": "rbac",
    "XDS_DATAPLANE_DEREGISTRATION_DELAY": "1h",
}


def moved_to(mesh: str, example: Json) -> Json:
    text = re.sub(r'(spiffe://|"kuma.io/mesh": ")default', rf"\1{mesh}", json.dumps(example))
    moved: Json = json.loads(text)
    return moved | {"name" if moved["type"] == "Mesh" else "mesh": mesh}


def belongs_to_zone(example: Json) -> bool:
    """A policy of the global would not find the services and proxies that it names."""
    return example["type"] not in ONLY_ON_GLOBAL and example["name"] != "allow-all"


def of_zone(example: Json) -> Json:
    return example | {"labels": example.get("labels", {}) | {"kuma.io/origin": "zone"}}


def workload(name: str, service: str, address: str, **networking: object) -> Json:
    inbounds = [inbound(service, WEB_PORT, serviceAddress="127.0.0.1", servicePort=8080)]
    labels = {"app": service, "kuma.io/workload": service}
    return dataplane(name, address, inbounds, **networking) | {"labels": labels}


def further_proxies() -> list[Json]:
    redirection = {"redirectPortInbound": 15006, "redirectPortOutbound": 15001}
    gateway = {"type": "BUILTIN", "tags": {"kuma.io/service": "edge"}}
    return [
        workload("transparent", "batch", "127.0.0.4", transparentProxying=redirection),
        dataplane("edge-1", "127.0.0.6", [], gateway=gateway),
    ]


def secrets_of_the_manual(folder: Path) -> list[Json]:
    ca = new_certificate(folder, "corp", IS_CA, "keyUsage=critical,keyCertSign,cRLSign")
    shop = new_certificate(folder, "shop", IS_NOT_CA, "subjectAltName=DNS:shop.example.com")
    return [*ca.secrets("corp"), secret("shop-tls", shop.text())]


def use_programs(node: Node, programs: Path) -> None:
    node.programs = programs
    node.command[0] = programs / "ikada-cp"


class ExampleInstallation:
    def __init__(self, folder: Path, programs: Path) -> None:
        self.examples = released_examples()
        self.secrets = secrets_of_the_manual(folder)
        self.nodes = [Node(folder, name, **SETTINGS) for name in ("global", "east", "west")]
        self.global_cp, self.east, self.west = self.nodes
        self.zones = Zones(self.global_cp)
        # A sidecar whose application does not listen leaves its service.
        self.application = Process(folder, "app", sys.executable, "-m", "http.server", 8080)
        # For each mesh, a file with what `east` has stored, and two changes.
        self.files: dict[str, Path] = {}
        self.offline: list[Json] = []
        self.proxies: list[Sidecar] = []
        self.started_at = datetime.now(UTC)
        for node in self.nodes:
            node.use_memory_disk()
            use_programs(node, programs)

    def start(self) -> None:
        # An access log of the manual is in this folder.
        run("mount", "-t", "tmpfs", "tmpfs", "/var/log")
        Path("/var/log/ikada-dp").mkdir()
        self.application.launch()

        self.zones.start_global()
        for node in (self.east, self.west):
            self.zones.connect(node, node.name)
            node.start()
            self.zones.wait_for_sync(node.name, "/meshes/default")

        for page, examples in self.examples.items():
            self._store(page, examples)
        self._import_insights()

        self._add_zone_proxy(self.east, "egress")
        self._add_zone_proxy(
            self.west, "ingress", advertisedAddress="127.0.0.9", advertisedPort=10001
        )
        for proxy in self.proxies:
            proxy.launch()

    def upgrade(self) -> None:
        self._import_insights()
        self.started_at = datetime.now(UTC)
        for node in self.nodes:
            use_programs(node, PROGRAMS)
            node.restart()
        time.sleep(ABSENCE_SECONDS)

    def wait_for_proxies(self) -> None:
        """Waits until each proxy has connected to the process that now runs."""
        for proxy in self.proxies:
            has_connected = partial(self._has_connected, proxy)
            proxy.wait_while_running(has_connected, f"{proxy.name} has connected")

    def _has_connected(self, proxy: Sidecar) -> bool:
        kind = proxy.dataplane["type"]
        path = f"/meshes/{proxy.name}/dataplanes/running"
        if kind != "Dataplane":
            path = f"/{kind.lower()}es/{proxy.name}"
        insight = proxy.node.get(f"{path}/_overview").get(f"{kind[0].lower()}{kind[1:]}Insight", {})
        times = [one["connectTime"] for one in insight.get("subscriptions", [])]
        return any(datetime.fromisoformat(one) > self.started_at for one in times)

    def _store(self, mesh: str, examples: list[Json]) -> None:
        for example in examples:
            if example["type"] in WITHOUT_MESH:
                self.global_cp.apply_batch(example)
        in_mesh = [one for one in examples if one["type"] not in WITHOUT_MESH]
        if not in_mesh:
            return

        layers = [*self.examples[QUICK_START], *self.secrets, *further_proxies(), *in_mesh]
        moved = [moved_to(mesh, one) for one in layers]
        latest = {(one["type"], one["name"]): one for one in moved}.values()
        in_zone = [of_zone(one) for one in latest if belongs_to_zone(one)]
        self.global_cp.apply_batch(*(one for one in latest if not belongs_to_zone(one)))
        for zone in self.zones.zones:
            self.zones.wait_for_sync(zone, f"/meshes/{mesh}")
        self.east.apply(*in_zone)
        self.offline += [one for one in in_zone if one["type"] == "Dataplane"]

        # That page previews a denial and a broken route, so `diff` has something to say.
        previewed = self.examples["operate-history"][:2]
        changes = [of_zone(moved_to(mesh, one)) for one in previewed]
        file = self.east.write_resources(*in_zone, *(one for one in changes if one not in in_zone))
        self.files[mesh] = file.rename(file.with_stem(mesh))

        self.east.apply_batch(moved_to(mesh, workload("web-v2", "web-v2", "127.0.0.5")))
        self.west.apply_batch(moved_to(mesh, workload("web", "web", "127.0.0.7")))
        self._add_sidecar(mesh)

    def _import_insights(self) -> None:
        """A node shows the configuration of a proxy only if that has an insight.

        An imported one says that the proxy has just left, and that it has no features.
        """
        insights = [
            {"type": "DataplaneInsight", "mesh": one["mesh"], "name": one["name"]}
            for one in self.offline
        ]
        self.east.fetch("/_import", "POST", {"resources": insights})

    def _add_sidecar(self, mesh: str) -> None:
        address = f"127.0.1.{len(self.proxies) + 1}"
        web = {"kind": "MeshService", "name": "web", "port": WEB_PORT}
        target: Json = {"backendRef": web}
        if "meshServices" not in self.east.get(f"/meshes/{mesh}"):
            target = {"tags": {"kuma.io/service": "web"}}
        outbounds = [{"address": address, "port": 10000, **target}]
        running = workload(
            "running", "web", address, outbound=outbounds, admin={"port": free_port()}
        )
        tags = ("--tag=kuma.io/service=web", "--tag=kuma.io/protocol=http")
        claims = ("dataplane-token", f"--mesh={mesh}", "--label=app=web", "--workload=web", *tags)
        self._add_proxy(self.east, moved_to(mesh, running), "dataplane", claims)

    def _add_zone_proxy(self, node: Node, role: str, **networking: object) -> None:
        port = networking.get("advertisedPort", 10002)
        networking |= {"address": "127.0.0.9", "port": port, "admin": {"port": free_port()}}
        definition = {"type": f"Zone{role.title()}", "name": role, "networking": networking}
        claims = ("zone-token", f"--zone={node.name}", f"--scope={role}")
        self._add_proxy(node, definition, role, claims)

    def _add_proxy(self, node: Node, definition: Json, role: str, claims: tuple[str, ...]) -> None:
        flags = (f"--proxy-type={role}", "--dataplane-token-file=token")
        name = definition.get("mesh", role)
        proxy = Sidecar(node, definition, *flags, name=name, with_token=False)
        token = wait_until(lambda: self.global_cp.ctl("generate", *claims, "--valid-for=24h"))
        proxy.token.write_text(token)
        self.proxies.append(proxy)
