"""Certificates and tokens that a node has or stores, and that expire or cannot be used. Those of
proxies and zones are with their beds.
"""

from bed import Json, Pair, resource, secret
from matrix import Steps, row
from of_node import OneNode, external_service, gateway, secure_mesh
from vault import Vault

WARNING = "IkadaCredentialExpiring"
CRITICAL = "IkadaCredentialExpiring IkadaCredentialExpiryImminent"
EXCLUSIVE = {"type": "Mesh", "name": "spiffe", "meshServices": {"mode": "Exclusive"}}


class Credentials(OneNode):
    pass


def provided_ca(name: str, **more: object) -> Json:
    """A mesh whose CA is in the Secrets of `Pair.secrets("ca")`."""
    backend = {
        "name": "ca",
        "type": "provided",
        "conf": {"cert": {"secret": "ca-cert"}, "key": {"secret": "ca-key"}},
    } | more
    return {"type": "Mesh", "name": name, "mtls": {"enabledBackend": "ca", "backends": [backend]}}


@row(Credentials, "ca-expiring IkadaCaExpiring", "ikadactl ca rotate")
def mesh_ca_expires(bed: Credentials) -> Steps:
    bed.node.apply(
        {"type": "Mesh", "name": "old"},
        *bed.certificate("ca", left=20, is_ca=True).secrets("ca", "old"),
    )
    bed.node.apply(provided_ca("old"))
    seen = yield
    seen.run_fix(bed.node)


@row(
    Credentials,
    "ca-expiring IkadaCaExpiring IkadaCredentialExpiryImminent",
    "Give the identity a new CA",
    short=True,
)
def identity_ca_expires(bed: Credentials) -> Steps:
    def identity(ca: Pair) -> Json:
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

    bed.node.apply(EXCLUSIVE, identity(bed.certificate("ca", left=4, is_ca=True)))
    yield
    bed.node.apply(identity(bed.certificate("new-ca", is_ca=True)))


@row(Credentials, "external-ca-failing IkadaExternalCaFailing", "Repair the CA")
def vault_is_sealed(bed: Credentials) -> Steps:
    (vault := Vault(bed.folder)).set_up()
    backend = {"name": "ca"} | vault.backend(vault.app_role(), intermediate="7d")
    bed.node.apply(
        {
            "type": "Mesh",
            "name": "external",
            "mtls": {"enabledBackend": "ca", "backends": [backend]},
        }
    )
    vault.seal()
    yield
    vault.unseal()


@row(Credentials, f"ca-expiring {WARNING}", "Add the CA that succeeds it")
def trusted_ca_expires(bed: Credentials) -> Steps:
    def trust(*cas: Pair) -> Json:
        bundles = [{"type": "Pem", "pem": {"value": ca.cert.read_text()}} for ca in cas]
        return resource(
            "MeshTrust",
            "partner",
            {"trustDomain": "partner.example.org", "caBundles": bundles},
            mesh="spiffe",
        )

    old = bed.certificate("ca", left=20, is_ca=True)
    bed.node.apply(EXCLUSIVE, trust(old))
    yield
    bed.node.apply(trust(old, bed.certificate("new-ca", is_ca=True)))


@row(Credentials, f"ca-expiring {WARNING}", "Delete the secret and restart the leader")
def envoy_admin_ca_expires(bed: Credentials) -> Steps:
    stored = secret("envoy-admin-ca", bed.certificate("ca", left=20, is_ca=True).text(), mesh=None)
    bed.node.apply(stored)
    yield
    bed.node.delete(stored)
    bed.node.restart()
    bed.node.get("/global-secrets/envoy-admin-ca")


@row(
    Credentials,
    f"server-certificate-expiring {CRITICAL}",
    "Replace the file in tlsCertFile and restart the node",
)
def server_certificate_expires(bed: Credentials) -> Steps:
    pair = bed.certificate("server", left=3)
    bed.node.restart(GENERAL_TLS_CERT_FILE=pair.cert, GENERAL_TLS_KEY_FILE=pair.key)
    yield
    bed.certificate("server")
    bed.node.restart()


