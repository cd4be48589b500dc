"""The global rotates the CA while a client in `east` calls a service in `west`."""

from pathlib import Path

import pytest

from tests.system.harness import Sidecar, Zones, secret
from tests.system.harness.vault import Vault

from .control_plane import (
    BUILTIN,
    INTERMEDIATE,
    TOKEN_IN_SECRET,
    VAULT_ROOT,
    leaks,
    mesh_with,
    new_node,
    rotate,
)
from .mesh import Mesh, certificate_of, prepare_mesh

pytestmark = pytest.mark.sandbox


@pytest.fixture(scope="module")
def zones(folder: Path, vault: Vault) -> Zones:
    started = Zones(new_node(folder, "global"))
    started.start_global()
    token = secret("vault-token", vault.token())
    prepare_mesh(started.global_cp, mesh_with({"type": "builtin"}), token)
    for zone in ("west", "east"):
        node = new_node(folder, zone)
        started.connect(node, zone)
        node.start()
        started.wait_for_sync(zone, "/meshes/default/secrets/vault-token")
    return started


@pytest.fixture(scope="module")
def mesh(zones: Zones) -> Mesh:
    networking = {
        "address": "127.0.0.9",
        "port": 10001,
        "advertisedAddress": "127.0.0.9",
        "advertisedPort": 10001,
    }
    ingress = Sidecar(
        zones.zones["west"],
        {"type": "ZoneIngress", "name": "ingress", "networking": networking},
        "--proxy-type=ingress",
        "--dataplane-token-file=token",
        with_token=False,
    )
    flags = ["--zone=west", "--scope=ingress", "--valid-for=24h"]
    ingress.token.write_text(zones.global_cp.ctl("generate", "zone-token", *flags))
    ingress.launch()
    return Mesh(zones.zones["west"], zones.zones["east"])


@pytest.mark.scenario
class TestRotationsAcrossZones:
    def test_builtin_to_an_intermediate_for_each_zone(self, vault, zones, mesh):
        rotate(zones.global_cp, vault.backend(TOKEN_IN_SECRET, intermediate="7d"))
        mesh.assert_no_call_fails(issuer=INTERMEDIATE, root=VAULT_ROOT)
        assert "west" in certificate_of(mesh.web).issuer
        assert "east" in certificate_of(mesh.client).issuer

    def test_the_zones_follow_a_new_root(self, vault, mesh):
        vault.new_root("Second root")
        mesh.assert_no_call_fails(issuer=INTERMEDIATE, root="Second root")

    def test_the_intermediates_to_vault(self, vault, zones, mesh):
        rotate(zones.global_cp, vault.backend(vault.app_role()))
        mesh.assert_no_call_fails(issuer="Second root")
        assert leaks([zones.global_cp], vault.credentials) == []

    def test_vault_to_builtin(self, zones, mesh):
        rotate(zones.global_cp)
        mesh.assert_no_call_fails(issuer=BUILTIN)
