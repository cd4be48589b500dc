"""Goes over, back and over again by docs/kubernetes/move.md, against Kuma on a real kubelet.

Allowed and denied calls run throughout. A wrong result, or another fault after which the move can
go on, does not fail its step: the last test reports them all.
"""

import contextlib
import functools
import json
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path

import pytest

from tests.system.harness import Kubelet, wait_until, wait_until_equal
from tests.system.harness.kubernetes import ApiClient
from tests.system.kubernetes.gateways import routes_in
from tests.system.kubernetes.helm_zone import Release
from tests.system.kubernetes.images import load_images
from tests.system.kubernetes.move import (
    IKADAS_URL,
    KUMAS_URL,
    MoveManual,
    assert_a_missing_image_leaves_kuma_serving,
    injected_urls,
    proxies,
    replacing_pods,
    restart,
    urls_of,
)
from tests.system.kubernetes.objects import CORE, KUMA, SYSTEM, pods_of

from .takeover import workloads
from .takeover.calls import SteadyCalls
from .takeover.installation import KumaInstallation
from .takeover.snapshot import changed_since, read_objects

pytestmark = pytest.mark.sandbox
pytest_plugins = ["tests.system.stock_kuma.takeover.plugin"]

NAMESPACES = tuple(workloads.MESH_OF_NAMESPACE)
# Three members have two each. A volume whose claim was deleted is not bound again.
VOLUMES_PER_INSTALLATION = 6


@pytest.fixture(scope="module")
def kuma(kubelet: Kubelet) -> KumaInstallation:
    load_images(kubelet, "ikada-cp", "ikada-dp")
    installation = KumaInstallation(kubelet)
    installation.start()
    return installation


@pytest.fixture(scope="module")
def manual(folder: Path) -> MoveManual:
    return MoveManual(folder)


@pytest.fixture(scope="module")
def calls(kuma: KumaInstallation) -> Iterator[SteadyCalls]:
    steady = SteadyCalls(kuma.kubernetes)
    try:
        steady.start(*steady.expected)
        yield steady
    finally:
        steady.stop(*steady.flows)


@pytest.fixture(scope="module")
def faults() -> list[str]:
    return []


@pytest.fixture(autouse=True)
def record_faults(
    request: pytest.FixtureRequest, calls: SteadyCalls, faults: list[str]
) -> Iterator[None]:
    """Adds a step's wrong calls to its faults, and heads those with its name."""
    earlier = len(faults)
    yield
    faults += calls.take_failures()
    if len(faults) > earlier:
        faults.insert(earlier, f"In {request.node.name}:")


def lost_keys(before: Mapping[str, object], after: Mapping[str, object]) -> list[str]:
    return [key for key, value in before.items() if after.get(key) != value]


@contextlib.contextmanager
def undisturbed(kuma: KumaInstallation, faults: list[str]) -> Iterator[None]:
    """Records each Pod that restarts in the block, and each resource that the global loses."""
    kinds = ("zoneingresses", "zoneegresses", "meshservices", "dataplanes")
    pods = proxies(kuma.api)
    on_global = kuma.creation_times_on_global(*kinds)

    yield

    faults += [f"The Pod {name} restarted" for name in lost_keys(pods, proxies(kuma.api))]
    lost = lost_keys(on_global, kuma.creation_times_on_global(*kinds))
    faults += [f"The global lost {name}" for name in lost]


def connections_to_global(kuma: KumaInstallation) -> list[str]:
    insight = kuma.global_node.get("/zone-insights/east")
    return [subscription["id"] for subscription in insight["subscriptions"]]


def kumas_cas(api: ApiClient) -> set[tuple[str, str]]:
    """Returns the mesh of each CA, with its certificate in Base64."""
    return {
        (one["metadata"]["labels"]["kuma.io/mesh"], one["data"]["value"])
        for one in api.get(f"{CORE}/namespaces/{SYSTEM}/secrets")["items"]
        if is_ca(one["metadata"]["name"])
    }


def ikadas_cas(release: Release) -> set[tuple[str, str]]:
    return {
        (mesh, one["data"])
        for mesh in workloads.MESH_OF_NAMESPACE.values()
        for one in json.loads(release.ctl("get", "secrets", "-m", mesh, "-ojson"))["items"]
        if is_ca(one["name"])
    }


