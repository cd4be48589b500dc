"""A mesh moves between the builtin CA and Vault under traffic."""

import pytest

from .control_plane import BUILTIN, INTERMEDIATE, VAULT_ROOT, leaks, rejection, rotate

pytestmark = [pytest.mark.sandbox, pytest.mark.short]


def test_a_backend_that_cannot_issue_is_rejected_with_the_reason(vault, node, folder):
    token = vault.token()
    file = folder / "token"
    file.write_text(token)
    vault.credentials.append("hvs.not-a-token")
    backends = {
        "permission denied": vault.backend({"token": {"inlineString": "hvs.not-a-token"}}),
        "unknown role": vault.backend({"token": {"inlineString": token}}, role="missing"),
        # No setting allows the node to read this file.
        "externalCa.": vault.backend({"token": {"file": str(file)}}),
    }
    for reason, backend in backends.items():
        text = rejection(node, backend)
        assert reason in text
        assert "hvs." not in text


@pytest.mark.scenario
class TestRotations:
    def test_builtin_to_vault(self, vault, node, mesh):
        rotate(node, vault.backend({"token": {"inlineString": vault.token()}}))
        mesh.assert_no_call_fails(issuer=VAULT_ROOT)

    def test_vault_to_an_intermediate(self, vault, node, mesh):
        rotate(node, vault.backend(vault.app_role(), intermediate="7d"))
        mesh.assert_no_call_fails(issuer=INTERMEDIATE, root=VAULT_ROOT)
        assert leaks([node], vault.credentials) == []

    def test_the_intermediate_to_builtin(self, node, mesh):
        rotate(node)
        mesh.assert_no_call_fails(issuer=BUILTIN)

    def test_no_credential_is_in_a_response_a_log_or_the_history(self, vault, node):
        assert leaks([node], vault.credentials) == []
