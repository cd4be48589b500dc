"""A MeshIdentity whose provider is Vault."""

import pytest

from tests.system.harness import Json, Node, Sidecar, allow_all, resource, run, secret
from tests.system.harness.vault import Vault

from .control_plane import INTERMEDIATE, TOKEN_IN_SECRET, VAULT_ROOT, leaks, mesh_with
from .mesh import Mesh, certificate_of, prepare_mesh

pytestmark = pytest.mark.sandbox

TRUST_DOMAIN = "apps.example.org"


@pytest.fixture(scope="module")
def mesh(vault: Vault, node: Node) -> Mesh:
    prepare_mesh(
        node,
        mesh_with({"type": "builtin"}) | {"meshServices": {"mode": "Exclusive"}},
        secret("vault-token", vault.token()),
        allow_all(trust_domain=TRUST_DOMAIN) | {"name": "apps"},
    )
    return Mesh(node, node, {"backendRef": {"kind": "MeshService", "name": "web", "port": 80}})


def identity(backend: Json) -> Json:
    extension = {"name": "vault", "config": backend["conf"] | {"expiry": "30s"}}
    spec = {
        "selector": {"dataplane": {"matchLabels": {}}},
        "spiffeID": {"trustDomain": TRUST_DOMAIN, "path": '/app/{{ label "app" }}'},
        "provider": {"type": "Extension", "extension": extension},
    }
    return resource("MeshIdentity", "apps", spec)


def certificate_text(proxy: Sidecar) -> str:
    return run("openssl", "x509", "-text", stdin=certificate_of(proxy).pem)


def test_certificates_come_from_vault(vault, node, mesh):
    node.apply(identity(vault.backend(TOKEN_IN_SECRET)))
    mesh.assert_no_call_fails(issuer=VAULT_ROOT, root=VAULT_ROOT)
    assert f"spiffe://{TRUST_DOMAIN}/app/web" in certificate_text(mesh.web)


def test_certificates_come_from_an_intermediate(vault, node, mesh):
    node.apply(identity(vault.backend(vault.app_role(), intermediate="1d")))
    mesh.assert_no_call_fails(issuer=INTERMEDIATE, root=VAULT_ROOT)
    assert f"spiffe://{TRUST_DOMAIN}/app/web" in certificate_text(mesh.web)
    assert leaks([node], vault.credentials) == []