def is_ca(secret: str) -> bool:
    return "ca-builtin-cert" in secret or secret.endswith("-root-ca")


def compare(kuma: KumaInstallation, manual: MoveManual, faults: list[str]) -> None:
    """Kuma applies the route `inner` of a Service to the gateway `edge`, and Ikada does not.

    With a MeshIdentity, Kuma also leaves the ports of a Pod without a Service open.
    """
    report = manual.run("takeover compare", check=False)

    assert " 0 not compared" in report
    named = sorted(pod for pod in proxies(kuma.api) if pod in report)
    expected = pods_of(kuma.api, "client", "bank") + pods_of(kuma.api, "edge")
    if named != [one["metadata"]["name"] for one in expected]:
        faults.append(f"The comparison should name only edge and bank's client, and names {named}")


def switch(kuma: KumaInstallation, manual: MoveManual, faults: list[str]) -> None:
    release = Release(kuma.kubernetes)
    members = {one["metadata"]["uid"] for one in release.pods()}
    cas = kumas_cas(kuma.api)
    assert len(cas) == len(NAMESPACES)

    with undisturbed(kuma, faults):
        manual.run("takeover switch")
        manual.wait_for_check("Kuma must stay installed")
        wait_until(
            lambda: "/ikada-ingress" in str(kuma.creation_times_on_global("zoneingresses")),
            "the global has Ikada's ingress",
        )

    assert not pods_of(kuma.api, "kuma-control-plane", SYSTEM)
    assert injected_urls(kuma.api) == [IKADAS_URL]
    assert {one["metadata"]["uid"] for one in release.pods()} == members
    assert ikadas_cas(release) == cas


@contextlib.contextmanager
def replacing_web(kuma: KumaInstallation, calls: SteadyCalls, url: str) -> Iterator[None]:
    """The block restarts `web` in `shop`, as the page does. The other namespaces follow."""
    with replacing_pods(kuma.api, "web", "shop"):
        yield
        restart(kuma.kubernetes, "web", "legacy", "bank")

    for namespace in NAMESPACES:
        (web,) = pods_of(kuma.api, "web", namespace)
        assert urls_of(web) == [url]
        calls.wait_for(replace(calls.expected[f"{namespace}/web"], text=web["metadata"]["name"]))


def listener_ports(api: ApiClient) -> set[int]:
    listeners = api.get(f"{KUMA}/meshgateways/gw.shop")["spec"]["conf"]["listeners"]
    return {listener["port"] for listener in listeners}


