"""The example: a mesh with mTLS, in which `client` may call `web` and `stranger` not."""

import json

from tests.system.harness import ROOT, Json, Kubernetes, attempt, wait_until_equal
from tests.system.harness.kubernetes import ApiClient
from tests.system.harness.resources import installed_mesh

from .objects import CORE, custom, is_ready

WEB = "http://web:8080"


def objects(kubernetes: Kubernetes) -> list[Json]:
    """Returns the installed Mesh, and then the objects of the example."""
    spec = {key: value for key, value in installed_mesh().items() if key not in ("type", "name")}
    file = ROOT / "deploy/kubernetes/shop.yaml"
    lines = kubernetes.kubectl("create", "--dry-run=client", '-ojsonpath={@}{"\\n"}', "-f", file)
    return [custom("Mesh", "default", spec), *map(json.loads, lines.splitlines())]


def wait_until_ready(api: ApiClient, namespace: str = "shop") -> None:
    wait_until_equal(
        lambda: list(map(is_ready, api.get(f"{CORE}/namespaces/{namespace}/pods")["items"])),
        [True] * 3,
        "the example's Pods are ready",
    )


def call(app: str, url: str, namespace: str = "shop") -> str:
    """Returns the answer that a Pod of the example gets, or the first line of the error."""
    command = f"kubectl -n {namespace} exec deployment/{app} -c {app} -- wget -qO- {url}"
    done = attempt(*command.split(), timeout=120)
    return (done.stderr.partition("\n")[0] if done.returncode else done.stdout).strip()
