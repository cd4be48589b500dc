"""A mesh with zones, installed from the chart and the programs of the last release.

    global   One member, from the chart.
    east     Three members, two ingresses and two egresses, from the chart. It has the Pods of the
             example, and `guest`.
    west     One node, the VM `cart`, and an ingress on the VM `edge`.

The VM `bank` is outside the mesh, and `east` calls it through its egress.
"""

import json
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.system.harness import (
    ROOT,
    Json,
    Kubernetes,
    Node,
    request,
    resource,
    run,
    wait_for_success,
    wait_until,
)
from tests.system.harness.http import Response
from tests.system.harness.kubernetes import HOST, manifest
from tests.system.harness.releases import LAST_RELEASE
from tests.system.harness.sandbox import require_sandbox

from . import example
from .chart import CHART
from .helm_zone import NAME, Release
from .objects import KUMA, SYSTEM, add_namespace, mtls_spec, pods_of
from .traffic import enter_network, network_of
from .vm import Vm

WEB = "web.shop.svc.cluster.local"
WEB_FROM_WEST = "web.shop.svc.east.mesh.local"
CART = "cart.svc.west.mesh.local"
BANK = "bank.extsvc.mesh.local"
DEFAULT_RETRY = "mesh-retry-all-default"
# The name of each kind of proxy in `ikadactl inspect`, and the field with its insight.
INSIGHTS = {
    "dataplanes": "dataplaneInsight",
    "zoneingresses": "zoneIngressInsight",
    "zoneegresses": "zoneEgressInsight",
}
# The values without which the upgrade check fails. The last release behaves the same with them.
UPGRADE_STEPS = (
    "controlPlane.config.access.type=static",
    "controlPlane.envVars.IKADA_DIAGNOSTICS_PUBLIC_METRICS=true",
)


def permission(action: str, *services: str) -> Json:
    """Returns the spec of a MeshTrafficPermission. The action is `allow` or `deny`."""
    ids = [{"spiffeID": {"type": "Exact", "value": f"spiffe://default/{one}"}} for one in services]
    return {"rules": [{"default": {action: ids}}]}


def named(kind: str, name: str) -> Json:
    """Returns a reference that finds its service in every zone."""
    return {"kind": kind, "labels": {"kuma.io/display-name": name}}


def released_chart(folder: Path) -> Path:
    archive = folder / "chart.tgz"
    tree = f"{LAST_RELEASE}:{CHART.relative_to(ROOT)}"
    run("git", "archive", "--prefix=ikada/", f"--output={archive}", tree, cwd=ROOT)
    return archive


def use_cluster_dns(folder: Path) -> None:
    """Lets a thread in the network of a Pod or a VM resolve names as an application there does."""
    require_sandbox()
    files = {"resolv.conf": f"nameserver {HOST}\n", "nsswitch.conf": "hosts: files dns\n"}
    for name, text in files.items():
        (folder / name).write_text(text)
        run("mount", "--bind", folder / name, f"/etc/{name}")


