"""The commands of docs/kubernetes/move.md on a real kubelet, under traffic.

Kuma is the release of the chart in `kuma/`. Its proxies know only Kuma's name and CA.
"""

import contextlib
import functools
import json
import os
import re
import shutil
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.system.harness import PROGRAMS, ROOT, Failure, Json, Kubernetes, run, wait_until
from tests.system.harness.kubernetes import ApiClient

from . import example
from .helm_zone import Release
from .images import version
from .objects import CORE, KUMA, SYSTEM, add_namespace, custom, pod, pods_of
from .traffic import lossless_traffic

pytestmark = pytest.mark.sandbox

# The namespace of each mesh. `legacy` has no MeshServices.
NAMESPACES = {"default": "shop", "legacy": "legacy"}
KUMAS_URL = "https://kuma-control-plane.kuma-system:5678"
IKADAS_URL = "https://ikada-control-plane.kuma-system:5678"


class Manual:
    """Runs the page's blocks in a folder that has the chart."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        (folder / "deploy").symlink_to(ROOT / "deploy")
        page = (ROOT / "docs/kubernetes/move.md").read_text()
        self.blocks: list[str] = re.findall(r"```sh\n(.*?)```", page, re.DOTALL)
        self.unused = set(self.blocks)

    def run(self, words: str, check: bool = True) -> str:
        """Runs the only block that has these words."""
        (block,) = (block for block in self.blocks if words in block)
        self.unused.discard(block)
        env = {"PATH": f"{PROGRAMS}:{os.environ['PATH']}", "REGISTRY": ""}
        shell = ("bash", "-e", "-o", "pipefail", "-c", block)
        output = run(*shell, env=env, cwd=self.folder, check=check, with_stderr=True)
        print(block, output, flush=True)
        return output

    def wait_for_check(self, words: str) -> str:
        def report() -> str:
            output = " ".join(self.run("ikadactl check", check=False).split())
            return output if words in output else ""

        return wait_until(report, f"check says {words!r}", interval=3)

    def restart_web(self) -> None:
        (block,) = (block for block in self.blocks if block.startswith("kubectl -n shop rollout"))
        self.unused.discard(block)
        run("bash", "-e", "-c", block)


def install_kuma(kubernetes: Kubernetes) -> None:
    chart = shutil.copytree(Path(__file__).parent / "kuma", kubernetes.folder / "kuma")
    # Helm then owns CRDs that differ from Ikada's.
    crds = run(PROGRAMS / "ikadactl", "install", "crds").replace("The desired", "Kuma's")
    (chart / "crds").mkdir()
    (chart / "crds/crds.yaml").write_text(crds)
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


def gateway() -> list[Json]:
    spec = {
        "selectors": [{"match": {"kuma.io/service": "edge_shop_svc"}}],
        "conf": {"listeners": [{"port": 8080, "protocol": "HTTP"}]},
    }
    return [
        custom("MeshGateway", "edge", spec) | {"mesh": "default"},
        custom("MeshGatewayInstance", "edge", {"serviceType": "ClusterIP"}, namespace="shop"),
    ]


def urls_of(found: Json) -> list[str]:
    """Returns the control plane of each proxy in a Pod."""
    containers = found["spec"].get("initContainers", []) + found["spec"]["containers"]
    variables = (variable for container in containers for variable in container.get("env", []))
    return [one["value"] for one in variables if one["name"] == "KUMA_CONTROL_PLANE_URL"]


def proxies(api: ApiClient) -> dict[str, int]:
    """Returns how often each Pod with a proxy has restarted a container."""

    def restarts(status: Json) -> int:
        statuses = status.get("initContainerStatuses", []) + status["containerStatuses"]
        return sum(container["restartCount"] for container in statuses)

    pods = api.get(f"{CORE}/pods?fieldSelector=status.phase=Running")["items"]
    return {one["metadata"]["name"]: restarts(one["status"]) for one in pods if urls_of(one)}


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


def restart(kubernetes: Kubernetes, namespace: str, app: str) -> None:
    old = pods_of(kubernetes.api, app, namespace)[0]["metadata"]["name"]
    kubernetes.kubectl("-n", namespace, "rollout", "restart", f"deployment/{app}")
    kubernetes.kubectl("-n", namespace, "wait", "--for=delete", f"pod/{old}", "--timeout=5m")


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
def manual(folder: Path, kubernetes: Kubernetes, release: Release) -> Manual:
    """Kuma runs the example in two meshes, a gateway, an ingress and an egress."""
    install_kuma(kubernetes)
    for mesh in NAMESPACES:
        kubernetes.apply(*example_in(kubernetes, mesh))
    kubernetes.apply(*gateway())
    wait_until(lambda: pods_of(kubernetes.api, "edge"), "the gateway is deployed")
    kubernetes.kubectl("wait", "-A", "--for=condition=Available", "--timeout=5m", "deploy", "--all")
    for namespace in NAMESPACES.values():
        wait_until(functools.partial(has_answer, namespace))
    return Manual(folder)


@pytest.mark.scenario
class TestMove:
    def test_the_preflight_prints_kumas_values_and_what_differs(self, manual):
        report = manual.run("takeover preflight")
        assert "KUMA_RUNTIME_KUBERNETES_NODE_TAINT_CONTROLLER_ENABLED" in report
        assert "Secret legacy.ca-builtin-key-ca-1" in report
        values = (manual.folder / "ikada-values.yaml").read_text()
        assert "zone: east" in values
        assert "drainTime: 5s" in values

    def test_the_takeover_fails_no_request_and_restarts_no_pod(self, kubernetes, api, manual):
        before = proxies(api)
        with load(kubernetes) as answers:
            manual.run("helm install ikada")
            report = manual.wait_for_check("Kuma must stay installed")
            assert "deployment/kuma-ingress in kuma-system" in report
            release = Release(kubernetes)
            for kind in ("dataplanes", "zoneingresses", "zoneegresses"):
                wait_until(functools.partial(are_online, release, kind), interval=2)
            assert before.items() <= proxies(api).items()
            manual.restart_web()
            wait_until_web_answers(api, answers, IKADAS_URL)
            restart(kubernetes, "legacy", "web")

    def test_kuma_cannot_be_uninstalled_while_pods_dial_it(self):
        with pytest.raises(Failure, match="shop/client-"):
            run(PROGRAMS / "ikadactl", "takeover", "finish")

    def test_the_way_back_fails_no_request(self, kubernetes, api, manual):
        with load(kubernetes) as answers:
            manual.run("takeover.reverse=true")
            manual.wait_for_check("dial its name: deployment/web in legacy")
            restart(kubernetes, "legacy", "web")
            manual.wait_for_check("every proxy dials Kuma's name")
            wait_until_web_answers(api, answers, KUMAS_URL)
            manual.run("helm uninstall ikada")
            restart(kubernetes, "shop", "web")
            wait_until_web_answers(api, answers, KUMAS_URL)

    def test_a_second_takeover_replaces_every_proxy(self, kubernetes, api, manual):
        with load(kubernetes) as answers:
            manual.run("helm install ikada")
            manual.restart_web()
            wait_until_web_answers(api, answers, IKADAS_URL)
            restart(kubernetes, "legacy", "web")
            manual.run("ikada.io/replace-proxies")
        for namespace in NAMESPACES.values():
            restart(kubernetes, namespace, "client")
        manual.wait_for_check("no proxy dials Kuma's name any more")

    def test_uninstalling_kuma_deletes_nothing_in_use(self, kubernetes, api, manual, release):
        wait_until(lambda: run(PROGRAMS / "ikadactl", "takeover", "finish"), interval=3)
        with load(kubernetes) as answers:
            manual.run("helm uninstall kuma")
            restart(kubernetes, "shop", "web")
            wait_until_web_answers(api, answers, IKADAS_URL)
        kinds = "deployments,services,mutatingwebhookconfigurations,validatingwebhookconfigurations"
        assert "/kuma-" not in release.kubectl("get", kinds, "-oname")
        assert "default.ca-builtin-key-ca-1" in api.names(f"{release.path}/secrets")
        assert api.names(f"{KUMA}/meshes") == set(NAMESPACES)
        assert "Kuma" not in manual.run("ikadactl check", check=False)
        assert not manual.unused
