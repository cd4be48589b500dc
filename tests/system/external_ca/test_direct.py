"""Vault issues the certificate of each proxy."""

import pytest

from tests.system.harness import Node, resource, secret, wait_until
from tests.system.harness.vault import ROLE, Vault

from .control_plane import (
    TOKEN_IN_SECRET,
    VAULT_ROOT,
    assert_calls_back_off,
    ca_failures,
    leaks,
    wait_for_ca_failure,
    wait_until_ca_works,
)
from .mesh import Mesh, certificate_of, new_sidecar, start_mesh

pytestmark = pytest.mark.sandbox


@pytest.fixture(scope="module")
def token(vault: Vault) -> str:
    return vault.token()


@pytest.fixture(scope="module")
def mesh(vault: Vault, node: Node, token: str) -> Mesh:
    node.apply(secret("vault-token", token))
    vault.call("pki/roles/named", ROLE | {"allowed_domains": "mesh", "allow_subdomains": True})
    template = '{{ tag "kuma.io/service" | replace "e" "3" }}.mesh'
    backend = vault.backend(TOKEN_IN_SECRET, role="named", commonName=template)
    backend["dpCert"] = {"rotation": {"expiration": "5m"}, "requestTimeout": "100s"}
    return start_mesh(node, backend)


@pytest.mark.scenario
class TestDirectIssuing:
    def test_the_common_name_follows_the_template(self, mesh):
        assert "w3b.mesh" in certificate_of(mesh.web).subject
        mesh.assert_no_call_fails(issuer=VAULT_ROOT)

    def test_a_ca_that_does_not_answer_delays_no_other_change(self, vault, node, mesh):
        vault.may_issue.clear()
        before = vault.count_calls("/issue/")
        slow = new_sidecar(node, "slow", "127.0.0.4")
        slow.launch()
        wait_until(lambda: vault.count_calls("/issue/") > before, "Vault is asked to issue")
        to = [{"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": "17s"}}]
        node.apply(resource("MeshTimeout", "meanwhile", {"to": to}))
        xds = "/meshes/default/dataplanes/client/xds"
        wait_until(lambda: '"17s"' in node.fetch(xds), "Envoy has the later change")
        assert ca_failures(node) == [], "the call to Vault must still be open"
        vault.may_issue.set()
        slow.wait_until_ready()
        mesh.assert_no_call_fails()
        slow.stop()

    def test_a_new_proxy_waits_for_a_sealed_vault_with_backoff(self, vault, node, mesh):
        vault.seal()
        late = new_sidecar(node, "late", "127.0.0.5")
        late.launch()
        assert_calls_back_off(vault, node)
        mesh.assert_no_call_fails()
        vault.unseal()
        late.wait_until_ready()
        late.stop()
        wait_until_ca_works(node)
        mesh.assert_no_call_fails()

    def test_a_revoked_token_is_reported_and_its_secret_read_again(self, vault, node, mesh, token):
        vault.call("auth/token/revoke", {"token": token})
        wait_for_ca_failure(node, "403", "expires in")
        node.apply(secret("vault-token", vault.token()))
        wait_until_ca_works(node)
        mesh.assert_no_call_fails()

    def test_the_mesh_follows_a_new_root(self, vault, node, mesh):
        vault.new_root("Second root")
        mesh.assert_no_call_fails(issuer="Second root")
        assert leaks([node], vault.credentials) == []