@row(
    Credentials,
    f"server-certificate-expiring {WARNING}",
    "Replace the file in tlsCertFile and restart the node",
)
def issuer_of_the_server_expires(bed: Credentials) -> Steps:
    pair = bed.certificate("server", issuer=bed.certificate("ca", left=20, is_ca=True))
    bed.node.restart(GENERAL_TLS_CERT_FILE=pair.cert, GENERAL_TLS_KEY_FILE=pair.key)
    yield
    bed.certificate("server", issuer=bed.certificate("ca", is_ca=True))
    bed.node.restart()


@row(
    Credentials,
    f"server-certificate-expiring {WARNING}",
    "Store a new certificate",
    may="policy-no-effect",
)
def gateway_certificate_expires(bed: Credentials) -> Steps:
    edge = gateway(
        {"protocol": "HTTPS", "tls": {"mode": "TERMINATE", "certificates": [{"secret": "edge"}]}}
    )
    bed.node.apply(
        secure_mesh(), secret("edge", bed.certificate("edge", left=20).text(), "secure"), edge
    )
    yield
    bed.node.apply(secret("edge", bed.certificate("edge").text(), "secure"))
    yield
    bed.node.delete(edge)


def calling(name: str, **sources: str) -> Json:
    return external_service(
        name,
        tls={
            "enabled": True,
            "verification": {field: {"secret": value} for field, value in sources.items()},
        },
    )


@row(Credentials, f"client-certificate-expiring {WARNING}", "Store a new certificate")
def client_certificate_expires(bed: Credentials) -> Steps:
    service = calling("bank", clientCert="bank-cert", clientKey="bank-key")
    bed.node.apply(
        secure_mesh(), *bed.certificate("client", left=20).secrets("bank", "secure"), service
    )
    yield
    bed.node.apply(*bed.certificate("client").secrets("bank", "secure"))


@row(Credentials, f"ca-expiring {WARNING}", "Add the CA that succeeds it")
def ca_of_an_external_service_expires(bed: Credentials) -> Steps:
    old = bed.certificate("ca", left=20, is_ca=True).cert.read_text()
    tls = {"enabled": True, "caCert": {"secret": "shop-ca"}}
    service = {
        "type": "ExternalService",
        "mesh": "secure",
        "name": "shop",
        "tags": {"kuma.io/service": "shop"},
    }
    bed.node.apply(
        secure_mesh(),
        secret("shop-ca", old, "secure"),
        service | {"networking": {"address": "127.0.0.1:9", "tls": tls}},
    )
    yield
    bed.node.apply(
        secret("shop-ca", old + bed.certificate("new-ca", is_ca=True).cert.read_text(), "secure")
    )


@row(Credentials, "client-certificate-unusable", "Store the certificate and key")
def client_certificate_is_missing(bed: Credentials) -> Steps:
    bed.node.apply(secure_mesh(), calling("mail", clientCert="mail-cert", clientKey="mail-key"))
    yield
    bed.node.apply(*bed.certificate("client").secrets("mail", "secure"))


def old_admin_token(bed: Credentials) -> str:
    return bed.node.old_token(
        "user-token",
        "/global-secrets/user-token-signing-key-1",
        "--name=admin",
        "--group=mesh-system:admin",
    )


@row(Credentials, f"admin-token-expiring {WARNING}", "then delete this secret")
def first_admin_token_expires(bed: Credentials) -> Steps:
    stored = secret("admin-user-token", old_admin_token(bed), mesh=None)
    bed.node.apply(stored)
    seen = yield
    seen.run_fix(bed.node)
    bed.node.delete(stored)


@row(Credentials, "admin-token-expiring", "ikadactl generate user-token")
def token_of_the_client_expires(bed: Credentials) -> Steps:
    bed.check_flags = ["--token", old_admin_token(bed)]
    yield
    bed.check_flags = [
        "--token",
        bed.node.ctl(
            "generate", "user-token", "--name=jane", "--group=mesh-system:admin", "--valid-for=24h"
        ).strip(),
    ]
    yield
    bed.check_flags = []
