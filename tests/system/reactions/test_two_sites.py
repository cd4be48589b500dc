"""Two zones behind NAT, with the same private addresses and an HTTP proxy each, fail over.

The ingress of `cloud` has a name with two addresses. Only the clients' own counts judge.
"""

import contextlib
import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.system.harness import Json, resource, wait_until, wait_until_equal

from .load import Load
from .sites import (
    GLOBAL_NAME,
    INGRESS_PORT,
    KDS_PORT,
    WEB_PORT,
    Host,
    NameServer,
    Site,
    WebInstance,
    check,
    start_global,
)

pytestmark = pytest.mark.sandbox

ON_PREM = "198.51.100.10"
# The router of `cloud` has all of these, and its name has the first two.
CLOUD = ["198.51.100.20", "198.51.100.21", "198.51.100.22", "198.51.100.23"]
EVERYWHERE = "web.mzsvc.mesh.local"
IN_CLOUD = "web.svc.cloud.mesh.local"
# A zone has the calls when it has answered so many in a row.
STREAK = 20


@dataclass
class TwoSites:
    names: NameServer
    global_cp: Host
    on_prem: Site
    cloud: Site

    def advertise_cloud_at(self, addresses: list[str]) -> None:
        self.names.set_record(self.cloud.ingress_name, addresses)
        wait_until_equal(self.on_prem.web.ingress_addresses, set(addresses))


@pytest.fixture(scope="module")
def installed(hub: None, folder: Path) -> TwoSites:
    names = NameServer(folder)
    names.set_record("on-prem.example.org", [ON_PREM])
    names.set_record("cloud.example.org", CLOUD[:2])
    global_cp = start_global(folder, names)
    spec = {
        "selector": {"meshService": {"matchLabels": {"kuma.io/display-name": "web"}}},
        "ports": [{"port": WEB_PORT, "appProtocol": "http"}],
    }
    everywhere = resource("MeshMultiZoneService", "web", spec)
    global_cp.run("ikadactl", "apply", "-f", "-", stdin=json.dumps(everywhere))

    on_prem = Site(folder, "on-prem", [ON_PREM], global_cp)
    cloud = Site(folder, "cloud", CLOUD, global_cp)
    for client, other in ((on_prem.web, cloud), (cloud.web, on_prem)):
        client.wait_while_running(client.is_ready, f"{client.name} is ready")
        wait_for_answer(client, f"web.svc.{other.name}.mesh.local", other.name)
    return TwoSites(names, global_cp, on_prem, cloud)


@pytest.fixture
def sites(installed: TwoSites) -> TwoSites:
    """The sites without the faults of the network that an earlier test has left."""
    installed.cloud.silence(set())
    installed.advertise_cloud_at(CLOUD[:2])
    return installed


def wait_for_answer(client: WebInstance, name: str, zone: str) -> None:
    wait_until_equal(lambda: client.call(name), zone, f"{zone} answers {name}")


@contextlib.contextmanager
def calls_that_all_succeed(client: WebInstance, name: str) -> Iterator[Load]:
    with Load(lambda: client.call(name), per_second=5) as load:
        yield load
    assert not load.failures(), load.tally()


def wait_for_streak(load: Load, zone: str) -> None:
    since = load.elapsed()

    def has_streak() -> bool:
        assert not load.failures(), load.tally()
        answers = [call.answer for call in load.calls if call.began >= since]
        return answers[-STREAK:] == [zone] * STREAK

    wait_until(has_streak, f"{zone} answers {STREAK} calls in a row")


def test_each_zone_syncs_through_its_http_proxy(sites):
    for site in (sites.on_prem, sites.cloud):
        assert f"CONNECT {GLOBAL_NAME}:{KDS_PORT}" in site.http_proxy.log.read_text()


@pytest.mark.parametrize("zone", ["on-prem", "cloud"])
def test_a_name_with_a_zone_leads_to_that_zone_from_both(sites, zone):
    for site in (sites.on_prem, sites.cloud):
        wait_for_answer(site.web, f"web.svc.{zone}.mesh.local", zone)
        wait_for_answer(site.web, "web.svc.mesh.local", site.name)


@pytest.mark.parametrize("is_from_cloud", [False, True], ids=["to_cloud", "to_on_prem"])
def test_calls_fail_over_and_return(sites, is_from_cloud):
    own, other = (sites.cloud, sites.on_prem) if is_from_cloud else (sites.on_prem, sites.cloud)
    wait_for_answer(own.web, EVERYWHERE, own.name)

    with calls_that_all_succeed(own.web, EVERYWHERE) as load:
        wait_for_streak(load, own.name)
        own.web.application.stop()
        try:
            wait_for_streak(load, other.name)
        finally:
            own.web.start_application()
        wait_for_streak(load, own.name)


def test_calls_follow_a_changed_record(sites):
    wait_for_answer(sites.on_prem.web, IN_CLOUD, "cloud")

    with calls_that_all_succeed(sites.on_prem.web, IN_CLOUD) as load:
        for addresses in (CLOUD[1:3], CLOUD[3:], CLOUD[:2]):
            sites.cloud.silence(set(CLOUD) - set(addresses) - sites.on_prem.web.ingress_addresses())
            sites.advertise_cloud_at(addresses)
            wait_for_streak(load, "cloud")
            sites.cloud.silence(set(CLOUD) - set(addresses))
            wait_for_streak(load, "cloud")


def test_a_name_that_no_longer_resolves_keeps_its_addresses(sites):
    with calls_that_all_succeed(sites.on_prem.web, IN_CLOUD) as load:
        sites.names.set_record(sites.cloud.ingress_name, [])
        sites.names.wait_for_queries(sites.cloud.ingress_name, 6)
        wait_for_streak(load, "cloud")

    assert sites.on_prem.web.ingress_addresses() == set(CLOUD[:2])


def test_calls_survive_a_silent_address_and_check_names_it(sites):
    silent, working = CLOUD[:2]

    def findings_about_it() -> list[Json]:
        checks = check(sites.global_cp)["checks"]
        findings = [finding for one in checks for finding in one["findings"]]
        address = f"{silent}:{INGRESS_PORT}"
        return [it for it in findings if address in it["message"] and working in it["message"]]

    with calls_that_all_succeed(sites.on_prem.web, IN_CLOUD) as load:
        wait_for_streak(load, "cloud")
        sites.cloud.silence({silent})
        # This outlasts an ejection, so the client tries the address again.
        load.wait_for_calls(200)
        [finding] = wait_until(findings_about_it, "check names both addresses")

    assert finding["id"] == "ingress-unreachable"
    assert finding["severity"] == "warning"
