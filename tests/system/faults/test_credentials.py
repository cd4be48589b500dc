"""Certificates and tokens of a node that expire or cannot be used.

Those of proxies and zones are in test_proxies.py and test_zones.py.
"""

import pytest

from tests.system.harness import Json, KeyPair, Node, installed_mesh, resource, secret
from tests.system.harness.vault import Vault

from .clocks import certificate, expiring_token
from .matrix import row
from .resources import external_service, gateway, provided_ca

pytestmark = pytest.mark.sandbox(renew_after_failure=True)
WARNING = "IkadaCredentialExpiring"
CRITICAL = "IkadaCredentialExpiring IkadaCredentialExpiryImminent"
EXCLUSIVE = {"type": "Mesh", "name": "spiffe", "meshServices": {"mode": "Exclusive"}}


@row("ca-expiring IkadaCaExpiring", fix="ikadactl ca rotate")
def test_mesh_ca_expires(node, folder, fault):
    node.apply(
        {"type": "Mesh", "name": "old"},
        *certificate(folder, "ca", days_left=20, is_ca=True).secrets("ca", "old"),
    )
    node.apply(provided_ca("old"))
    fault.wait_until_reported()
    fault.run_printed_fix(node)
    fault.wait_until_cleared()


@pytest.mark.short
@row("ca-expiring IkadaCaExpiring IkadaCredentialExpiryImminent", fix="Give the identity a new CA")
def test_identity_ca_expires(node, folder, fault):
    def identity(ca: KeyPair) -> Json:
        parts = {"certificate": ca.cert, "privateKey": ca.key}
        inline = {
            part: {"type": "InsecureInline", "insecureInline": {"value": file.read_text()}}
            for part, file in parts.items()
        }
        provider = {"type": "Bundled", "bundled": {"insecureAllowSelfSigned": True, "ca": inline}}
        return resource(
            "MeshIdentity",
            "apps",
            {"selector": {"dataplane": {"matchLabels": {}}}, "provider": provider},
            mesh="spiffe",
        )

    node.apply(EXCLUSIVE, identity(certificate(folder, "ca", days_left=4, is_ca=True)))
    fault.wait_until_reported()
    node.apply(identity(certificate(folder, "new-ca", is_ca=True)))
    fault.wait_until_cleared()


@row("external-ca-failing IkadaExternalCaFailing", fix="Repair the CA")
def test_vault_is_sealed(node, folder, fault):
    vault = Vault(folder)
    vault.start()
    backend = {"name": "ca"} | vault.backend(vault.app_role(), intermediate="7d")
    node.apply(
        {
            "type": "Mesh",
            "name": "external",
            "mtls": {"enabledBackend": "ca", "backends": [backend]},
        }
    )
    vault.seal()
    fault.wait_until_reported()
    vault.unseal()
    fault.wait_until_cleared()


@row(f"ca-expiring {WARNING}", fix="Add the CA that succeeds it")
def test_trusted_ca_expires(node, folder, fault):
    def trust(*cas: KeyPair) -> Json:
        bundles = [{"type": "Pem", "pem": {"value": ca.cert.read_text()}} for ca in cas]
        return resource(
            "MeshTrust",
            "partner",
            {"trustDomain": "partner.example.org", "caBundles": bundles},
            mesh="spiffe",
        )

    old = certificate(folder, "ca", days_left=20, is_ca=True)
    node.apply(EXCLUSIVE, trust(old))
    fault.wait_until_reported()
    node.apply(trust(old, certificate(folder, "new-ca", is_ca=True)))
    fault.wait_until_cleared()


@row(
    f"server-certificate-expiring {CRITICAL}",
    fix="Replace the file in tlsCertFile and restart the node",
)
def test_server_certificate_expires(node, folder, fault):
    pair = certificate(folder, "server", days_left=3)
    node.restart(GENERAL_TLS_CERT_FILE=pair.cert, GENERAL_TLS_KEY_FILE=pair.key)
    fault.wait_until_reported()
    certificate(folder, "server")
    node.restart()
    fault.wait_until_cleared()


@row(
    f"server-certificate-expiring {WARNING}",
    fix="Replace the file in tlsCertFile and restart the node",
)
def test_issuer_of_the_server_expires(node, folder, fault):
    pair = certificate(folder, "server", issuer=certificate(folder, "ca", days_left=20, is_ca=True))
    node.restart(GENERAL_TLS_CERT_FILE=pair.cert, GENERAL_TLS_KEY_FILE=pair.key)
    fault.wait_until_reported()
    certificate(folder, "server", issuer=certificate(folder, "ca", is_ca=True))
    node.restart()
    fault.wait_until_cleared()


