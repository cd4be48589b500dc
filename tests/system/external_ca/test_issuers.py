"""Vault as its owners run it: with several issuers, limited CAs and single-use logins."""

import re
import time
from pathlib import Path

import pytest

from tests.system.harness import Json, Node, Zones, request, run, secret, wait_until
from tests.system.harness.vault import ROLE, Vault

from .control_plane import (
    INTERMEDIATE,
    TOKEN_IN_SECRET,
    VAULT_ROOT,
    ca_failures,
    mesh_with,
    new_node,
    rejection,
    rotate,
    wait_for_ca_failure,
    wait_until_ca_works,
)
from .mesh import Mesh, new_sidecar, start_mesh

pytestmark = pytest.mark.sandbox


@pytest.fixture(scope="module")
def mesh(vault: Vault, node: Node) -> Mesh:
    node.apply(secret("vault-token", vault.token()))
    return start_mesh(node, lifetime="40s")


def new_root(vault: Vault, name: str, **fields: object) -> None:
    options = {"common_name": name, "issuer_name": name, "ttl": "87600h", "key_type": "ec"}
    vault.call("pki/root/rotate/internal", options | fields)


def new_issuing_ca(vault: Vault, name: str, ttl: str) -> str:
    """Adds a CA below the root `Second`, and returns its ID."""
    subject = {"common_name": name, "key_type": "ec"}
    csr = vault.call("pki/intermediate/generate/internal", subject)["data"]["csr"]
    signed = vault.call("pki/issuer/Second/sign-intermediate", subject | {"csr": csr, "ttl": ttl})
    certificate = {"certificate": signed["data"]["certificate"]}
    imported = vault.call("pki/intermediate/set-signed", certificate)
    return str(imported["data"]["imported_issuers"][0])


def expiring_cas(node: Node) -> list[str]:
    return [one["message"] for one in node.findings() if one["id"] == "ca-expiring"]


def has_intermediate(node: Node, mesh: str) -> bool:
    return bool(re.search(f"has a new intermediate CA.*{mesh}", node.log.read_text()))


def single_use_backend(vault: Vault) -> Json:
    auth = vault.app_role(secret_id_num_uses=1, token_period="24h")
    return vault.backend(auth, intermediate="7d")


@pytest.mark.parametrize("key", [{"key_bits": 384}, {"key_bits": 521}, {"key_type": "ed25519"}])
def test_a_role_whose_keys_envoy_cannot_use_is_rejected(vault, node, key):
    vault.call("pki/roles/unusable", ROLE | key)
    backend = vault.backend({"token": {"inlineString": vault.token()}}, role="unusable")
    assert "only with P-256 keys" in rejection(node, backend)


def test_a_preview_calls_no_ca_and_a_single_login_serves_the_node(vault, node):
    wanted = mesh_with(single_use_backend(vault), "single")
    before = vault.count_calls()
    node.ctl("diff", "-f", node.write_resources(wanted), check=False)
    preview = node.fetch("/_batch", "POST", {"resources": [wanted], "dryRun": True})
    assert "its external CA was not called" in preview
    assert vault.count_calls() == before
    node.apply(wanted)
    wait_until(lambda: has_intermediate(node, "single"), "the zone has an intermediate")
    node.fetch("/meshes/single", "PUT", {"type": "Mesh", "name": "single", "mtls": {}})


def test_a_global_rejects_a_login_that_its_zones_could_not_repeat(vault, folder: Path):
    global_cp = Zones(new_node(folder, "global")).global_cp
    global_cp.start()
    assert "secret_id_num_uses" in rejection(global_cp, single_use_backend(vault))
    global_cp.stop()


def test_a_batch_cannot_replace_a_working_token_by_a_wrong_one(vault, node):
    backend = vault.backend(TOKEN_IN_SECRET)
    token = secret("vault-token", vault.token()) | {"mesh": "batch"}
    node.apply_batch(mesh_with(backend, "batch"), token)
    wrong = secret("vault-token", "wrong") | {"mesh": "batch"}
    response = request(f"{node.api}/_batch", "POST", {"resources": [wrong]})
    assert "could not issue with it" in response.text
    node.fetch("/meshes/batch", "PUT", {"type": "Mesh", "name": "batch", "mtls": {}})


