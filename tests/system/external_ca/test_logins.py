"""The ways in which a node logs in to Vault."""

import base64
import json
import shutil
import time
from pathlib import Path

import pytest

from tests.system.harness import IS_NOT_CA, Json, Node, Server, new_certificate, wait_until
from tests.system.harness.vault import Vault

from .control_plane import (
    ca_failures,
    leaks,
    mesh_with,
    new_node,
    rejection,
    wait_for_ca_failure,
    wait_until_ca_works,
)

pytestmark = pytest.mark.sandbox


@pytest.fixture(scope="module")
def files(folder: Path) -> Path:
    """The folder from which the node may read credentials."""
    path = folder / "credentials"
    path.mkdir()
    return path


@pytest.fixture(scope="module")
def node(folder: Path, vault: Vault, files: Path) -> Node:
    started = new_node(
        folder,
        EXTERNAL_CA_CREDENTIALS_DIR=files,
        EXTERNAL_CA_ALLOWED_ADDRESSES=f"{vault.url},{vault.relay.url}",
    )
    started.start()
    return started


def use_backend(node: Node, backend: Json) -> None:
    """The node accepts the Mesh only if the backend issues a trial certificate."""
    node.fetch("/meshes/default", "PUT", mesh_with(backend))


def service_account(vault: Vault) -> Json:
    """Gives the node the token of a Pod, and Vault a mock of Kubernetes that confirms it."""
    user = {"username": "system:serviceaccount:ikada:cp", "uid": "1"}
    review = json.dumps({"status": {"authenticated": True, "user": user}})
    config = {"kubernetes_host": Server(lambda _: (200, review)).url, "disable_local_ca_jwt": True}
    role = {
        "bound_service_account_names": "cp",
        "bound_service_account_namespaces": "ikada",
        "token_policies": "ikada",
    }
    vault.call("sys/auth/cluster-1", {"type": "kubernetes"})
    vault.call("auth/cluster-1/config", config)
    vault.call("auth/cluster-1/role/cp", role)
    claims = {
        "kubernetes.io": {"namespace": "ikada", "serviceaccount": {"name": "cp", "uid": "1"}},
        "iat": int(time.time()),
        "exp": int(time.time()) + 3600,
    }
    parts = [json.dumps(part).encode() for part in ({"alg": "RS256"}, claims, "s")]
    token = ".".join(base64.urlsafe_b64encode(part).decode().rstrip("=") for part in parts)
    vault.credentials.append(token)
    # The sandbox has an empty /run of its own.
    file = Path("/run/secrets/kubernetes.io/serviceaccount/token")
    file.parent.mkdir(parents=True)
    file.write_text(token)
    return {"kubernetes": {"role": "cp", "path": "cluster-1"}}


def test_a_client_certificate_logs_in_and_vault_is_verified(vault, node, files):
    pair = new_certificate(files, "cp", IS_NOT_CA)
    key = pair.key.read_text()
    vault.credentials.append(key.splitlines()[1])
    vault.call("sys/auth/cert", {"type": "cert"})
    role = {"certificate": pair.cert.read_text(), "token_policies": "ikada"}
    vault.call("auth/cert/certs/cp", role)
    auth = {"tls": {"clientCert": {"file": str(pair.cert)}, "clientKey": {"inlineString": key}}}

    def backend(ca: Path, **tls: str) -> Json:
        return dict(vault.backend(auth, address=vault.url, tls={"caCert": {"file": str(ca)}} | tls))

    ca = Path(shutil.copy(vault.ca, files))
    use_backend(node, backend(ca, serverName="localhost"))
    assert "invalid peer certificate" in rejection(node, backend(ca, serverName="other.test"))
    assert "invalid peer certificate" in rejection(node, backend(pair.cert))
    assert leaks([node], vault.credentials) == []


def test_a_service_account_logs_in_only_at_an_allowed_address(vault, node):
    auth = service_account(vault)
    use_backend(node, vault.backend(auth))
    unlisted = vault.backend(auth, address=f"http://localhost:{vault.relay.port}")
    assert "externalCa.allowedAddresses" in rejection(node, unlisted)


def test_a_token_is_renewed_and_its_file_is_read_again(vault, node, files):
    token = vault.token(period="8s")
    file = files / "token"
    file.write_text(token)
    use_backend(node, vault.backend({"token": {"file": str(file)}}))
    wait_until(lambda: vault.count_calls("renew-self") >= 3, "the token has outlived its period")
    vault.call("auth/token/revoke", {"token": token})
    wait_for_ca_failure(node)
    file.write_text(vault.token())
    wait_until_ca_works(node)


def test_a_given_token_that_cannot_be_extended_is_reported_before_it_expires(vault, node):
    token = vault.token(ttl="20s", renewable=False)
    use_backend(node, vault.backend({"token": {"inlineString": token}}))
    wait_for_ca_failure(node, "cannot be extended")


def test_an_app_role_replaces_its_token_and_renews_the_intermediate(vault, node):
    before = vault.count_calls("approle/login")
    auth = vault.app_role(token_ttl="8s", token_max_ttl="12s")
    use_backend(node, vault.backend(auth, intermediate="10s"))
    wait_until(lambda: vault.count_calls("approle/login") >= before + 3, "it logs in twice more")
    assert ca_failures(node) == []
    assert vault.count_calls("sign-intermediate") > 3
    assert leaks([node], vault.credentials) == []