@row(
    f"server-certificate-expiring {WARNING}",
    fix="Store a new certificate",
    may_raise="policy-no-effect",
)
def test_gateway_certificate_expires(node, folder, fault):
    edge = gateway(
        {"protocol": "HTTPS", "tls": {"mode": "TERMINATE", "certificates": [{"secret": "edge"}]}}
    )
    node.apply(
        installed_mesh("secure"),
        secret("edge", certificate(folder, "edge", days_left=20).text(), "secure"),
        edge,
    )
    fault.wait_until_reported()
    node.apply(secret("edge", certificate(folder, "edge").text(), "secure"))
    fault.wait_until_cleared()
    node.delete(edge)


def tls_service(name: str, **sources: str) -> Json:
    return external_service(
        name,
        tls={
            "enabled": True,
            "verification": {field: {"secret": value} for field, value in sources.items()},
        },
    )


@row(f"client-certificate-expiring {WARNING}", fix="Store a new certificate")
def test_client_certificate_expires(node, folder, fault):
    service = tls_service("bank", clientCert="bank-cert", clientKey="bank-key")
    node.apply(
        installed_mesh("secure"),
        *certificate(folder, "client", days_left=20).secrets("bank", "secure"),
        service,
    )
    fault.wait_until_reported()
    node.apply(*certificate(folder, "client").secrets("bank", "secure"))
    fault.wait_until_cleared()


@row(f"ca-expiring {WARNING}", fix="Add the CA that succeeds it")
def test_ca_of_an_external_service_expires(node, folder, fault):
    old = certificate(folder, "ca", days_left=20, is_ca=True).cert.read_text()
    tls = {"enabled": True, "caCert": {"secret": "shop-ca"}}
    service = {
        "type": "ExternalService",
        "mesh": "secure",
        "name": "shop",
        "tags": {"kuma.io/service": "shop"},
    }
    node.apply(
        installed_mesh("secure"),
        secret("shop-ca", old, "secure"),
        service | {"networking": {"address": "127.0.0.1:9", "tls": tls}},
    )
    fault.wait_until_reported()
    node.apply(
        secret(
            "shop-ca", old + certificate(folder, "new-ca", is_ca=True).cert.read_text(), "secure"
        )
    )
    fault.wait_until_cleared()


@row("client-certificate-unusable", fix="Store the certificate and key")
def test_client_certificate_is_missing(node, folder, fault):
    node.apply(
        installed_mesh("secure"), tls_service("mail", clientCert="mail-cert", clientKey="mail-key")
    )
    fault.wait_until_reported()
    node.apply(*certificate(folder, "client").secrets("mail", "secure"))
    fault.wait_until_cleared()


def old_admin_token(node: Node) -> str:
    return expiring_token(
        node,
        "user-token",
        "/global-secrets/user-token-signing-key-1",
        "--name=admin",
        "--group=mesh-system:admin",
    )


@row(f"admin-token-expiring {WARNING}", fix="then delete this secret")
def test_first_admin_token_expires(node, fault):
    stored = secret("admin-user-token", old_admin_token(node), mesh=None)
    node.apply(stored)
    fault.wait_until_reported()
    fault.run_printed_fix(node)
    node.delete(stored)
    fault.wait_until_cleared()


@row("signing-key-invalid", fix="ikadactl generate signing-key")
def test_signing_key_is_no_key(node, fault):
    key = secret("dataplane-token-signing-key-default-2", "no key")
    node.apply(key)
    fault.wait_until_reported()
    node.apply(key | {"data": node.ctl("generate", "signing-key").strip()})
    fault.wait_until_cleared()


@row("admin-token-expiring", fix="ikadactl generate user-token")
def test_token_of_the_client_expires(node, monitor, fault):
    monitor.check_flags = ["--token", old_admin_token(node)]
    fault.wait_until_reported()
    monitor.check_flags = [
        "--token",
        node.ctl(
            "generate", "user-token", "--name=jane", "--group=mesh-system:admin", "--valid-for=24h"
        ).strip(),
    ]
    fault.wait_until_cleared()
    monitor.check_flags = []
