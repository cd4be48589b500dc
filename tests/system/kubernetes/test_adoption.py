"""A plain release gets the production profile by the manual's commands, on a real kubelet."""

import json
import textwrap

import pytest

from tests.demo.kubernetes import check_calls_between_pods
from tests.system.harness import ROOT, run, wait_for_success, wait_until

from . import example
from .helm_zone import ONE_MEMBER, manual_blocks

pytestmark = pytest.mark.sandbox


def test_a_running_mesh_gets_roles_labels_and_mtls(kubernetes, api, release):
    release.install(ONE_MEMBER)
    file = ROOT / "deploy/kubernetes/shop.yaml"
    wait_for_success(lambda: kubernetes.kubectl("apply", "-f", file), "the mesh exists")
    example.wait_until_ready(api)
    wait_until(lambda: example.call("stranger", example.WEB).endswith(" answers"), interval=1)

    for block in manual_blocks("The production profile"):
        print(run("bash", "-ec", textwrap.dedent(block), cwd=ROOT, with_stderr=True), flush=True)

    check_calls_between_pods()
    mesh = json.loads(release.ctl("get", "mesh", "default", "-ojson"))
    assert mesh["labels"]["ikada.io/plain-text"] == "forbidden"
    assert "admin" in release.ctl("get", "accessroles")
    assert "all" in release.ctl("get", "accessaudits").split()
