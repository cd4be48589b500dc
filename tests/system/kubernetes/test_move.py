"""The commands of docs/kubernetes/move.md on a real kubelet, under traffic.

Kuma is the release of the chart in `kuma/`. Its proxies know only Kuma's name and CA.
stock_kuma/test_takeover.py runs the same page against Kuma's own programs.
"""

import contextlib
import functools
import json
import re
import shutil
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.system.harness import PROGRAMS, Failure, Json, Kubernetes, run, wait_until
from tests.system.harness.kubernetes import ApiClient

from . import example
from .helm_zone import Release
from .images import version
from .move import (
    IKADAS_URL,
    KUMAS_URL,
    MoveManual,
    assert_a_missing_image_leaves_kuma_serving,
    builtin_gateway,
    injected_urls,
    proxies,
    restart,
    urls_of,
)
from .objects import CORE, KUMA, SYSTEM, add_namespace, pod, pods_of
from .traffic import lossless_traffic

pytestmark = pytest.mark.sandbox

# The namespace of each mesh. `legacy` has no MeshServices.
NAMESPACES = {"default": "shop", "legacy": "legacy"}
# A passive Ikada must start without them.
CRDS_THAT_KUMA_LACKS = re.compile(r'name: "(access\w+|meshglobalratelimits|meshopas|opapolicies)\.')


def install_kuma(kubernetes: Kubernetes) -> None:
    chart = shutil.copytree(Path(__file__).parent / "kuma", kubernetes.folder / "kuma")
    # Helm then owns CRDs that differ from Ikada's.
    crds = run(PROGRAMS / "ikadactl", "install", "crds").replace("The desired", "Kuma's")
    of_kuma = [crd for crd in crds.split("\n---\n") if not CRDS_THAT_KUMA_LACKS.search(crd)]
    (chart / "crds").mkdir()
    (chart / "crds/crds.yaml").write_text("\n---\n".join(of_kuma))
    add_namespace(kubernetes.api, SYSTEM, {"kuma.io/sidecar-injection": "false"})
    flags = (f"--set=tag={version()}", "--wait", "--timeout=10m")
    kubernetes.helm("install", "kuma", chart, "-n", SYSTEM, *flags)


def example_in(kubernetes: Kubernetes, mesh: str) -> list[Json]:
    text = json.dumps(example.objects(kubernetes)).replace("shop", NAMESPACES[mesh])
    objects = json.loads(text.replace("spiffe://default", f"spiffe://{mesh}"))
    objects[0]["metadata"]["name"] = mesh
    if mesh == "legacy":
        del objects[0]["spec"]["meshServices"]
    for one in objects[1:]:
        one["metadata"].setdefault("labels", {})["kuma.io/mesh"] = mesh
    return [one for one in objects if one["metadata"]["name"] != "stranger"]


def wait_until_web_answers(api: ApiClient, answers: Counter[str], url: str) -> None:
    """Only the control plane can have told the client about a new Pod."""

    def is_replaced() -> bool:
        return all(
            urls_of(one) == [url] and one["metadata"]["name"] in answers
            for one in pods_of(api, "web")
        )

    wait_until(is_replaced, f"each Pod of web dials {url} and answers")


def has_answer(namespace: str) -> bool:
    return "answers" in example.call("client", example.WEB, namespace)


def are_online(release: Release, kind: str) -> bool:
    return "Offline" not in release.ctl("inspect", kind)


@contextlib.contextmanager
def load(kubernetes: Kubernetes) -> Iterator[Counter[str]]:
    """Calls `web` in both meshes and creates Pods, each of which must get exactly one sidecar."""
    stopping = threading.Event()
    outcomes = Counter[str]()

    def admitted() -> int:
        return outcomes[KUMAS_URL] + outcomes[IKADAS_URL]

    def create_pods() -> None:
        api = kubernetes.client()
        path = f"{CORE}/namespaces/shop/pods"
        body = pod("passing", "passing")
        body["spec"]["schedulingGates"] = [{"name": "example.org/never"}]
        while not stopping.wait(1):
            try:
                created = api.post(path, body)
            except Failure as failure:
                assert "webhook" in str(failure)
                outcomes["rejected"] += 1
            else:
                (url,) = urls_of(created)
                outcomes[url] += 1
                api.delete(f"{path}/passing")

    with (
        lossless_traffic(kubernetes.api, pause=0.2) as answers,
        lossless_traffic(kubernetes.api, "legacy", pause=0.4) as of_legacy,
        ThreadPoolExecutor() as pool,
    ):
        creating = pool.submit(create_pods)
        try:
            yield answers
            before = admitted()
            wait_until(lambda: admitted() > before or creating.done(), "Pods are admitted")
        finally:
            stopping.set()
        creating.result()
    print(f"{answers.total() + of_legacy.total()} requests; new Pods: {dict(outcomes)}")


