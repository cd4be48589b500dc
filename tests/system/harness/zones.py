"""A global control plane and its zones."""

import shutil

from .node import Node
from .ports import free_port
from .waiting import wait_until


class Zones:
    """Makes a node the global. Zones authenticate to it with zone tokens."""

    def __init__(self, global_cp: Node) -> None:
        self.global_cp = global_cp
        # The first node that was connected under each name.
        self.zones: dict[str, Node] = {}
        self.kds_port = free_port()
        # This copy of the global's certificate outlasts the global's data directory.
        self.ca = global_cp.folder / f"{global_cp.name}-ca.pem"
        global_cp.set(
            MODE="global",
            MULTIZONE_GLOBAL_KDS_GRPC_PORT=self.kds_port,
            # Kuma and earlier releases would require no token.
            MULTIZONE_GLOBAL_KDS_AUTH_TYPE="zoneToken",
            MULTIZONE_GLOBAL_KDS_ZONE_INSIGHT_FLUSH_INTERVAL="1s",
        )

    def start_global(self) -> None:
        self.global_cp.start()
        shutil.copy(self.global_cp.ca, self.ca)

    def connect(self, node: Node, zone: str, port: int | None = None) -> None:
        """Makes a node a zone from its next start on. `port` is that of a relay to the global."""
        self.zones.setdefault(zone, node)
        self.renew_token(node, zone)
        node.set(
            MULTIZONE_ZONE_NAME=zone,
            MULTIZONE_ZONE_GLOBAL_ADDRESS=f"grpcs://127.0.0.1:{port or self.kds_port}",
            MULTIZONE_ZONE_KDS_ROOT_CA_FILE=self.ca,
            MULTIZONE_ZONE_KDS_AUTH_TOKEN_PATH=node.home / "token",
        )

    def renew_token(self, node: Node, zone: str) -> None:
        flags = ["--zone", zone, "--scope=cp", "--valid-for=24h"]
        (node.home / "token").write_text(self.global_cp.ctl("generate", "zone-token", *flags))

    def add(self, zone: str, /, **settings: object) -> Node:
        """Starts a zone of one node."""
        node = Node(self.global_cp.folder, zone, **settings)
        self.connect(node, zone)
        node.start()
        return node

    def wait_for_sync(self, zone: str, path: str) -> None:
        """Waits until a zone has the resource at a path of the REST API."""
        wait_until(lambda: self.zones[zone].get(path), f"{zone} has {path}")
