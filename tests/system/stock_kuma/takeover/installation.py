"""Kuma's global, its zone `east` from the chart, and its Universal zone `west` with clients."""

import json

from tests.system.harness import (
    Json,
    Kubelet,
    Process,
    Sidecar,
    dataplane,
    free_port,
    inbound,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.kubelet import BUSYBOX
from tests.system.harness.kubernetes import HOST
from tests.system.harness.load_balancer import LoadBalancer
from tests.system.kubernetes.gateway_api_suite import OLDEST_CRDS
from tests.system.kubernetes.objects import KUMA, SYSTEM, add_namespace, pods_of
from tests.system.stock_kuma.kuma_dp import use_kuma_dp
from tests.system.stock_kuma.kuma_node import KumaNode
from tests.system.stock_kuma.kumactl import StockKumactl
from tests.system.stock_kuma.programs import KUMA_CHART

from . import images, workloads

KDS_PORT = 5685
GLOBAL_ADDRESS = f"grpcs://{HOST}:{KDS_PORT}"
# Each mesh's client in `west` has its outbound to `web` at this address.
WEST_ADDRESSES = {"legacy": "127.0.0.3", "default": "127.0.0.4"}
SIDECAR_PREFIX = "KUMA_RUNTIME_KUBERNETES_INJECTOR_SIDECAR_CONTAINER"

CHART_VALUES = {
    "global": {"image": {"registry": images.REGISTRY, "tag": images.TAG}},
    "controlPlane": {
        "zone": "east",
        "kdsGlobalAddress": GLOBAL_ADDRESS,
        "tls": {"kdsZoneClient": {"skipVerify": True}},
        "resources": {"requests": {"cpu": "50m"}, "limits": {"memory": "1Gi"}},
        "envVars": {
            "KUMA_REPORTS_ENABLED": "false",
            # Kuma exits if a busy machine keeps it from renewing its lease.
            "KUMA_RUNTIME_KUBERNETES_LEADER_ELECTION_LEASE_DURATION": "50s",
            "KUMA_RUNTIME_KUBERNETES_LEADER_ELECTION_RENEW_DEADLINE": "45s",
            f"{SIDECAR_PREFIX}_DRAIN_TIME": "5s",
            f"{SIDECAR_PREFIX}_STARTUP_PROBE_FAILURE_THRESHOLD": "120",
        },
    },
    "ingress": {"enabled": True, "drainTime": "15s"},
    "egress": {"enabled": True, "drainTime": "15s"},
}


class KumaInstallation:
    def __init__(self, kubelet: Kubelet) -> None:
        self.kubelet = kubelet
        self.kubernetes = kubelet.kubernetes
        self.api = self.kubernetes.api
        self.folder = kubelet.folder
        self.global_node = KumaNode(
            self.folder,
            "global",
            MODE="global",
            MULTIZONE_GLOBAL_KDS_GRPC_PORT=KDS_PORT,
            DEFAULTS_SKIP_MESH_CREATION="true",
        )
        self.west = KumaNode(
            self.folder,
            "west",
            MULTIZONE_ZONE_NAME="west",
            MULTIZONE_ZONE_GLOBAL_ADDRESS=GLOBAL_ADDRESS,
            MULTIZONE_ZONE_KDS_TLS_SKIP_VERIFY="true",
        )

    def start(self) -> None:
        self._start_global()
        self._install_east()
        self._start_external_server()
        self._start_west()
        self._deploy_workloads()

    def creation_times_on_global(self, *kinds: str) -> dict[str, str]:
        """Lists the resources of `east`. One that was deleted and sent again has a new time."""
        return {
            f"{kind}/{one['name']}": one["creationTime"]
            for kind in kinds
            for one in self.global_node.get(f"/{kind}")["items"]
            if one["labels"].get("kuma.io/zone") == "east"
        }

    def _start_global(self) -> None:
        self.global_node.start()
        StockKumactl(self.global_node).apply(*workloads.global_resources())

    def _install_east(self) -> None:
        images.load_kuma_images(self.kubelet)
        LoadBalancer(self.kubernetes).start()
        self.kubernetes.kubectl("create", "-f", OLDEST_CRDS)
        self.kubernetes.kubectl(
            "wait", "--for=condition=Established", "crd", "--all", "--timeout=5m"
        )

        # The chart's hook would set this label, and needs an image of kubectl.
        add_namespace(self.api, SYSTEM, {"kuma.io/sidecar-injection": "false"})
        values = self.folder / "kuma-values.json"
        values.write_text(json.dumps(CHART_VALUES))
        flags = (f"--values={values}", "--no-hooks", "--wait", "--timeout=10m")
        self.kubernetes.helm("install", "kuma", KUMA_CHART, "-n", SYSTEM, *flags)

        meshes = set(workloads.MESH_OF_NAMESPACE.values())
        wait_until_equal(lambda: self.api.names(f"{KUMA}/meshes"), meshes, "east has the meshes")

    def _start_external_server(self) -> None:
        address = f"{HOST}:{workloads.EXTERNAL_PORT}"
        server = Process(self.folder, "outside", BUSYBOX, "httpd", "-f", "-p", address)
        (server.home / "index.html").write_text("outside answers")
        server.launch()

    def _start_west(self) -> None:
        self.west.launch()
        self._start_west_client("legacy", {"tags": {"kuma.io/service": "web_legacy_svc_8080"}})

        labels = {"kuma.io/display-name": "web", "kuma.io/zone": "east"}
        reference = {"kind": "MeshService", "labels": labels, "port": 8080}
        self._start_west_client("default", {"backendRef": reference})
        self._start_west_egress()

    def _start_west_client(self, mesh: str, destination: Json) -> None:
        key = f"/meshes/{mesh}/secrets/dataplane-token-signing-key-{mesh}-1"
        self.west.wait_while_running(lambda: self.west.get(key), "west can issue tokens")

        address = WEST_ADDRESSES[mesh]
        remote = dataplane(
            f"remote-{mesh}",
            address,
            [inbound("remote", free_port())],
            outbound=[{"address": address, "port": 8080, **destination}],
            admin={"port": free_port()},
        )
        client = Sidecar(self.west, remote | {"mesh": mesh})
        use_kuma_dp(client)
        client.launch()

    def _start_west_egress(self) -> None:
        networking = {"address": HOST, "port": free_port(), "admin": {"port": free_port()}}
        resource = {"type": "ZoneEgress", "name": "west-egress", "networking": networking}
        flags = ("--proxy-type=egress", "--dataplane-token-file=token")
        egress = Sidecar(self.west, resource, *flags, with_token=False)

        claims = {"zone": "west", "scope": ["egress"], "validFor": "24h"}
        egress.token.write_text(self.global_node.fetch("/tokens/zone", "POST", claims))
        use_kuma_dp(egress)
        egress.launch()

    def _deploy_workloads(self) -> None:
        objects = [
            one
            for namespace in workloads.MESH_OF_NAMESPACE
            for one in workloads.applications(namespace)
        ]
        self.kubernetes.apply(*objects, *workloads.gateways_and_routes())

        wait_until(
            lambda: all(pods_of(self.api, app, namespace) for namespace, app in workloads.GATEWAYS),
            "the gateways are deployed",
        )
        self.kubernetes.kubectl(
            "wait", "-A", "--for=condition=Available", "--timeout=5m", "deploy", "--all"
        )