@pytest.fixture(scope="module")
def manual(folder: Path, kubernetes: Kubernetes, release: Release) -> MoveManual:
    """Kuma runs the example in two meshes, a gateway, an ingress and an egress."""
    install_kuma(kubernetes)
    for mesh in NAMESPACES:
        kubernetes.apply(*example_in(kubernetes, mesh))
    kubernetes.apply(*builtin_gateway())
    wait_until(lambda: pods_of(kubernetes.api, "edge"), "the gateway is deployed")
    kubernetes.kubectl("wait", "-A", "--for=condition=Available", "--timeout=5m", "deploy", "--all")
    for namespace in NAMESPACES.values():
        wait_until(functools.partial(has_answer, namespace))
    return MoveManual(folder)


@pytest.mark.scenario
class TestMove:
    def test_the_preflight_prints_kumas_values_and_what_differs(self, manual):
        report = manual.run("takeover preflight")
        assert "KUMA_RUNTIME_KUBERNETES_NODE_TAINT_CONTROLLER_ENABLED" in report
        assert "Secret legacy.ca-builtin-key-ca-1" in report
        values = (manual.folder / "ikada-values.yaml").read_text()
        assert "zone: east" in values
        assert "drainTime: 5s" in values

    def test_an_image_that_cannot_be_pulled_leaves_kuma_serving(self, kubernetes, manual):
        with load(kubernetes):
            assert_a_missing_image_leaves_kuma_serving(kubernetes, manual)

    def test_kuma_serves_beside_a_passive_ikada(self, kubernetes, kubelet, api, manual):
        # A volume whose claim was deleted is not bound again.
        kubelet.add_volumes(6)
        with load(kubernetes):
            manual.install_passively()
        assert injected_urls(api) == [KUMAS_URL]

    def test_the_comparison_finds_no_obstacle(self, manual):
        manual.run("takeover compare")

    def test_the_takeover_fails_no_request_and_restarts_no_pod(self, kubernetes, api, manual):
        before = proxies(api)
        with load(kubernetes) as answers:
            manual.run("takeover switch")
            report = manual.wait_for_check("Kuma must stay installed")
            assert "deployment/kuma-ingress in kuma-system" in report
            release = Release(kubernetes)
            for kind in ("dataplanes", "zoneingresses", "zoneegresses"):
                wait_until(functools.partial(are_online, release, kind), interval=2)
            assert before.items() <= proxies(api).items()
            manual.restart_web()
            wait_until_web_answers(api, answers, IKADAS_URL)
            restart(kubernetes, "web", "legacy")

    def test_kuma_cannot_be_uninstalled_while_pods_dial_it(self):
        with pytest.raises(Failure, match="shop/client-"):
            run(PROGRAMS / "ikadactl", "takeover", "finish")

    def test_the_way_back_fails_no_request(self, kubernetes, api, manual):
        with load(kubernetes) as answers:
            manual.run("takeover.reverse=true")
            manual.wait_for_check("dial its name: deployment/web in legacy")
            restart(kubernetes, "web", "legacy")
            manual.wait_for_check("every proxy dials Kuma's name")
            wait_until_web_answers(api, answers, KUMAS_URL)
            manual.run("helm uninstall ikada")
            restart(kubernetes, "web", "shop")
            wait_until_web_answers(api, answers, KUMAS_URL)

    def test_a_second_takeover_replaces_every_proxy(self, kubernetes, api, manual):
        with load(kubernetes) as answers:
            manual.install_passively()
            manual.run("takeover switch")
            manual.restart_web()
            wait_until_web_answers(api, answers, IKADAS_URL)
            restart(kubernetes, "web", "legacy")
            manual.run("ikada.io/replace-proxies")
        restart(kubernetes, "client", *NAMESPACES.values())
        manual.wait_for_check("no proxy dials Kuma's name any more")

    def test_uninstalling_kuma_deletes_nothing_in_use(self, kubernetes, api, manual, release):
        wait_until(lambda: run(PROGRAMS / "ikadactl", "takeover", "finish"), interval=3)
        with load(kubernetes) as answers:
            manual.run("helm uninstall kuma")
            restart(kubernetes, "web", "shop")
            wait_until_web_answers(api, answers, IKADAS_URL)
        kinds = "deployments,services,mutatingwebhookconfigurations,validatingwebhookconfigurations"
        assert "/kuma-" not in release.kubectl("get", kinds, "-oname")
        assert "default.ca-builtin-key-ca-1" in api.names(f"{release.path}/secrets")
        assert api.names(f"{KUMA}/meshes") == set(NAMESPACES)
        assert "Kuma" not in manual.run("ikadactl check", check=False)
        assert not manual.unused
