"""The fixtures that the modules of this suite share."""

import os

import pytest

from tests.system.harness import Kubelet, Kubernetes
from tests.system.harness.kubernetes import API_PORT, HOST, ApiClient

from . import gateway_api_suite
from .control_plane import KubernetesNode, install_crds_and_roles, install_webhooks
from .helm_zone import Release
from .images import load_images
from .objects import INJECTED, add_namespace, wait_until_injected

GO_BUILDS = {
    "test_gateway_api.py": gateway_api_suite.build_backend_and_crds,
    "test_gateway_conformance.py": gateway_api_suite.build_suite,
    "test_canary.py": gateway_api_suite.build_flagger,
}


def pytest_collection_finish(session: pytest.Session) -> None:
    """Builds other programs before the sandboxes start, in which nothing can be downloaded."""
    if not session.config.option.collectonly:
        for module in GO_BUILDS.keys() & {item.path.name for item in session.items}:
            GO_BUILDS[module]()


@pytest.fixture(scope="module")
def api(kubernetes: Kubernetes) -> ApiClient:
    return kubernetes.api


@pytest.fixture(scope="module")
def node(kubernetes: Kubernetes, api: ApiClient) -> KubernetesNode:
    """A control plane beside the cluster, whose webhook injects Pods."""
    install_crds_and_roles(kubernetes)
    install_webhooks(kubernetes)
    # A kubelet sets these for the control plane and for the sidecars.
    os.environ.update(KUBERNETES_SERVICE_HOST=HOST, KUBERNETES_SERVICE_PORT=str(API_PORT))
    started = KubernetesNode(kubernetes)
    started.start()
    add_namespace(api, "trial", INJECTED)
    wait_until_injected(api, "trial")
    return started


@pytest.fixture(scope="module")
def release(kubernetes: Kubernetes, kubelet: Kubelet) -> Release:
    """The chart's release, which is not installed yet. The node has its images and volumes."""
    load_images(kubelet, "ikada-cp", "ikada-dp")
    kubelet.add_volumes(6)
    return Release(kubernetes)
