"""AWS Private CA and Vault's IAM login. moto checks the signatures of the control plane."""

import base64
import json
from pathlib import Path
from typing import Any

import pytest

from tests.system.harness import Json, Node, secret
from tests.system.harness.moto import ACCOUNT, ALLOW_ALL, Keys, Moto, xml_field
from tests.system.harness.vault import Vault

from .control_plane import VAULT_ROOT, leaks, new_node, rejection, rotate

pytestmark = pytest.mark.sandbox

AWS_ROOT = "AWS root"


class Aws:
    """An account with a root CA, and with the user `cp`, who may do everything."""

    def __init__(self, folder: Path) -> None:
        self.moto = Moto(folder, region="eu-west-1")
        self.moto.start()
        self.arn = self.create_root()
        self.keys = self.create_user()
        self.key_id = self.keys["AccessKeyId"]
        self.secret_key = self.keys["SecretAccessKey"]
        self.moto.check_signatures(True)

    def pca(self, action: str, **body: object) -> Any:
        headers = {
            "x-amz-target": f"ACMPrivateCA.{action}",
            "content-type": "application/x-amz-json-1.1",
        }
        return json.loads(self.moto.call("acm-pca", "/", json.dumps(body), headers) or "{}")

    def create_root(self) -> str:
        algorithm = {"SigningAlgorithm": "SHA256WITHRSA"}
        configuration = {"KeyAlgorithm": "RSA_2048", "Subject": {"CommonName": AWS_ROOT}}
        ca = self.pca(
            "CreateCertificateAuthority",
            CertificateAuthorityType="ROOT",
            CertificateAuthorityConfiguration=configuration | algorithm,
        )
        csr = self.pca("GetCertificateAuthorityCsr", **ca)["Csr"]
        issued = self.pca(
            "IssueCertificate",
            **ca,
            **algorithm,
            Csr=base64.b64encode(csr.encode()).decode(),
            TemplateArn="arn:aws:acm-pca:::template/RootCACertificate/V1",
            Validity={"Type": "YEARS", "Value": 10},
        )
        pem = self.pca("GetCertificate", **ca, **issued)["Certificate"]
        encoded = base64.b64encode(pem.encode()).decode()
        self.pca("ImportCertificateAuthorityCertificate", **ca, Certificate=encoded)
        return str(ca["CertificateAuthorityArn"])

    def create_user(self) -> Keys:
        policy = {"PolicyName": "all", "PolicyDocument": ALLOW_ALL}
        self.moto.query("iam", "CreateUser", UserName="cp")
        self.moto.query("iam", "PutUserPolicy", UserName="cp", **policy)
        created = self.moto.query("iam", "CreateAccessKey", UserName="cp")
        return {name: xml_field(created, name) for name in ("AccessKeyId", "SecretAccessKey")}

    def backend(self, key: Json | None = None, **fields: object) -> Json:
        credentials = {
            "accessKey": {"inlineString": self.key_id},
            "accessKeySecret": key or {"inlineString": self.secret_key},
        }
        conf = {"arn": self.arn, "endpoint": self.moto.url, "auth": {"awsCredentials": credentials}}
        return {"type": "acmpca", "conf": conf | fields}


@pytest.fixture(scope="module")
def aws(folder: Path) -> Aws:
    return Aws(folder)


@pytest.fixture(scope="module")
def node(folder: Path, aws: Aws, vault: Vault) -> Node:
    started = new_node(folder, EXTERNAL_CA_ALLOWED_ADDRESSES=vault.relay.url)
    started.env |= aws.moto.environment(aws.keys) | {"AWS_ENDPOINT_URL_STS": aws.moto.url}
    started.start()
    return started


def test_a_wrong_key_is_rejected(aws, node):
    assert "AWS answered 403" in rejection(node, aws.backend({"inlineString": "wrong"}))


def test_a_missing_ca_is_rejected(aws, node):
    assert "ResourceNotFound" in rejection(node, aws.backend(arn=aws.arn[:-4] + "none"))


def test_an_intermediate_that_is_no_ca_is_rejected(aws, node):
    """moto ignores the template of a subordinate CA."""
    text = rejection(node, aws.backend(intermediate={}))
    assert "the intermediate that the CA has signed" in text


@pytest.mark.scenario
class TestRotations:
    def test_builtin_to_private_ca(self, aws, node, mesh):
        node.apply(secret("aws-key", aws.secret_key))
        rotate(node, aws.backend({"secret": "aws-key"}, commonName='{{ tag "kuma.io/service" }}'))
        mesh.assert_no_call_fails(issuer=AWS_ROOT)
        assert leaks([node], [aws.key_id, aws.secret_key]) == []

    def test_private_ca_to_vault_with_an_iam_login(self, aws, vault, node, mesh):
        client = {
            "sts_endpoint": aws.moto.url,
            "iam_endpoint": aws.moto.url,
            "sts_region": "us-east-1",
            "access_key": aws.key_id,
            "secret_key": aws.secret_key,
            "iam_server_id_header_value": "vault.test",
        }
        role = {
            "auth_type": "iam",
            "token_policies": "ikada",
            "bound_iam_principal_arn": f"arn:aws:iam::{ACCOUNT}:user/cp",
            "resolve_aws_unique_ids": False,
        }
        vault.call("sys/auth/aws", {"type": "aws"})
        vault.call("auth/aws/config/client", client)
        vault.call("auth/aws/role/cp", role)
        rotate(node, vault.backend({"aws": {"role": "cp", "iamServerIdHeader": "vault.test"}}))
        mesh.assert_no_call_fails(issuer=VAULT_ROOT)

    def test_vault_to_private_ca_with_the_credentials_of_the_node(self, aws, vault, node, mesh):
        rotate(node, {"type": "acmpca", "conf": {"arn": aws.arn}})
        mesh.assert_no_call_fails(issuer=AWS_ROOT)
        assert leaks([node], [aws.key_id, aws.secret_key, *vault.credentials]) == []
