"""Removes the example installation from a real kubelet, by the manual's commands."""

import os
import re
import textwrap

import pytest

from tests.system.harness import PROGRAMS, run

from .helm_zone import follow_manual, manual_blocks

pytestmark = pytest.mark.sandbox


@pytest.mark.usefixtures("release")
def test_the_workloads_go_on_and_nothing_of_ikada_stays(kubernetes):
    follow_manual()
    env = {"PATH": f"{PROGRAMS}:{os.environ['PATH']}"}
    for block in manual_blocks("Uninstall"):
        shell = ("bash", "-e", "-o", "pipefail", "-c", textwrap.dedent(block))
        print(run(*shell, env=env, timeout=600, with_stderr=True), flush=True)

    call = ("-n", "shop", "exec", "deployment/stranger", "--", "wget", "-qO-")
    [web] = kubernetes.get("-n", "shop", "pods", "-l", "app=web")["items"]
    assert " answers " in kubernetes.kubectl(*call, f"http://{web['status']['podIP']}:8080")
    assert "kuma-sidecar" not in kubernetes.kubectl("get", "pods", "-A", "-ojson")
    kinds = (
        "crds,namespaces,clusterroles,clusterrolebindings,validatingadmissionpolicies,"
        "mutatingwebhookconfigurations,validatingwebhookconfigurations"
    )
    assert not re.findall(r".*(?:kuma|ikada).*", kubernetes.kubectl("get", kinds, "-oname"))
