"""The installed ikada-cp serves profiles within the restrictions of its unit."""

import base64

import pytest

from tests.system.harness import (
    wait_until,
)
from tests.system.harness.pprof import read_profile
from tests.system.harness.systemd import (
    SystemdMachine,
)

from .site import Site

pytestmark = pytest.mark.sandbox


PPROF = "localhost:5680/debug/pprof"


@pytest.fixture(scope="module")
def installed_node(site: Site) -> SystemdMachine:
    [node] = site.network.add("cp-1")
    site.install([node], [])
    site.command(node, "ikada-cp init")
    node.run(
        "echo 'diagnostics: {debugEndpoints: true, heapProfiling: true}' >> /etc/ikada/cp.yaml",
        "systemctl restart ikada-cp",
    )
    return node


@pytest.mark.parametrize("path", ["profile?seconds=3", "heap"], ids=["cpu", "heap"])
def test_the_profile_has_deep_stacks(installed_node: SystemdMachine, path: str) -> None:
    def deep_stacks() -> list[list[str]]:
        encoded = installed_node.run(
            f"curl -sSf -o profile '{PPROF}/{path}' &",
            # These requests keep the node busy while it is sampled.
            "while kill -0 $!; do curl -sf 'localhost:5680/metrics?[1-20]' > /dev/null; done",
            "wait $!",
            "base64 profile",
        )
        return read_profile(base64.b64decode(encoded)).deep_ikada_stacks()

    wait_until(deep_stacks, "the profile has a deep stack with Ikada's functions", timeout=30)
    assert installed_node.run("systemctl show --property NRestarts --value ikada-cp") == "0"
