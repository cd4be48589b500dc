"""A global and the zones `east` and `west` on VMs, each of which is Kuma or Ikada."""

from tests.system.harness import Node, free_port

from .kuma_node import KumaNode
from .kumactl import StockKumactl
from .vm_calls import ExpectedCall
from .vm_zone import VmZone, mesh_without_retries, permission


def configure_global(node: Node) -> int:
    """Returns the port for zones. An Ikada exempts both zones from its tokens."""
    port = free_port()
    node.set(
        MODE="global",
        DEFAULTS_SKIP_MESH_CREATION="true",
        MULTIZONE_GLOBAL_KDS_GRPC_PORT=port,
        MULTIZONE_GLOBAL_KDS_ZONE_INSIGHT_FLUSH_INTERVAL="1s",
        MULTIZONE_GLOBAL_KDS_AUTH_TYPE="zoneToken",
        MULTIZONE_GLOBAL_KDS_AUTH_EXEMPT_ZONES="east=127.0.0.0/8,west=127.0.0.0/8",
    )
    return port


class MixedZones:
    """The clients of each zone call `web` of the other zone, through a stock ingress."""

    def __init__(self, global_cp: Node, east: Node, west: Node, mesh_services: str) -> None:
        self.global_cp = global_cp
        self.kds_port = configure_global(global_cp)
        self.kds_address = f"grpcs://127.0.0.1:{self.kds_port}"
        global_cp.start()
        self.kumactl = StockKumactl(global_cp)
        self.kumactl.apply(mesh_without_retries(mesh_services), permission())

        self.east = self.start_zone(east)
        self.west = self.start_zone(west)

        # The outcome of these never changes.
        self.calls: list[ExpectedCall] = []
        self.guest_calls: list[ExpectedCall] = []
        for zone, other in ((self.east, self.west), (self.west, self.east)):
            targets = [other.by_reference]
            if mesh_services != "Exclusive":
                targets.append(other.by_tag)
            self.calls += zone.start_client("client", *targets)
            self.calls += zone.start_client("stranger", *targets)
            self.guest_calls += zone.start_client("guest", *targets)

    def start_zone(self, node: Node) -> VmZone:
        node.set(
            MULTIZONE_ZONE_NAME=node.name,
            MULTIZONE_ZONE_GLOBAL_ADDRESS=self.kds_address,
            MULTIZONE_ZONE_KDS_ROOT_CA_FILE=self.global_cp.ca,
        )
        node.start()

        zone = VmZone(node, node.name)
        zone.start_ingress(self.kumactl)
        zone.is_stock = isinstance(node, KumaNode)
        zone.start_web()
        return zone
