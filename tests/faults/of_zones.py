"""Faults of a global and its zone `west`. Both are checked."""

import os
import shutil
from pathlib import Path

from bed import PORTS, Bed, Node, secret, until
from line import Line
from matrix import Steps, row

DISCONNECTED = "zone-disconnected IkadaZoneDisconnected"


class Zones(Bed):
    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.kds_port = next(PORTS)
        self.ca = folder / "global-ca.pem"
        self.line = Line(next(PORTS), self.kds_port)
        kds = {
            "GRPC_PORT": self.kds_port,
            "AUTH_TYPE": "zoneToken",
            "ZONE_INSIGHT_FLUSH_INTERVAL": "1s",
        }
        self.top = Node(
            folder,
            "global",
            MODE="global",
            **{f"MULTIZONE_GLOBAL_KDS_{name}": value for name, value in kds.items()},
        )
        self.west = Node(folder, "west")
        self.checked = [self.top, self.west]
        self.monitor(self.checked)
        self.top.start()
        shutil.copy(self.top.ca, self.ca)
        self.connect(self.west, "west", self.line.port)
        self.west.start()
        self.sync("first")

    def renew_token(self, node: Node, zone: str) -> None:
        (node.home / "token").write_text(
            self.top.ctl("generate", "zone-token", "--zone", zone, "--scope=cp", "--valid-for=24h")
        )

    def connect(self, node: Node, zone: str, port: int) -> None:
        self.renew_token(node, zone)
        node.set(
            MULTIZONE_ZONE_NAME=zone, MULTIZONE_ZONE_GLOBAL_ADDRESS=f"grpcs://127.0.0.1:{port}"
        )
        node.set(
            MULTIZONE_ZONE_KDS_ROOT_CA_FILE=self.ca,
            MULTIZONE_ZONE_KDS_AUTH_TOKEN_PATH=node.home / "token",
        )

    def sync(self, mesh: str) -> None:
        self.top.apply({"type": "Mesh", "name": mesh})
        until("the zone has the mesh", lambda: self.west.get(f"/meshes/{mesh}") and None)


@row(Zones, DISCONNECTED, "ikadactl zone status", may="proxies-unknown")
def zone_is_cut_off(bed: Zones) -> Steps:
    bed.line.cut()
    seen = yield
    seen.run_fix(bed.west)
    bed.line.mend()


@row(Zones, "zone-behind IkadaZoneSyncLagging", "check the network")
def line_is_too_slow(bed: Zones) -> Steps:
    bed.line.rate = 4000
    bed.top.apply(secret("large", os.urandom(500_000).hex()))
    yield
    bed.line.rate = 0


@row(Zones, "zone-unsynced IkadaResourcesNotSynced", "Correct or delete the resources")
def both_sides_write_one_secret(bed: Zones) -> Steps:
    bed.west.apply(secret("shared", "of the zone"))
    bed.top.apply(secret("shared", "of the global"))
    yield
    bed.west.delete(secret("shared", ""))


@row(Zones, "zone-token-expiring IkadaCredentialExpiring", "give this zone the new token")
def token_of_the_zone_expires(bed: Zones) -> Steps:
    (bed.west.home / "token").write_text(
        bed.top.old_token(
            "zone-token", "/global-secrets/zone-token-signing-key-1", "--zone=west", "--scope=cp"
        )
    )
    bed.west.restart()
    yield
    bed.renew_token(bed.west, "west")


@row(Zones, "zone-duplicate-name", "or stop it")
def two_clusters_have_one_name(bed: Zones) -> Steps:
    """The finding stays for three minutes after the last attempt."""
    copy = Node(bed.folder, "copy")
    bed.connect(copy, "west", bed.kds_port)
    copy.start()
    yield
    copy.kill()


@row(Zones, "zone-held IkadaZoneFrozen", "ikadactl zone confirm")
def global_is_restored(bed: Zones) -> Steps:
    backup = bed.folder / "global.ikada"
    bed.top.ctl("cluster", "snapshot", "save", backup)
    bed.sync("lost")
    bed.top.kill()
    shutil.rmtree(bed.top.data)
    bed.top.ctl("cluster", "snapshot", "restore", backup, "--data-dir", bed.top.data)
    bed.top.start()
    yield
    bed.west.ctl("zone", "confirm", "--yes")


@row(Zones, "zone-not-joined", "ikadactl zone join")
def zone_has_its_own_meshes(bed: Zones) -> Steps:
    east = Node(bed.folder, "east", MULTIZONE_ZONE_NAME="east")
    east.start()
    east.apply({"type": "Mesh", "name": "own"})
    bed.connect(east, "east", bed.kds_port)
    east.restart()
    bed.checked.append(east)
    seen = yield
    # The command waits only 30 s for the first sync, and is safe to repeat.
    until(
        "the zone has joined",
        lambda: seen.run_fix(
            east, "--global", bed.top.api, "--global-ca-cert-file", bed.ca, "--yes"
        ),
    )


@row(
    Zones,
    "proxies-unknown",
    "Set metrics.dataplane.subscriptionLimit above 0",
    may="proxy-offline IkadaProxiesOffline",
)
def insights_are_off(bed: Zones) -> Steps:
    networking = {
        "address": "127.0.0.2",
        "port": 10001,
        "advertisedAddress": "127.0.0.2",
        "advertisedPort": 10001,
    }
    ingress = {"type": "ZoneIngress", "name": "ingress", "networking": networking}
    bed.west.restart(METRICS_DATAPLANE_SUBSCRIPTION_LIMIT=0)
    bed.west.apply(ingress)
    yield
    bed.west.restart(METRICS_DATAPLANE_SUBSCRIPTION_LIMIT="")
    yield
    bed.west.ctl("delete", "zoneingress", "ingress")