class ReleasedMesh:
    """The kubelet must have the release's images, and eight volumes."""

    def __init__(self, kubernetes: Kubernetes, programs: Path) -> None:
        folder = kubernetes.folder
        self.kubernetes = kubernetes
        self.api = kubernetes.api
        self.chart = released_chart(folder)
        self.global_cp = Release(kubernetes, "global")
        self.east = Release(kubernetes)
        self.west = Node(folder, "west")
        self._set_programs_of_west(programs)
        self.cart = Vm(folder, "cart-1", programs)
        self.edge = Vm(folder, "edge-1", programs)
        self.bank = Vm(folder, "bank-1")

    def install(self) -> None:
        use_cluster_dns(self.kubernetes.folder)
        kds_address = self._install_global()
        self._apply_mesh()
        self._install_west(kds_address)
        self._install_east(kds_address)
        self._deploy_workloads()

    def restart_node_of_west(self, programs: Path) -> None:
        self._set_programs_of_west(programs)
        self.west.restart()

    def apply(self, *resources: Json) -> None:
        """Applies resources on the global."""
        text = "\n---\n".join(map(json.dumps, resources))
        command = ("ikadactl", "apply", "-f", "-")
        self.global_cp.kubectl("exec", "-i", f"{NAME}-0", "--", *command, stdin=text)

    def turn_off_retries(self) -> None:
        """Replaces the default MeshRetry. Without one, sidecars would retry failed connections."""
        never = {"http": {"numRetries": 0}, "tcp": {"maxConnectAttempt": 1}}
        to = [{"targetRef": {"kind": "Mesh"}, "default": never}]
        self.apply(resource("MeshRetry", DEFAULT_RETRY, {"to": to}))

    def network(self, caller: str) -> Path:
        if caller == "cart":
            return self.cart.network
        pods = [pod["metadata"] for pod in pods_of(self.api, caller)]
        (name,) = (pod["name"] for pod in pods if "deletionTimestamp" not in pod)
        return network_of(name)

    def call(self, caller: str, host: str) -> Response:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(enter_network, self.network(caller)).result()
            return pool.submit(request, f"http://{host}:8080").result()

    def versions(self) -> dict[str, set[str]]:
        """Returns the releases that the instances of each control plane and proxy report."""
        found = defaultdict[str, set[str]](set)
        clusters = {
            "global": self.global_cp.status(),
            "east": self.east.status(),
            "west": self.west.get("/cluster"),
        }
        for name, status in clusters.items():
            found[name] = {member.get("version", "unknown") for member in status["members"]}
        for kind, insight in INSIGHTS.items():
            for proxy in json.loads(self.global_cp.ctl("inspect", kind, "-ojson"))["items"]:
                name = proxy["name"].removeprefix("ikada-").split("-")[0]
                streams = proxy.get(insight, {}).get("subscriptions")
                tag = streams[-1]["version"]["kumaDp"]["gitTag"] if streams else "unknown"
                found[name].add(tag.removeprefix("ikada-dp-"))
        return dict(found)

    def _set_programs_of_west(self, programs: Path) -> None:
        self.west.programs = programs
        self.west.command[0] = programs / "ikada-cp"

    def _zone_token(self, zone: str) -> str:
        flags = (f"--zone={zone}", "--scope=cp", "--valid-for=24h")
        return wait_until(lambda: self.global_cp.ctl("generate", "zone-token", *flags))

    def _install_global(self) -> str:
        """Returns the address for zones."""
        self.global_cp.install(
            "controlPlane.mode=global,controlPlane.replicas=1",
            "controlPlane.externalService.enabled=true,controlPlane.externalService.type=NodePort",
            f"controlPlane.externalService.names={{{HOST}}}",
            *UPGRADE_STEPS,
            chart=self.chart,
        )
        (port,) = self.api.get(f"{self.global_cp.path}/services/ikada-external")["spec"]["ports"]
        return f"grpcs://{HOST}:{port['nodePort']}"

    def _apply_mesh(self) -> None:
        wait_until(lambda: self.global_cp.ctl("get", "meshretry", DEFAULT_RETRY, "-ojson"))
        bank = {
            "match": {"type": "HostnameGenerator", "port": 8080, "protocol": "http"},
            "endpoints": [{"address": self.bank.address, "port": 8080}],
        }
        self.apply(
            {"type": "Mesh", "name": "default", **mtls_spec()},
            resource(
                "MeshTrafficPermission", "all", permission("allow", "client_shop_svc", "cart")
            ),
            resource("MeshExternalService", "bank", bank),
        )
        self.turn_off_retries()

    def _install_west(self, kds_address: str) -> None:
        (self.west.home / "token").write_text(self._zone_token("west"))
        (self.west.home / "global.crt").write_text(self.global_cp.ca())
        self.west.set(
            MULTIZONE_ZONE_NAME="west",
            MULTIZONE_ZONE_GLOBAL_ADDRESS=kds_address,
            MULTIZONE_ZONE_KDS_ROOT_CA_FILE=self.west.home / "global.crt",
            MULTIZONE_ZONE_KDS_AUTH_TOKEN_PATH=self.west.home / "token",
            GENERAL_TLS_NAMES=HOST,
        )
        self.west.start()
        wait_until(lambda: self.west.get("/meshes/default"), "west has the mesh")
        self.cart.join(self._enroll("cart", "--port=8080/http"))
        self.edge.start_proxy(self._enroll("--ingress", "--port=10001"))

    def _enroll(self, *arguments: str) -> str:
        address = f"--cp-address=https://{HOST}:{self.west.dp_port}"
        output = wait_until(lambda: self.west.ctl("enroll", *arguments, address), "west has keys")
        return next(word for word in output.split() if word.startswith("ikada1-"))

    def _install_east(self, kds_address: str) -> None:
        add_namespace(self.api, SYSTEM)
        credentials = {"ca.crt": self.global_cp.ca(), "token": self._zone_token("east")}
        self.kubernetes.apply(manifest("v1", "Secret", "kds", SYSTEM, stringData=credentials))
        self.east.install(
            "controlPlane.zone=east,controlPlane.kdsSecret=kds",
            f"controlPlane.kdsGlobalAddress={kds_address}",
            "ingress.enabled=true,ingress.service.type=NodePort,egress.enabled=true",
            *UPGRADE_STEPS,
            chart=self.chart,
        )
        self.east.wait_for_three_voters()
        wait_until(lambda: "default" in self.api.names(f"{KUMA}/meshes"), "east has the mesh")

    def _deploy_workloads(self) -> None:
        objects = [one for one in example.objects(self.kubernetes) if one["kind"] != "Mesh"]
        apps = {one["metadata"]["name"]: one for one in objects if one["kind"] == "Deployment"}
        guest = json.loads(json.dumps(apps["stranger"]).replace("stranger", "guest"))
        # Without retries, a server must outlast its endpoint, as it must without a mesh.
        (server,) = apps["web"]["spec"]["template"]["spec"]["containers"]
        server["lifecycle"] = {"preStop": {"sleep": {"seconds": 10}}}
        wait_for_success(lambda: self.kubernetes.apply(*objects, guest), "the webhooks answer")
        flags = ("--for=condition=Available", "--timeout=10m", "--all")
        self.kubernetes.kubectl("-n", "shop", "wait", "deployment", *flags)
