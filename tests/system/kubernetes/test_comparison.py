"""Ordinary workloads behave in the mesh as they do without it, and can enter it under traffic."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.system.harness import (
    Kubernetes,
    wait_for_success,
    wait_until,
    wait_until_equal,
)

from .comparison.differences import Difference
from .comparison.observations import OBSERVATIONS
from .comparison.site import Site, failures, has_sidecar
from .helm_zone import ONE_MEMBER, Release
from .objects import ALLOW_ALL, INJECTED, SYSTEM, custom, mtls_spec

pytestmark = pytest.mark.sandbox

OUTSIDE = {"kuma.io/sidecar-injection": "disabled"}
SERVICES = ("web", "web-tcp")


def allow_all(kubernetes: Kubernetes, mesh: str) -> None:
    metadata = {"namespace": SYSTEM, "labels": {"kuma.io/mesh": mesh}}
    permission = custom("MeshTrafficPermission", mesh, ALLOW_ALL, **metadata)
    wait_for_success(lambda: kubernetes.apply(permission), "the mesh exists")


@pytest.fixture(scope="module")
def installed(kubernetes: Kubernetes, release: Release) -> None:
    """The chart, with its strict mesh."""
    release.install(ONE_MEMBER)
    wait_until(lambda: "allow-mesh" in release.ctl("get", "meshtrafficpermissions"))


@pytest.fixture(scope="module")
def sites(kubernetes: Kubernetes, installed: None) -> list[Site]:
    """The plain namespace and the meshed one."""
    # The node's ICMP redirects would use up the rate that kube-proxy needs to refuse a connection.
    for interface in ("all", "pods"):
        Path(f"/proc/sys/net/ipv4/conf/{interface}/send_redirects").write_text("0")
    both = [Site(kubernetes, "plain", "10.93.1"), Site(kubernetes, "meshed", "10.93.2")]
    for site, labels in zip(both, [{}, INJECTED]):
        site.create(labels)
        site.deploy("part!=later")
    for site in both:
        site.finish_services()
        for app, count in {"client": 1, "web": 2, "db": 2, "probed": 1}.items():
            pods = site.wait_until_ready(app, count)
            assert {has_sidecar(pod) for pod in pods} == {site.namespace == "meshed"}
        site.deploy("part=later")
    return both


@pytest.mark.parametrize("name", OBSERVATIONS)
def test_the_mesh_changes_only_what_the_manual_lists(sites, name):
    observation = OBSERVATIONS[name]
    with ThreadPoolExecutor() as threads:
        plain, meshed = threads.map(observation.observe, sites)
    assert plain == observation.without_mesh
    assert meshed == (observation.difference.in_mesh() if observation.difference else plain)


def test_the_meshed_calls_have_mtls(sites):
    assert sites[0].call("http://web/cgi-bin/certificate") == "none"
    for host in ("web", "web-tcp", "alias", "headless:8080", "portless:8080"):
        assert "spiffe://default/client_" in sites[1].call(f"http://{host}/cgi-bin/certificate")


def test_events_name_what_the_mesh_does_not_cover(sites):
    expected = {
        "public": {"PlainTextRejected"},
        "recorder": {"PodsWithoutSidecar"},
        "web": {"PortsOutsideMesh"},
        "peers": set(),
        "sticky": set(),
    }
    wait_until_equal(lambda: {name: sites[1].events(name) for name in expected}, expected)
    assert not any(map(sites[0].events, expected))


def uses_mtls(site: Site) -> bool:
    return "spiffe://" in site.call("http://web/cgi-bin/certificate")


@pytest.mark.parametrize("mode", ["Exclusive", "Disabled"])
def test_workloads_enter_a_permissive_mesh_without_a_failed_call(kubernetes, installed, mode):
    name = f"gradual-{mode.lower()}"
    spec = mtls_spec(mode="PERMISSIVE") | {"meshServices": {"mode": mode}}
    kubernetes.apply(custom("Mesh", name, spec))
    allow_all(kubernetes, name)
    site = Site(kubernetes, name)
    site.create(OUTSIDE | {"kuma.io/mesh": name})
    site.deploy("part=adoption")
    site.wait_until_ready("web", 2)
    site.wait_until_ready("client", 1)
    wait_until(lambda: all(len(site.answering(f"http://{to}")) == 2 for to in SERVICES))

    # The server comes first, by a label of its own.
    with site.traffic("client", *SERVICES) as outcomes:
        site.roll("web", INJECTED)
    assert not failures(outcomes)
    site.api.patch(site.path, {"metadata": {"labels": INJECTED}})
    site.roll("client", {"version": "2"})
    assert has_sidecar(site.pod("client"))
    wait_until(lambda: uses_mtls(site), "the calls have mTLS")

    with site.traffic("client", *SERVICES) as outcomes:
        site.roll("web", OUTSIDE)
    assert set(failures(outcomes)) <= {Difference.LEAVING.in_mesh()}
    assert not uses_mtls(site)

    # Now the server follows its client.
    with site.traffic("client", *SERVICES) as outcomes:
        site.roll("web", INJECTED)
        wait_until(lambda: uses_mtls(site), "the calls have mTLS again")
    assert not failures(outcomes)
    assert len(outcomes) > 2, "the new Pods have had calls"
    site.api.delete(site.path)
