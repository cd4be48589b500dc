"""A zone from the Helm chart whose ingress is closed, and an open zone beside the cluster."""

import json
from pathlib import Path

import pytest

from tests.system.harness import (
    Json,
    Kubernetes,
    Node,
    Sidecar,
    Zones,
    allow_all,
    dataplane,
    free_port,
    inbound,
    installed_mesh,
    request,
    wait_until,
)
from tests.system.harness.kubernetes import HOST, manifest

from . import example
from .helm_zone import ONE_MEMBER, Release
from .objects import CORE, KUMA, SYSTEM, add_namespace

pytestmark = pytest.mark.sandbox

INGRESS = "deployment/ikada-ingress"


@pytest.fixture(scope="module")
def zones(folder: Path, kubernetes: Kubernetes) -> Zones:
    """A global that the Pods can reach, and the open zone `cloud`."""
    started = Zones(Node(folder, "global", GENERAL_TLS_NAMES=HOST))
    started.start_global()
    started.global_cp.apply(installed_mesh(), allow_all())
    started.add("cloud")
    started.wait_for_sync("cloud", "/meshes/default/secrets/dataplane-token-signing-key-default-1")
    return started


@pytest.fixture(scope="module")
def site(kubernetes: Kubernetes, release: Release, zones: Zones) -> Release:
    """The closed zone, which has the example's `web`."""
    claims = ("--zone=site", "--scope=cp", "--valid-for=24h")
    token = zones.global_cp.ctl("generate", "zone-token", *claims)
    credentials = {"ca.crt": zones.ca.read_text(), "token": token}
    add_namespace(kubernetes.api, SYSTEM)
    kubernetes.apply(manifest("v1", "Secret", "global", SYSTEM, stringData=credentials))
    release.install(
        ONE_MEMBER,
        "controlPlane.zone=site,controlPlane.kdsSecret=global",
        f"controlPlane.kdsGlobalAddress=grpcs://{HOST}:{zones.kds_port}",
        "ingress.enabled=true,ingress.closed=true,ingress.replicas=1",
    )

    wait_until(lambda: "default" in kubernetes.api.names(f"{KUMA}/meshes"), "the site has the mesh")
    for one in example.objects(kubernetes):
        if one["metadata"]["name"] in ("shop", "web"):
            kubernetes.apply(one)
    return release


@pytest.fixture(scope="module")
def web_port(zones: Zones) -> int:
    """Starts the open zone's ingress and a client. Returns the client's port for the site's web."""
    cloud = zones.zones["cloud"]
    port = free_port()
    networking = {
        "address": HOST,
        "port": port,
        "advertisedAddress": HOST,
        "advertisedPort": port,
        "admin": {"port": free_port()},
    }
    definition = {"type": "ZoneIngress", "name": "ingress", "networking": networking}
    flags = ("--proxy-type=ingress", "--dataplane-token-file=token")
    ingress = Sidecar(cloud, definition, *flags, with_token=False)
    claims = ("--zone=cloud", "--scope=ingress", "--valid-for=24h")
    ingress.token.write_text(zones.global_cp.ctl("generate", "zone-token", *claims))
    ingress.start()

    local_port = free_port()
    labels = {"kuma.io/display-name": "web", "kuma.io/zone": "site"}
    web = {"kind": "MeshService", "labels": labels, "port": 8080}
    client = dataplane(
        "app",
        "127.0.0.1",
        [inbound("app", free_port(), servicePort=1)],
        outbound=[{"port": local_port, "backendRef": web}],
        admin={"port": free_port()},
    )
    Sidecar(cloud, client).start()
    return local_port


def wait_until_web_answers(port: int) -> None:
    def answers() -> bool:
        answer = request(f"http://127.0.0.1:{port}/")
        return "answers spiffe://default/app" in answer.text

    wait_until(answers, "the site's web answers the cloud's client", interval=1)


def ingresses_of_site(zones: Zones) -> list[Json]:
    listed = json.loads(zones.zones["cloud"].ctl("get", "zoneingresses", "-ojson"))
    return [one for one in listed["items"] if one.get("zone") == "site"]


@pytest.mark.scenario
class TestClosedZone:
    def test_the_open_zone_calls_a_pod_under_its_own_identity(self, site, web_port):
        wait_until_web_answers(web_port)

    def test_the_site_exposes_and_advertises_no_address(self, site, zones):
        service = site.api.get(f"{CORE}/namespaces/{SYSTEM}/services/ikada-ingress")
        (ingress,) = ingresses_of_site(zones)

        assert service["spec"]["type"] == "ClusterIP"
        assert ingress["networking"]["closed"]
        assert "advertisedAddress" not in ingress["networking"]

    def test_a_new_pod_of_the_ingress_takes_over_with_its_own_key(self, site, zones, web_port):
        (old,) = ingresses_of_site(zones)

        def has_only_a_new_key() -> bool:
            keys = [one.get("tunnel", {}).get("key") for one in ingresses_of_site(zones)]
            return len(keys) == 1 and keys[0] not in (None, old["tunnel"]["key"])

        site.kubectl("rollout", "restart", INGRESS)
        site.kubectl("rollout", "status", INGRESS, "--timeout=10m")

        wait_until(has_only_a_new_key, "the old Pod is gone", interval=1)
        wait_until_web_answers(web_port)
