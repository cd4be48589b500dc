"""A cluster issues certificates with an intermediate CA that Vault has signed."""

from pathlib import Path

import pytest

from tests.system.harness import Cluster, Node, wait_until
from tests.system.harness.vault import Vault

from .control_plane import (
    INTERMEDIATE,
    VAULT_ROOT,
    assert_calls_back_off,
    leaks,
    new_node,
    wait_until_ca_works,
)
from .mesh import Mesh, new_sidecar, start_mesh

pytestmark = pytest.mark.sandbox

# Vault signs a trial when the Mesh is written, and then the intermediate.
SIGNATURES = 2


@pytest.fixture(scope="module")
def cluster(folder: Path) -> Cluster[Node]:
    started = Cluster([new_node(folder, f"cp-{number}") for number in (1, 2, 3)])
    started.start()
    return started


@pytest.fixture(scope="module")
def node(cluster: Cluster[Node]) -> Node:
    """The follower that serves the proxies."""
    return cluster.nodes[1]


@pytest.fixture(scope="module")
def mesh(vault: Vault, node: Node) -> Mesh:
    return start_mesh(node, vault.backend(vault.app_role(), intermediate="1h"), lifetime="20s")


@pytest.mark.scenario
class TestIntermediate:
    def test_three_nodes_share_one_intermediate(self, vault, mesh):
        mesh.wait_for_renewal()
        assert vault.count_calls("sign-intermediate") == SIGNATURES
        assert vault.count_calls("/issue/") == 0
        mesh.assert_no_call_fails(issuer=INTERMEDIATE, root=VAULT_ROOT)

    def test_a_new_proxy_starts_while_vault_is_sealed(self, vault, node, mesh):
        vault.seal()
        assert_calls_back_off(vault, node)
        late = new_sidecar(node, "late", "127.0.0.5")
        late.start()
        late.stop()
        mesh.assert_no_call_fails()

    def test_certificates_are_renewed_without_the_leader_and_vault(self, cluster, node, mesh):
        leader = next(one for one in cluster.nodes if one.is_leader())
        assert leader is not node
        leader.kill()
        cluster.nodes.remove(leader)
        mesh.wait_for_renewal()
        mesh.assert_no_call_fails()

    def test_the_new_leader_keeps_the_intermediate(self, vault, node):
        before = vault.count_calls("lookup-self")
        vault.unseal()
        wait_until(lambda: vault.count_calls("lookup-self") > before, "the new leader has a token")
        wait_until_ca_works(node)
        assert vault.count_calls("sign-intermediate") == SIGNATURES

    def test_one_login_replaces_a_revoked_token_and_finds_a_new_root(self, vault, cluster, mesh):
        before = vault.count_calls("/login")
        vault.call("sys/leases/revoke-prefix/auth/approle/login", {})
        wait_until(lambda: vault.count_calls("/login") > before, "the leader logs in again")
        vault.new_root("Second root")
        mesh.assert_no_call_fails(issuer=INTERMEDIATE, root="Second root")
        assert vault.count_calls("/login") == before + 1
        assert leaks(cluster.nodes, vault.credentials) == []
