"""Gateway API's own conformance suite on a real kubelet.

docs/reference/compatibility.md#gateway-api explains the method and IKADA_GATEWAY_API_TESTS.
"""

import os
import re
import shutil
from pathlib import Path

import pytest
import yaml  # type: ignore[import-untyped]

from tests.system.harness import Kubelet, Process
from tests.system.harness.certificates import new_certificate
from tests.system.harness.load_balancer import RESERVED, LoadBalancer

from . import images
from .gateway_api_suite import BUILT, ECHO, MESH_CLIENT, MESH_SERVER, SUITE
from .gateways import CLASS, start_zone

pytestmark = pytest.mark.sandbox

PROFILES = (
    "GATEWAY-HTTP",
    "GATEWAY-GRPC",
    "GATEWAY-TLS",
    "GATEWAY-TCP",
    "GATEWAY-UDP",
    "MESH-HTTP",
    "MESH-GRPC",
)
# All Pods share a few cores with the cluster, so these are longer than the suite's defaults.
TIMEOUT_SECONDS = {
    "MaxTimeToConsistency": 120,
    "LatestObservedGenerationSet": 180,
    "DefaultTestTimeout": 180,
    "GetTimeout": 60,
}


def add_images(kubelet: Kubelet) -> None:
    """Builds the backends' images under the names that the suite's manifests have."""
    for name in image_names():
        if "/echo-basic:" in name:
            kubelet.add_image(name, {"echo-basic": ECHO}, ["/echo-basic"])
        elif "/echo-advanced:" in name:
            pair = new_certificate(kubelet.folder, "echo")
            pair.key.chmod(0o644)
            files = {
                "usr/bin/client": MESH_CLIENT,
                "usr/bin/server": MESH_SERVER,
                "cert.crt": pair.cert,
                "cert.key": pair.key,
            }
            kubelet.add_image(name, files, ["/usr/bin/server"], "1338:1338")


def image_names() -> set[str]:
    """Finds the names in the suite's program, which embeds its manifests."""
    return {name.decode() for name in re.findall(rb" image: (\S+/echo-\S+)", SUITE.read_bytes())}


def suite_process(folder: Path, selected: list[str]) -> Process:
    timeouts = ";".join(f"{name}:{seconds}" for name, seconds in TIMEOUT_SECONDS.items())
    flags = [
        f"--gateway-class={CLASS}",
        f"--conformance-profiles={','.join(PROFILES)}",
        f"--usable-address={RESERVED[1]}",
        f"--unusable-address={RESERVED[-1] + 2}",
        f"--timeout-config-overrides={timeouts}",
        "--disable-parallel-tests",
        "--cleanup-base-resources=false",
        "--report-output=report.yaml",
        "--organization=Ikada",
        "--project=Ikada",
        f"--version={images.version()}",
        "--url=https://github.com/ikada/ikada",
        "--contact=https://github.com/ikada/ikada/issues",
        "-test.v",
        "-test.parallel=4",
        "-test.timeout=1h",
    ]
    if selected:
        flags.append(f"-test.run=TestConformance/^({'|'.join(selected)})$")
    return Process(folder, "suite", SUITE, *flags)


def names_with(verdict: str, log: str) -> set[str]:
    return set(re.findall(rf"^ +--- {verdict}: TestConformance/(\S+)", log, re.MULTILINE))


def test_gateway_apis_conformance_suite_passes(folder, kubernetes, kubelet):
    selected = os.environ.get("IKADA_GATEWAY_API_TESTS", "").split()
    add_images(kubelet)
    LoadBalancer(kubernetes).start()
    start_zone(kubelet)
    suite = suite_process(folder, selected)
    suite.launch()
    assert suite.child
    code = suite.child.wait()
    log = suite.log.read_text()
    assert not names_with("FAIL", log)
    assert not names_with("SKIP", log)
    assert code == 0
    assert names_with("PASS", log) >= set(selected)
    if not selected:
        report = Path(shutil.copy(suite.home / "report.yaml", BUILT))
        profiles = yaml.safe_load(report.read_text())["profiles"]
        results = {profile["name"]: profile["core"]["result"] for profile in profiles}
        assert results == dict.fromkeys(PROFILES, "success")
