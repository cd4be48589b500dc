"""Rejected proxies and the timeline of events, in the zone `west` and on its global."""

import json
import ssl
from functools import partial
from pathlib import Path

import pytest

from tests.system.harness import (
    Cluster,
    Json,
    Node,
    Sidecar,
    Zones,
    free_port,
    request,
    wait_until,
    wait_until_equal,
)

from .clocks import signed_token
from .matrix import row
from .monitoring import Monitor
from .relay import Relay

pytestmark = pytest.mark.sandbox(renew_after_failure=True)


def events(node: Node, *flags: str) -> list[Json]:
    """Returns the events, oldest first."""
    return list(reversed(json.loads(node.ctl("events", "-o", "json", *flags))["items"]))


def kinds(node: Node, *flags: str) -> list[str]:
    return [event["kind"] for event in events(node, *flags)]


@pytest.fixture(scope="module")
def zones(folder: Path) -> Zones:
    started = Zones(Node(folder, "global"))
    started.global_cp.use_memory_disk()
    started.start_global()
    return started


@pytest.fixture(scope="module")
def relay(zones: Zones) -> Relay:
    return Relay(zones.kds_port)


@pytest.fixture(scope="module", autouse=True)
def west(folder: Path, zones: Zones, relay: Relay, monitor: Monitor) -> Node:
    node = Node(folder, "west", XDS_DATAPLANE_DEREGISTRATION_DELAY="3s")
    node.use_memory_disk()
    monitor.start([zones.global_cp, node])
    zones.connect(node, "west", relay.port)
    node.start()
    zones.global_cp.apply({"type": "Mesh", "name": "first"})
    zones.wait_for_sync("west", "/meshes/first")
    monitor.wait_until_ready()
    return node


@row("proxy-refused", fix="Give the proxy a valid token")
def test_token_of_the_only_ingress_has_expired(zones, west, fault):
    global_cp = zones.global_cp
    port = free_port()
    networking = {"address": "127.0.0.1", "port": port, "admin": {"port": free_port()}}
    networking |= {"advertisedAddress": "127.0.0.1", "advertisedPort": port}
    definition = {"type": "ZoneIngress", "name": "edge", "networking": networking}
    ingress = Sidecar(west, definition, "--proxy-type=ingress", with_token=False)
    ingress.command.append(f"--dataplane-token-file={ingress.token}")
    scope = ["--zone=west", "--scope=ingress"]
    valid = global_cp.ctl("generate", "zone-token", *scope, "--valid-for=24h")
    ingress.token.write_text(valid)
    ingress.start()
    wait_until_equal(lambda: kinds(global_cp, "--name=edge"), ["zone-proxy-joined"], "it joined")
    ingress.stop()
    wait_until(lambda: "zone-proxy-deleted" in kinds(global_cp), "its resource is deleted")

    key = "/global-secrets/zone-token-signing-key-1"
    ingress.token.write_text(signed_token(global_cp, "zone-token", key, "-400d", *scope))
    ingress.launch()
    fault.wait_until_reported()
    for node in (west, global_cp):
        [finding] = wait_until(node.findings, "each control plane reports it")
        assert finding["severity"] == "critical"
        assert 'ZoneIngress "edge"' in finding["subject"]
        assert "its token expired at" in finding["message"]
    assert west.get("/zoneingresses")["items"] == []

    ingress.stop()
    ingress.token.write_text(valid)
    ingress.start()
    fault.wait_until_cleared()
    wait_until(lambda: "proxy-accepted" in kinds(global_cp), "the rejection is over")
    [rejection] = events(global_cp, "--kind=proxy-rejected")
    assert rejection["zone"] == "west"
    assert "ongoing" not in rejection


def test_clients_without_a_token_are_counted_and_raise_no_finding(west):
    url = f"https://127.0.0.1:{west.dp_port}/ikada/check-in"
    tls = ssl.create_default_context(cafile=west.ca)
    earlier = len(events(west, "--kind=client-rejected"))
    for _ in range(20):
        assert request(url, "POST", {}, tls=tls).status == 401
    wait_until_equal(
        lambda: [event["count"] for event in events(west, "--kind=client-rejected")[earlier:]],
        [20],
        "the repeats are counted",
    )
    assert west.findings() == []


def test_global_keeps_the_events_of_an_offline_zone(zones, relay):
    global_cp = zones.global_cp
    [revision] = events(global_cp, "--kind=revision", "--name=first")
    assert revision["resource"] == {"type": "Mesh", "name": "first"}
    relay.cut()
    wait_until(lambda: "zone-offline" in kinds(global_cp), "the zone is offline")
    shown = global_cp.ctl("events", "--zone=west", with_stderr=True)
    assert "node west became the leader" in shown
    assert 'zone "west" has been offline since' in shown
    relay.restore()
    wait_until(lambda: kinds(global_cp, "--name=west")[-1] == "zone-online", "the zone is back")
    wait_until_equal(lambda: global_cp.get("/_events")["missing"], [], "nothing is missing")


def test_events_survive_the_loss_of_the_node_that_recorded_them(folder):
    cluster = Cluster.of_size(folder, 3)
    cluster.start()
    leader = next(node for node in cluster.nodes if node.is_leader())
    other = next(node for node in cluster.nodes if node is not leader)
    before = wait_until(lambda: events(other, "--kind=leader-changed"), "the first election")
    leader.kill()
    wait_until(lambda: len(events(other, "--kind=leader-changed")) > len(before), "an election")
    assert events(other, "--kind=leader-changed")[0] == before[0]


def instance(service: str, state: str) -> Json:
    inbound = {"port": 8080, "state": state, "tags": {"kuma.io/service": service}}
    networking = {"address": "192.0.2.1", "inbound": [inbound]}
    return {"type": "Dataplane", "mesh": "first", "name": f"{service}-1", "networking": networking}


def test_global_has_an_outage_of_its_zone_and_the_drain(zones, west):
    global_cp = zones.global_cp
    west.apply(instance("web", "Ready"))
    west.ctl("delete", "dataplane", "web-1", "--mesh=first")
    wait_until_equal(lambda: kinds(global_cp, "--name=web"), ["service-down"], "it is down")

    for enabled, kind in [(False, "zone-drained"), (True, "zone-enabled")]:
        global_cp.apply({"type": "Zone", "name": "west", "enabled": enabled})
        wait_until_equal(partial(kinds, global_cp, f"--kind={kind}"), [kind], kind)


def test_outages_that_a_killed_leader_has_not_stored_are_recorded_once(folder):
    (folder / "outages").mkdir()
    cluster = Cluster.of_size(folder / "outages", 3)
    cluster.start()
    leader = next(node for node in cluster.nodes if node.is_leader())
    other = next(node for node in cluster.nodes if node is not leader)
    leader.apply({"type": "Mesh", "name": "first", "meshServices": {"mode": "Disabled"}})
    # The leader stores ten changes at once, and delays the others.
    services = [f"web{number}" for number in range(15)]
    for state in ("Ready", "NotReady"):
        for service in services:
            leader.apply(instance(service, state))

    leader.kill()

    def names(kind: str) -> list[str]:
        return [event["resource"]["name"] for event in events(other, f"--kind={kind}")]

    wait_until_equal(lambda: names("service-down"), services, "each outage is recorded")
    other.apply(instance("web0", "Ready"))
    wait_until_equal(lambda: names("service-up"), ["web0"], "its end is recorded")
    assert names("service-down") == services
