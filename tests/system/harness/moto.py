"""moto, which stands in for AWS."""

import hashlib
import hmac
import json
import re
import time
from pathlib import Path
from urllib.parse import urlencode

from tests.runner import tools

from .http import fetch
from .ports import free_port
from .process import Process

ACCOUNT = "123456789012"
REGION = "us-east-1"
FORM = "application/x-www-form-urlencoded; charset=utf-8"
ALLOW_ALL = json.dumps(
    {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "*", "Resource": "*"}]}
)
# Credentials in the form of the metadata service: AccessKeyId, SecretAccessKey and maybe Token.
Keys = dict[str, str]


def xml_field(xml: str, name: str) -> str:
    return str(re.findall(f"<{name}>(.*?)</{name}>", xml)[0])


def sha256(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


class Moto(Process):
    def __init__(self, folder: Path, region: str = REGION) -> None:
        program = tools.moto()
        assert program, tools.MOTO.problem
        port = free_port()
        super().__init__(folder, "moto", program, "-H", "127.0.0.1", "-p", port)
        self.region = region
        self.host = f"127.0.0.1:{port}"
        self.url = f"http://{self.host}"

    def start(self) -> None:
        self.launch()
        self.wait_while_running(lambda: fetch(f"{self.url}/moto-api/data.json"), "moto is ready")

    def check_signatures(self, is_on: bool) -> None:
        unchecked_calls = b"0" if is_on else b"inf"
        headers = {"content-type": "text/plain"}
        fetch(f"{self.url}/moto-api/reset-auth", "POST", unchecked_calls, headers=headers)

    def sign(
        self, keys: Keys, service: str, path: str, body: str, headers: dict[str, str]
    ) -> dict[str, str]:
        """Adds a Signature Version 4 to the headers, independently of Ikada's implementation."""
        date = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        headers = headers | {"host": self.host, "x-amz-date": date}
        if "Token" in keys:
            headers["x-amz-security-token"] = keys["Token"]
        names = ";".join(sorted(headers))
        values = [f"{name}:{headers[name]}" for name in sorted(headers)]
        method = "POST" if body else "GET"
        canonical = "\n".join([method, path, "", *values, "", names, sha256(body)])
        scope = f"{date[:8]}/{self.region}/{service}/aws4_request"
        key = f"AWS4{keys['SecretAccessKey']}".encode()
        for part in scope.split("/"):
            key = hmac.digest(key, part.encode(), "sha256")
        signed = f"AWS4-HMAC-SHA256\n{date}\n{scope}\n{sha256(canonical)}"
        signature = hmac.digest(key, signed.encode(), "sha256").hex()
        headers["authorization"] = (
            f"AWS4-HMAC-SHA256 Credential={keys['AccessKeyId']}/{scope}, "
            f"SignedHeaders={names}, Signature={signature}"
        )
        return headers

    def call(self, service: str, path: str, body: str, headers: dict[str, str]) -> str:
        """Calls as an administrator, which works only while signatures are not checked."""
        keys = {"AccessKeyId": "admin", "SecretAccessKey": "admin"}
        headers = self.sign(keys, service, path, body, headers)
        method = "POST" if body else "GET"
        return fetch(self.url + path, method, body.encode() or None, headers=headers, timeout=120)

    def query(self, service: str, action: str, account: str = ACCOUNT, /, **fields: str) -> str:
        """Calls a service with AWS's Query API, such as IAM or STS."""
        headers = {"content-type": FORM, "x-moto-account-id": account}
        return self.call(service, "/", urlencode({"Action": action} | fields), headers)

    def environment(self, keys: Keys) -> dict[str, str]:
        """Returns the variables with which a program calls moto."""
        variables = {
            "AWS_ENDPOINT_URL": self.url,
            "AWS_ACCESS_KEY_ID": keys["AccessKeyId"],
            "AWS_SECRET_ACCESS_KEY": keys["SecretAccessKey"],
        }
        if "Token" in keys:
            variables["AWS_SESSION_TOKEN"] = keys["Token"]
        return variables