@pytest.mark.scenario
class TestTakeover:
    def test_the_preflight_finds_no_obstacle(self, manual):
        manual.run("takeover preflight")

        assert "zone: east" in (manual.folder / "ikada-values.yaml").read_text()

    def test_an_image_that_cannot_be_pulled_leaves_kuma_serving(self, kuma, manual, faults):
        kuma.kubelet.add_volumes(VOLUMES_PER_INSTALLATION)

        with undisturbed(kuma, faults):
            assert_a_missing_image_leaves_kuma_serving(kuma.kubernetes, manual)

    def test_a_passive_ikada_changes_nothing_and_leaves_no_trace(self, kubernetes, kuma, manual):
        kuma.kubelet.add_volumes(VOLUMES_PER_INSTALLATION)
        changes = functools.partial(changed_since, kubernetes, read_objects(kubernetes))
        connections = connections_to_global(kuma)

        manual.install_passively()

        assert [key for key in changes() if "ikada" not in key] == []
        assert connections_to_global(kuma) == connections

        Release(kubernetes).uninstall()
        Release(kubernetes).kubectl("delete", "pvc", "--selector=app=ikada-control-plane")

        wait_until_equal(changes, [], "the cluster is as before", interval=5)

    def test_kuma_serves_beside_a_passive_ikada(self, kuma, manual, faults):
        kuma.kubelet.add_volumes(VOLUMES_PER_INSTALLATION)

        with undisturbed(kuma, faults):
            manual.install_passively()

        assert injected_urls(kuma.api) == [KUMAS_URL]

    def test_the_comparison_names_only_the_proxies_whose_calls_change(self, kuma, manual, faults):
        compare(kuma, manual, faults)

    def test_the_switch_keeps_the_pods_and_the_cas(self, kuma, manual, faults):
        switch(kuma, manual, faults)

    def test_kumas_proxies_call_a_restarted_workload(self, kuma, manual, calls):
        with replacing_web(kuma, calls, IKADAS_URL):
            manual.restart_web()

    def test_new_proxies_dial_kumas_name_again(self, kuma, manual, calls):
        with replacing_web(kuma, calls, KUMAS_URL):
            manual.run("takeover.reverse=true")

        manual.wait_for_check("every proxy dials Kuma's name")
        wait_until(
            lambda: (
                "/ikada-" not in str(kuma.creation_times_on_global("zoneingresses", "zoneegresses"))
            ),
            "Ikada's zone proxies are gone",
        )

    def test_kuma_serves_and_manages_a_services_route_again(self, kuma, manual, calls, faults):
        routed = calls.expected["shop/routed"]

        with undisturbed(kuma, faults):
            manual.run("helm uninstall ikada")
            # The steady call accepts this answer too.
            kuma.kubernetes.apply(workloads.inner_route("inner-edited"))
            calls.wait_for(replace(routed, text="via inner-edited"))

        assert injected_urls(kuma.api) == [KUMAS_URL]

    def test_kuma_removes_a_deleted_route(self, kuma, calls):
        with calls.paused("legacy/gw"):
            kuma.api.delete(f"{routes_in('legacy')}/public")

            calls.wait_for(replace(calls.expected["legacy/gw"], text="", status=404))

            kuma.kubernetes.apply(workloads.public_route("legacy"))

    def test_kuma_replaces_a_gateways_listener(self, kuma, calls):
        kuma.kubernetes.apply(workloads.gateway("shop", 8080, 8082))

        wait_until_equal(lambda: listener_ports(kuma.api), {8080, 8082})
        service = f"{CORE}/namespaces/shop/services/gw"
        wait_until_equal(
            lambda: {one["port"] for one in kuma.api.get(service)["spec"]["ports"]}, {8080, 8082}
        )
        calls.wait_for(replace(calls.expected["shop/gw"], port=8082))

    def test_a_second_switch_keeps_the_pods_and_the_cas(self, kuma, manual, calls, faults):
        with undisturbed(kuma, faults):
            manual.install_passively()
            compare(kuma, manual, faults)

        switch(kuma, manual, faults)

        calls.wait_for(replace(calls.expected["shop/gw"], port=8082))
        calls.wait_for(replace(calls.expected["shop/routed"], text="via inner-edited"))

    def test_every_proxy_is_replaced(self, kubernetes, kuma, manual, calls):
        with replacing_web(kuma, calls, IKADAS_URL):
            manual.restart_web()

        manual.run("ikada.io/replace-proxies")
        with replacing_pods(kuma.api, "gw", "shop", "legacy"):
            for namespace in ("shop", "legacy"):
                kubernetes.kubectl(
                    "-n", namespace, "annotate", "deployment/gw", "ikada.io/replace-proxies=true"
                )

        with calls.paused(*(name for name, call in calls.expected.items() if call.namespace)):
            restart(kubernetes, "feed", *NAMESPACES)
            restart(kubernetes, "client", *NAMESPACES)

        manual.wait_for_check("no proxy dials Kuma's name any more")

    def test_uninstalling_kuma_deletes_nothing_in_use(self, kuma, manual, calls, faults):
        release = Release(kuma.kubernetes)
        cas = ikadas_cas(release)
        # It fails while a replaced Pod is still stopping.
        wait_until(lambda: manual.run_script("ikadactl takeover finish"), interval=3)

        with undisturbed(kuma, faults):
            manual.run("helm uninstall kuma")
        with replacing_web(kuma, calls, IKADAS_URL):
            manual.restart_web()

        kinds = "deployments,services,mutatingwebhookconfigurations,validatingwebhookconfigurations"
        assert "/kuma-" not in release.kubectl("get", kinds, "-oname")
        assert ikadas_cas(release) == cas


def test_no_step_has_disturbed_a_call_a_pod_or_the_global(calls, faults):
    # This waits for the calls in flight.
    calls.stop(*calls.flows)
    faults += calls.take_failures()

    print(f"{calls.total()} calls had the expected result.")
    assert not faults, "\n".join(faults)