@pytest.mark.scenario
class TestIssuers:
    def test_the_old_ca_stays_if_the_new_one_has_become_unusable(self, vault, node, mesh):
        backend = vault.backend(TOKEN_IN_SECRET)
        node.fetch("/meshes/default/_ca", "POST", {"step": "start", "external": backend})
        node.ctl("ca", "switch")
        mesh.assert_no_call_fails(issuer=VAULT_ROOT)
        vault.call("pki/roles/proxies", ROLE | {"key_bits": 384})
        assert "so the other CA stays" in node.ctl_exiting(1, "ca", "finish")
        wait_for_ca_failure(node, "P-384")
        vault.call("pki/roles/proxies", ROLE)
        node.ctl("ca", "finish")
        wait_until_ca_works(node)

    def test_another_default_issuer_changes_nothing(self, vault, node, mesh):
        first = vault.call("pki/config/issuers")["data"]["default"]
        vault.call("pki/roles/proxies", ROLE | {"issuer_ref": first})
        new_root(vault, "Second")
        vault.call("pki/config/issuers", {"default": "Second"})
        mesh.wait_for_renewal()
        mesh.assert_no_call_fails(issuer=VAULT_ROOT)
        assert ca_failures(node) == []

    def test_the_mesh_follows_the_role_to_a_ca_that_expires_soon(self, vault, node, mesh):
        vault.call("pki/roles/proxies", ROLE | {"issuer_ref": new_issuing_ca(vault, "Old", "49h")})
        mesh.assert_no_call_fails(issuer="Old", root="Second")
        assert expiring_cas(node) == ["the chain of its CA expires in 2 days"]
        assert "Old" in node.ctl("ca", "status")

    def test_a_lifetime_beyond_the_end_of_the_ca_is_shortened(self, vault, node):
        backend = vault.backend({"token": {"inlineString": vault.token()}})
        node.apply(mesh_with(backend, "long", lifetime="100h"))
        node.fetch("/meshes/long", "PUT", {"type": "Mesh", "name": "long", "mtls": {}})

    def test_a_renewed_ca_ends_the_finding(self, vault, node, mesh):
        renewed = new_issuing_ca(vault, "Renewed", "8760h")
        vault.call("pki/roles/proxies", ROLE | {"issuer_ref": renewed})
        wait_until(lambda: expiring_cas(node) == [], "no CA expires")
        mesh.assert_no_call_fails()

    def test_a_root_must_allow_the_tags_of_all_proxies(self, vault, node, mesh):
        new_root(vault, "Narrow", permitted_uri_domains=["default"])
        vault.call("pki/config/issuers", {"default": "Narrow"})
        backend = vault.backend(TOKEN_IN_SECRET, intermediate="7d")
        body = {"step": "start", "external": backend}
        response = request(f"{node.api}/meshes/default/_ca", "POST", body)
        assert "kuma://kuma.io/service/" in response.text

    def test_a_root_that_is_limited_to_the_mesh_carries_traffic(self, vault, node, mesh):
        limits = {"permitted_uri_domains": ["default", "kuma.io"], "not_before_duration": "1h"}
        new_root(vault, "Limited", **limits)
        vault.call("pki/config/issuers", {"default": "Limited"})
        rotate(node, vault.backend(TOKEN_IN_SECRET, intermediate="7d"))
        mesh.assert_no_call_fails(issuer=INTERMEDIATE, root="Limited")

    def test_a_peer_whose_clock_is_four_minutes_behind_accepts_the_chain(self, vault, mesh):
        root = vault.folder / "limited.pem"
        root.write_text(vault.call("pki/issuer/Limited")["data"]["certificate"])
        flags = [f"-CAfile={root}", f"-attime={int(time.time()) - 240}", "-connect=127.0.0.2:80"]
        assert "Verification: OK" in run("openssl", "s_client", *flags, check=False)

    def test_a_proxy_with_a_forbidden_tag_is_reported(self, node, mesh):
        tagged = new_sidecar(node, "tagged", "127.0.0.4")
        tagged.dataplane["networking"]["inbound"][0]["tags"]["version"] = "v1"
        tagged.launch()
        wait_for_ca_failure(node, "tagged", "kuma://version/v1")
        tagged.stop()
        mesh.assert_no_call_fails()
