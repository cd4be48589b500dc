"""A mesh without mTLS gets it by the manual's commands, on a real kubelet."""

import textwrap

import pytest

from tests.demo.kubernetes import check_calls_between_pods
from tests.system.harness import ROOT, run, wait_for_success, wait_until

from . import example
from .helm_zone import ONE_MEMBER, manual_blocks

pytestmark = pytest.mark.sandbox

EMPTY_MESH = "controlPlane.config.defaults.resources[0]"


def test_a_running_mesh_gets_mtls(kubernetes, api, release):
    release.install(ONE_MEMBER, f"{EMPTY_MESH}.type=Mesh", f"{EMPTY_MESH}.name=default")
    file = ROOT / "deploy/kubernetes/shop.yaml"
    wait_for_success(lambda: kubernetes.kubectl("apply", "-f", file), "the mesh exists")
    example.wait_until_ready(api)
    wait_until(lambda: example.call("stranger", example.WEB).endswith(" answers"), interval=1)

    for block in manual_blocks("The first mesh"):
        print(run("bash", "-ec", textwrap.dedent(block), cwd=ROOT, with_stderr=True), flush=True)

    check_calls_between_pods()
