"""A subordinate CA of AWS with an RSA key, below a root with an EC key that is given as `caCert`.

moto ignores the algorithm, the validity and the template of an order, so a stand-in checks them.
"""

import base64
import json
import math
import time
from pathlib import Path

import pytest

from tests.system.harness import IS_CA, IS_NOT_CA, Json, Request, Server, run, wait_until

from .chains import Shape, new_chain
from .control_plane import mesh_with

pytestmark = pytest.mark.sandbox

DAY = 86_400


class Subordinate:
    """It has ten days left."""

    def __init__(self, folder: Path, may_describe: bool) -> None:
        self.folder = folder
        self.may_describe = may_describe
        self.chain = new_chain(folder, {"issuing": Shape("RSA-2048", flags=("-days=10",))})
        self.end = time.time() + 10 * DAY
        self.issued: list[str] = []
        self.server = Server(self.respond)

    def respond(self, call: Request) -> tuple[int, str]:
        body = json.loads(call.body)
        action = call.headers["x-amz-target"].removeprefix("ACMPrivateCA.")
        if action == "GetCertificate":
            own = self.issued[int(body["CertificateArn"])]
            above = self.chain.issuing + self.chain.root
        elif action == "IssueCertificate":
            return self.issue(body)
        elif self.may_describe:
            own = self.chain.issuing
            above = self.chain.root
        else:
            return 400, json.dumps({"__type": "AccessDeniedException"})
        return 200, json.dumps({"Certificate": own, "CertificateChain": above})

    def issue(self, order: Json) -> tuple[int, str]:
        end = order["Validity"]["Value"]
        if order["SigningAlgorithm"] != "SHA256WITHRSA" or end > self.end:
            return 400, json.dumps({"__type": "ValidationException"})
        is_ca = "Subordinate" in order["TemplateArn"]
        (self.folder / "extensions").write_text(f"{IS_CA},pathlen:0" if is_ca else IS_NOT_CA)
        flags = [
            "-CA=issuing.pem",
            "-CAkey=issuing.key",
            "-copy_extensions=copy",
            "-extfile=extensions",
            f"-days={math.ceil((end - time.time()) / DAY)}",
        ]
        csr = base64.b64decode(order["Csr"]).decode()
        self.issued.append(run("openssl", "x509", "-req", *flags, stdin=csr, cwd=self.folder))
        return 200, json.dumps({"CertificateArn": str(len(self.issued) - 1)})


@pytest.mark.parametrize("may_describe", [True, False])
def test_it_signs_an_intermediate_and_its_expiry_is_announced(node, folder, may_describe):
    name = "described" if may_describe else "hidden"
    (folder / name).mkdir()
    ca = Subordinate(folder / name, may_describe)
    keys = {"accessKey": {"inlineString": "id"}, "accessKeySecret": {"inlineString": "secret"}}
    conf = {
        "arn": "arn:aws:acm-pca:eu-west-1:123456789012:certificate-authority/subordinate",
        "endpoint": ca.server.url,
        "auth": {"awsCredentials": keys},
        "caCert": {"inlineString": ca.chain.root},
        "intermediate": {"expiration": "30d"},
    }
    node.apply(mesh_with({"type": "acmpca", "conf": conf}, name))

    def is_announced() -> bool:
        return any(one["id"] == "ca-expiring" and name in str(one) for one in node.findings())

    wait_until(is_announced, "check announces the expiry of the subordinate")
