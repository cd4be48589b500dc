"""A standalone Ikada with running proxies joins a new Kuma global."""

import pytest

from tests.system.harness import Node, resource

from .kuma_node import KumaNode
from .vm_calls import BackgroundCalls
from .vm_zone import VmZone, mesh_without_retries
from .vm_zones import configure_global

pytestmark = pytest.mark.sandbox

PERMISSIONS = "/meshes/default/meshtrafficpermissions"
CA = "/meshes/default/secrets/default.ca-builtin-cert-ca"


def permission_by_method():
    """The stranger's calls are denied only because of their method."""
    allowed = [
        {"spiffeID": {"type": "Exact", "value": f"spiffe://default/{client}"}, "method": method}
        for client, method in (("client", "GET"), ("stranger", "HEAD"))
    ]
    return resource(
        "MeshTrafficPermission", "methods", {"rules": [{"default": {"allow": allowed}}]}
    )


@pytest.fixture(scope="module")
def kuma(hub, folder):
    started = KumaNode(folder)
    configure_global(started)
    started.start()
    return started


def test_the_mesh_moves_and_a_permission_that_kuma_would_widen_stays(folder, kuma):
    node = Node(folder, MULTIZONE_ZONE_NAME="west", DEFAULTS_SKIP_MESH_CREATION="true")
    node.start()
    node.apply(mesh_without_retries("Exclusive"), permission_by_method())
    ca = node.get(CA)["data"]
    zone = VmZone(node, "west", is_stock=False)
    zone.start_web()
    web = zone.by_reference
    traffic = BackgroundCalls(zone.start_client("client", web) + zone.start_client("stranger", web))

    flags = [f"--global={kuma.api}", f"--global-ca-cert-file={kuma.ca}", "--wait=5m"]
    output = node.ctl("zone", "join", *flags, "--move-policies", "--yes")

    assert "cannot move: Kuma does not know path or method in allow" in output
    assert node.get(f"{PERMISSIONS}/methods")["spec"] == permission_by_method()["spec"]
    assert kuma.get(CA)["data"] == ca
    assert kuma.get("/meshes/default/meshtimeouts/mesh-timeout-all-default")
    traffic.assert_all_were_right()


def test_kuma_drops_an_unknown_field_without_an_error(kuma):
    path = "/meshes/other/meshtrafficpermissions/methods"
    kuma.fetch("/meshes/other", "PUT", {"type": "Mesh", "name": "other"})

    kuma.fetch(path, "PUT", permission_by_method() | {"mesh": "other"})

    assert '"method"' not in kuma.fetch(path)
