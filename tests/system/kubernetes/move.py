"""What the tests of docs/kubernetes/move.md share, with a real Kuma and with its stand-in."""

import contextlib
import os
import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.harness import (
    PROGRAMS,
    ROOT,
    Failure,
    Json,
    Kubernetes,
    free_port,
    run,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.kubernetes import ApiClient

from .helm_zone import Release
from .objects import CORE, KUMA, custom, pod, pods_of

KUMAS_URL = "https://kuma-control-plane.kuma-system:5678"
IKADAS_URL = "https://ikada-control-plane.kuma-system:5678"


class MoveManual:
    """Runs the page's blocks in a folder that has the chart."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        (folder / "deploy").symlink_to(ROOT / "deploy")
        page = (ROOT / "docs/kubernetes/move.md").read_text()
        self.blocks: list[str] = re.findall(r"```sh\n(.*?)```", page, re.DOTALL)
        self.unused = set(self.blocks)

    def block(self, pattern: str) -> str:
        """Returns the only block that matches a regular expression."""
        found = {block for block in self.blocks if re.search(pattern, block)}
        assert len(found) == 1, f"{len(found)} blocks match {pattern!r}"
        self.unused -= found
        return found.pop()

    def run(self, pattern: str, check: bool = True) -> str:
        return self.run_script(self.block(pattern), check)

    def run_script(self, script: str, check: bool = True, registry: str = "") -> str:
        env = {"PATH": f"{PROGRAMS}:{os.environ['PATH']}", "REGISTRY": registry}
        shell = ("bash", "-e", "-o", "pipefail", "-c", script)
        print(time.strftime("%T"), script, flush=True)
        output = run(*shell, env=env, cwd=self.folder, check=check, with_stderr=True)
        print(time.strftime("%T"), output, flush=True)
        return output

    def wait_for_check(self, words: str) -> str:
        def report() -> str:
            output = " ".join(self.run("ikadactl check", check=False).split())
            return output if words in output else ""

        return wait_until(report, f"check says {words!r}", interval=3)

    def install_passively(self) -> None:
        self.run("helm install ikada")
        self.wait_for_check("is ready for the switch")

    def restart_web(self) -> None:
        self.run("^kubectl -n shop rollout")


def builtin_gateway() -> list[Json]:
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


def pod_names(api: ApiClient, app: str, *namespaces: str) -> set[str]:
    return {one["metadata"]["name"] for name in namespaces for one in pods_of(api, app, name)}


@contextlib.contextmanager
def replacing_pods(api: ApiClient, app: str, *namespaces: str) -> Iterator[None]:
    """Waits after the block until the Pods from before it are gone."""
    old = pod_names(api, app, *namespaces)
    yield
    wait_until_equal(lambda: old & pod_names(api, app, *namespaces), set(), f"{app} is replaced")


def restart(kubernetes: Kubernetes, app: str, *namespaces: str) -> None:
    with replacing_pods(kubernetes.api, app, *namespaces):
        for namespace in namespaces:
            kubernetes.kubectl("-n", namespace, "rollout", "restart", f"deployment/{app}")


def injected_urls(api: ApiClient) -> list[str]:
    """Returns the control plane of each sidecar that a new Pod would get."""
    return urls_of(api.post(f"{CORE}/namespaces/shop/pods?dryRun=All", pod("trial", "trial")))


def assert_a_missing_image_leaves_kuma_serving(kubernetes: Kubernetes, manual: MoveManual) -> None:
    """Installs from a registry that does not answer, tries to switch, and uninstalls."""
    api = kubernetes.api
    script = manual.block("helm install ikada").replace("--wait", "--wait --timeout=10s")
    with pytest.raises(Failure, match="INSTALLATION FAILED"):
        manual.run_script(script, registry=f"127.0.0.1:{free_port()}")
    release = Release(kubernetes)
    wait_until(lambda: "ImagePull" in release.kubectl("get", "pods"), "a pull has failed")

    with pytest.raises(Failure, match="ImagePull"):
        manual.run_script("ikadactl takeover switch")

    service = api.get(f"{release.path}/services/kuma-control-plane")
    assert service["spec"]["selector"]["app"] == "kuma-control-plane"
    assert injected_urls(api) == [KUMAS_URL]
    policies = f"{KUMA}/namespaces/shop/meshtimeouts"
    spec = {
        "targetRef": {"kind": "Dataplane", "labels": {"app": "trial"}},
        "rules": [{"default": {"idleTimeout": "1h"}}],
    }
    api.post(policies, custom("MeshTimeout", "trial", spec))
    api.delete(f"{policies}/trial")

    release.uninstall()
    manual.run("delete pvc")
    claims = api.names(f"{release.path}/persistentvolumeclaims")
    assert {name.partition("-")[0] for name in claims} == {"backups"}
    release.kubectl("delete", "pvc", *claims)
