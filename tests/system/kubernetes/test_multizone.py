"""A global from Helm, and a zone with its proxies from `ikadactl install control-plane`."""

import json

import pytest

from tests.system.harness import PROGRAMS, Kubernetes, run, wait_until
from tests.system.harness.kubernetes import HOST, manifest

from .helm_zone import NAME, ONE_MEMBER, Release
from .objects import KUMA, SYSTEM

pytestmark = pytest.mark.sandbox

ZONE_FLAGS = (
    f"--set={ONE_MEMBER}",
    "--set=controlPlane.zone=east,controlPlane.kdsSecret=global",
    f"--set=controlPlane.kdsGlobalAddress=grpcs://{NAME}.global.svc:5685",
    "--set=ingress.enabled=true,ingress.replicas=1,ingress.service.type=NodePort",
    "--set=egress.enabled=true,egress.replicas=1",
)


@pytest.fixture(scope="module")
def global_cp(kubernetes: Kubernetes, release: Release) -> Release:
    installed = Release(kubernetes, "global")
    installed.install(ONE_MEMBER, "controlPlane.mode=global")
    ca = installed.ca()
    token = installed.ctl("generate", "zone-token", "--zone=east", "--scope=cp", "--valid-for=24h")
    manifests = run(PROGRAMS / "ikadactl", "install", "control-plane", *ZONE_FLAGS)
    kubernetes.kubectl("apply", "--server-side", "--force-conflicts", "-f-", stdin=manifests)
    credentials = {"ca.crt": ca, "token": token}
    kubernetes.apply(manifest("v1", "Secret", "global", SYSTEM, stringData=credentials))
    release.kubectl("wait", "--for=condition=Available", "--timeout=10m", "deployment", "--all")
    return installed


@pytest.mark.parametrize("kind", ["zones", "zoneingresses", "zoneegresses"])
def test_the_zone_and_its_proxies_are_online(global_cp, kind):
    wait_until(lambda: "Online" in global_cp.ctl("inspect", kind), interval=2)


def test_the_ingress_advertises_the_address_of_the_node(global_cp):
    def advertised():
        ingresses = json.loads(global_cp.ctl("get", "zoneingresses", "-ojson"))["items"]
        return [ingress["networking"].get("advertisedAddress") for ingress in ingresses]

    wait_until(lambda: HOST in advertised(), "the node's address is advertised", interval=2)


def test_the_globals_mesh_is_a_custom_resource(api, global_cp):
    wait_until(lambda: "default" in api.names(f"{KUMA}/meshes"))
