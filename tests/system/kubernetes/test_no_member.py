"""What the chart blocks, in a cluster in which no member ever runs."""

import pytest

from tests.system.harness import Failure, Kubernetes, wait_until
from tests.system.harness.kubernetes import ApiClient, manifest

from .chart import CHART
from .objects import CORE, SYSTEM, add_namespace, pod

pytestmark = [pytest.mark.sandbox, pytest.mark.short]

LABEL = "kuma.io/sidecar-injection"
EXCEPTION = "controlPlane.config.runtime.kubernetes.injector.exceptions.labels.role=driver"
INSTALL = ("install", "ikada", CHART, "-n", SYSTEM, "--skip-crds", f"--set={EXCEPTION}")


def create_pod(api: ApiClient, namespace: str, injection: str = "") -> None:
    wanted = pod("trial", "trial")
    if injection:
        wanted["metadata"]["labels"][LABEL] = injection
    api.post(f"{CORE}/namespaces/{namespace}/pods?dryRun=All", wanted)


def is_blocked(api: ApiClient, namespace: str, injection: str = "") -> bool:
    try:
        create_pod(api, namespace, injection)
    except Failure as failure:
        if "failed calling webhook" not in str(failure):
            raise
        return True
    return False


@pytest.fixture(scope="module")
def webhooks(kubernetes: Kubernetes, api: ApiClient) -> None:
    """Installs the chart. Each namespace has the name of its label's value."""
    for name in ("enabled", "disabled"):
        add_namespace(api, name, {LABEL: name})
    api.post(f"{CORE}/namespaces/enabled/pods", pod("older", "older"))
    kubernetes.apply(manifest("v1", "Namespace", SYSTEM))

    kubernetes.helm(*INSTALL)
    wait_until(lambda: is_blocked(api, "enabled"), "the API server calls the webhooks")


@pytest.mark.usefixtures("webhooks")
@pytest.mark.parametrize(
    ("namespace", "injection", "gets_sidecar"),
    [
        ("enabled", "", True),
        ("enabled", "disabled", False),
        ("enabled", "false", False),
        ("disabled", "", False),
        ("disabled", "enabled", True),
    ],
)
def test_only_a_pod_that_would_get_a_sidecar_is_blocked(api, namespace, injection, gets_sidecar):
    assert is_blocked(api, namespace, injection) == gets_sidecar


@pytest.mark.usefixtures("webhooks")
@pytest.mark.parametrize("label", ["openshift.io/build.name", "role"])
def test_a_pod_that_the_injectors_exceptions_spare_is_created(api, label):
    wanted = pod("trial", "trial")
    wanted["metadata"]["labels"][label] = "driver"

    assert api.post(f"{CORE}/namespaces/enabled/pods?dryRun=All", wanted)["kind"] == "Pod"


@pytest.mark.usefixtures("webhooks")
def test_a_pod_without_a_sidecar_can_get_new_labels(api):
    labels = {"metadata": {"labels": {"role": "primary"}}}

    changed = api.patch(f"{CORE}/namespaces/enabled/pods/older", labels)

    assert changed["metadata"]["labels"]["role"] == "primary"
