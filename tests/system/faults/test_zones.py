"""Faults of a global and its zone `west`. `ikadactl check` runs on both."""

import os
import re
import shutil
from pathlib import Path

import pytest

from tests.system.harness import Cluster, Node, Zones, run, secret, wait_for_success, wait_until

from .clocks import expiring_token
from .matrix import row
from .monitoring import Monitor
from .relay import Relay

pytestmark = pytest.mark.sandbox(renew_after_failure=True)
DISCONNECTED = "zone-disconnected IkadaZoneDisconnected"


def new_node(folder: Path, name: str, /, **settings: object) -> Node:
    node = Node(folder, name, **settings)
    node.use_memory_disk()
    return node


def sync_mesh(zones: Zones, name: str) -> None:
    zones.global_cp.apply({"type": "Mesh", "name": name})
    zones.wait_for_sync("west", f"/meshes/{name}")


@pytest.fixture(scope="module")
def zones(folder: Path) -> Zones:
    started = Zones(new_node(folder, "global"))
    started.start_global()
    return started


@pytest.fixture(scope="module")
def relay(zones: Zones) -> Relay:
    return Relay(zones.kds_port)


@pytest.fixture(scope="module", autouse=True)
def west(folder: Path, zones: Zones, relay: Relay, monitor: Monitor) -> Node:
    node = new_node(folder, "west")
    monitor.start([zones.global_cp, node])
    zones.connect(node, "west", relay.port)
    node.start()
    sync_mesh(zones, "first")
    monitor.wait_until_ready()
    return node


@row(DISCONNECTED, fix="ikadactl zone status", may_raise="proxies-unknown")
def test_zone_is_cut_off(relay, west, fault):
    relay.cut()
    fault.wait_until_reported()
    fault.run_printed_fix(west)
    relay.restore()
    fault.wait_until_cleared()


@row(DISCONNECTED, fix="clamp the TCP MSS", may_raise="proxies-unknown zone-unknown")
def test_link_loses_large_packets(zones, fault):
    """The zone connects again and again, and never gets the Secret."""
    large = ["-m", "length", "--length", "4000:65535"]
    rule = ["INPUT", "-p", "tcp", "--sport", zones.kds_port, *large, "-j", "DROP"]
    run("iptables", "-A", *rule)
    zones.global_cp.apply(secret("certificate", os.urandom(10_000).hex()))

    def names_the_link() -> bool:
        return "loses large packets" in zones.global_cp.ctl("check", check=False)

    wait_until(names_the_link, "check on the global names the link")
    fault.wait_until_reported()
    assert re.search(r"^ikada_zone_connected\{.*\} 0$", zones.global_cp.metrics(), re.MULTILINE)
    zones.global_cp.ctl_exiting(3, "inspect", "zones", "--check")

    run("iptables", "-D", *rule)
    fault.wait_until_cleared()


@row("zone-behind IkadaZoneSyncLagging", fix="check the network", may_raise="zone-unknown")
def test_kds_connection_is_too_slow(zones, relay, fault):
    relay.rate = 4000
    zones.global_cp.apply(secret("large", os.urandom(500_000).hex()))
    fault.wait_until_reported()
    relay.rate = 0
    fault.wait_until_cleared()


@row("zone-unknown", fix="check the network")
def test_zone_answers_late(relay, fault):
    relay.delay = 6
    fault.wait_until_reported()
    relay.delay = 0
    fault.wait_until_cleared()


@row(
    "zone-degraded member-down IkadaClusterDegraded",
    fix="Run `ikadactl check` in the zone",
    may_raise="IkadaMemberUnreachable",
)
def test_member_of_the_zone_is_down(folder, zones, relay, west, fault):
    second = new_node(folder, "west-2")
    zones.connect(second, "west", relay.port)
    Cluster.join(west, second)
    second.kill()
    fault.wait_until_reported()
    west.ctl("cluster", "remove", "west-2")
    fault.wait_until_cleared()


@row("zone-unsynced IkadaResourcesNotSynced", fix="Correct or delete the resources")
def test_both_sides_write_one_secret(zones, west, fault):
    west.apply(secret("shared", "of the zone"))
    zones.global_cp.apply(secret("shared", "of the global"))
    fault.wait_until_reported()
    west.delete(secret("shared", ""))
    fault.wait_until_cleared()


@row("zone-token-expiring IkadaCredentialExpiring", fix="give this zone the new token")
def test_token_of_the_zone_expires(zones, west, fault):
    (west.home / "token").write_text(
        expiring_token(
            zones.global_cp,
            "zone-token",
            "/global-secrets/zone-token-signing-key-1",
            "--zone=west",
            "--scope=cp",
        )
    )
    west.restart()
    fault.wait_until_reported()
    zones.renew_token(west, "west")
    fault.wait_until_cleared()


@row("zone-duplicate-name", fix="or stop it")
def test_two_clusters_have_one_name(zones, folder, fault):
    """The finding stays for three minutes after the last attempt."""
    copy = new_node(folder, "copy")
    zones.connect(copy, "west")
    copy.start()
    fault.wait_until_reported()
    copy.kill()
    fault.wait_until_cleared()


@row("zone-held IkadaZoneFrozen", fix="ikadactl zone confirm")
def test_global_is_restored(zones, folder, west, fault):
    backup = folder / "global.ikada"
    zones.global_cp.ctl("cluster", "snapshot", "save", backup)
    sync_mesh(zones, "lost")
    zones.global_cp.kill()
    shutil.rmtree(zones.global_cp.data)
    zones.global_cp.ctl(
        "cluster", "snapshot", "restore", backup, "--data-dir", zones.global_cp.data
    )
    zones.global_cp.start()
    fault.wait_until_reported()
    west.ctl("zone", "confirm", "--yes")
    fault.wait_until_cleared()


@row("zone-not-joined", fix="ikadactl zone join")
def test_zone_has_its_own_meshes(zones, folder, monitor, fault):
    east = new_node(folder, "east", MULTIZONE_ZONE_NAME="east")
    east.start()
    east.apply({"type": "Mesh", "name": "own"})
    zones.connect(east, "east")
    east.restart()
    monitor.checked.append(east)
    fault.wait_until_reported()
    # The command waits only 30 s for the first sync, and is safe to repeat.
    wait_for_success(
        lambda: fault.run_printed_fix(
            east, "--global", zones.global_cp.api, "--global-ca-cert-file", zones.ca, "--yes"
        ),
        "the zone has joined",
    )
    fault.wait_until_cleared()


@row(
    "proxies-unknown",
    fix="Set metrics.dataplane.subscriptionLimit above 0",
    may_raise="proxy-offline IkadaProxiesOffline",
)
def test_insights_are_off(west, fault):
    networking = {
        "address": "127.0.0.2",
        "port": 10001,
        "advertisedAddress": "127.0.0.2",
        "advertisedPort": 10001,
    }
    ingress = {"type": "ZoneIngress", "name": "ingress", "networking": networking}
    west.restart(METRICS_DATAPLANE_SUBSCRIPTION_LIMIT=0)
    west.apply(ingress)
    fault.wait_until_reported()
    west.restart(METRICS_DATAPLANE_SUBSCRIPTION_LIMIT="")
    fault.wait_until_cleared()
    west.ctl("delete", "zoneingress", "ingress")
