"""AWS Private CA and Vault's IAM login, with moto in place of AWS. moto checks the signatures of
the control plane.
"""

import base64
import json
import os
import re
import shutil
import urllib.parse
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from bed import DIRECT, PORTS, Json, Process, http, secret, until
from mesh import expect, expect_no_leak, new_node, rejection, rotate, start
from monitoring import ROOT
from vault import Vault

PROGRAM = (
    shutil.which(os.environ.get("IKADA_MOTO") or "moto_server")
    or ROOT / ".venv/moto/bin/moto_server"
)


class Moto(Process):
    def __init__(self, folder: Path) -> None:
        port = next(PORTS)
        super().__init__(folder, "moto", PROGRAM, "-H", "127.0.0.1", "-p", port)
        self.address = f"http://127.0.0.1:{port}"
        self.launch()
        until("moto is ready", lambda: http(f"{self.address}/moto-api/data.json") and None)

    def post(self, service: str, body: str, headers: dict[str, str], path: str = "/") -> str:
        scope = {
            "Authorization": f"AWS4-HMAC-SHA256 Credential=setup/20200101/eu-west-1/{service}/aws4_request, SignedHeaders=host, Signature=0"
        }
        with DIRECT.open(
            urllib.request.Request(self.address + path, body.encode(), scope | headers), timeout=120
        ) as response:
            return str(response.read().decode())

    def pca(self, action: str, **body: object) -> Any:
        headers = {
            "X-Amz-Target": f"ACMPrivateCA.{action}",
            "Content-Type": "application/x-amz-json-1.1",
        }
        return json.loads(self.post("acm-pca", json.dumps(body), headers) or "{}")

    def iam(self, action: str, **fields: str) -> str:
        return self.post(
            "iam",
            urllib.parse.urlencode(
                {"Action": action, "Version": "2010-05-08", "UserName": "cp"} | fields
            ),
            {},
        )

    def new_root(self) -> str:
        algorithm = {"SigningAlgorithm": "SHA256WITHRSA"}
        configuration = {
            "KeyAlgorithm": "RSA_2048",
            "Subject": {"CommonName": "AWS root"},
        } | algorithm
        ca = self.pca(
            "CreateCertificateAuthority",
            CertificateAuthorityType="ROOT",
            CertificateAuthorityConfiguration=configuration,
        )
        csr = base64.b64encode(
            self.pca("GetCertificateAuthorityCsr", **ca)["Csr"].encode()
        ).decode()
        template = "arn:aws:acm-pca:::template/RootCACertificate/V1"
        issued = self.pca(
            "IssueCertificate",
            **ca,
            **algorithm,
            Csr=csr,
            TemplateArn=template,
            Validity={"Type": "YEARS", "Value": 10},
        )
        pem = self.pca("GetCertificate", **ca, **issued)["Certificate"]
        self.pca(
            "ImportCertificateAuthorityCertificate",
            **ca,
            Certificate=base64.b64encode(pem.encode()).decode(),
        )
        return str(ca["CertificateAuthorityArn"])

    def new_user(self) -> tuple[str, str]:
        """Returns an access key that may do everything. From then on, moto checks signatures."""
        self.iam("CreateUser")
        policy = {
            "Version": "2012-10-17",
            "Statement": [{"Effect": "Allow", "Action": "*", "Resource": "*"}],
        }
        self.iam("PutUserPolicy", PolicyName="all", PolicyDocument=json.dumps(policy))
        key = self.iam("CreateAccessKey")
        self.post(
            "moto", "0", {"Content-Type": "text/plain", "Authorization": ""}, "/moto-api/reset-auth"
        )
        return re.findall(r"<AccessKeyId>(.*?)<", key)[0], re.findall(
            r"<SecretAccessKey>(.*?)<", key
        )[0]


def aws(folder: Path) -> Iterator[str]:
    vault = Vault(folder)
    moto = Moto(folder)
    arn = moto.new_root()
    key_id, key = moto.new_user()
    node = new_node(folder, EXTERNAL_CA_ALLOWED_ADDRESSES=vault.relay.address)
    node.env |= {
        "AWS_ACCESS_KEY_ID": key_id,
        "AWS_SECRET_ACCESS_KEY": key,
        "AWS_ENDPOINT_URL": moto.address,
        "AWS_ENDPOINT_URL_STS": moto.address,
    }
    node.start()

    def backend(key: Json, **more: object) -> Json:
        auth = {"awsCredentials": {"accessKey": {"inlineString": key_id}, "accessKeySecret": key}}
        return {
            "type": "acmpca",
            "conf": {"arn": arn, "endpoint": moto.address, "auth": auth} | more,
        }

    for wrong, reason in [
        (backend({"inlineString": "wrong"}), "AWS answered 403"),
        (backend({"inlineString": key}, arn=arn[:-4] + "none"), "ResourceNotFound"),
        # moto ignores the template of a subordinate CA.
        (
            backend({"inlineString": key}, intermediate={}),
            "the intermediate that the CA has signed",
        ),
    ]:
        expect(reason in (text := rejection(node, wrong)), f"the rejection says {reason!r}: {text}")
    yield "a wrong key, a missing CA and an intermediate that is no CA are rejected"

    traffic = start(node)
    node.apply(secret("aws-key", key))
    rotate(node, backend({"secret": "aws-key"}, commonName='{{ tag "kuma.io/service" }}'))
    yield traffic.step("builtin to AWS Private CA", issuer="AWS root")
    expect_no_leak([node], [key_id, key])

    vault.set_up()
    vault.call("sys/auth/aws", {"type": "aws"})
    endpoints = {
        "sts_endpoint": moto.address,
        "iam_endpoint": moto.address,
        "sts_region": "us-east-1",
    }
    vault.call(
        "auth/aws/config/client",
        endpoints
        | {"access_key": key_id, "secret_key": key, "iam_server_id_header_value": "vault.test"},
    )
    user = {
        "bound_iam_principal_arn": "arn:aws:iam::123456789012:user/cp",
        "resolve_aws_unique_ids": False,
    }
    vault.call("auth/aws/role/cp", {"auth_type": "iam", "token_policies": "ikada"} | user)
    rotate(node, vault.backend({"aws": {"role": "cp", "iamServerIdHeader": "vault.test"}}))
    yield traffic.step("AWS Private CA to Vault, with an IAM login", issuer="Vault root")
    rotate(node, {"type": "acmpca", "conf": {"arn": arn}})
    yield traffic.step("Vault to AWS Private CA, with the node's credentials", issuer="AWS root")
    expect_no_leak([node], [key_id, key, *vault.credentials])


SCENARIOS = {"aws": aws}
