"""A real Vault with a PKI engine at `pki`, behind a relay that counts and delays the calls."""

import json
import re
import ssl
import threading
from pathlib import Path
from typing import Any

from tests.runner import tools

from .http import fetch, request
from .ports import free_port
from .process import Process
from .resources import Json
from .server import Request, Server

# The role and the policy are those of the manual.
ROLE = {
    "allowed_uri_sans": "spiffe://*,kuma://*",
    "require_cn": False,
    "key_type": "ec",
    "no_store": True,
    "max_ttl": "720h",
}
POLICY = """
path "pki/issue/*" { capabilities = ["update"] }
path "pki/root/sign-intermediate" { capabilities = ["update"] }
"""


class Vault(Process):
    """A server in development mode. It needs a sandbox."""

    def __init__(self, folder: Path) -> None:
        program = tools.vault()
        assert program, tools.VAULT.problem
        self.program = Path(program).absolute()
        port = free_port()
        # Vault takes the next port for its cluster address.
        free_port()
        super().__init__(
            folder,
            "vault",
            self.program,
            "server",
            "-dev-tls",
            "-dev-tls-cert-dir=.",
            "-dev-root-token-id=root",
            "-dev-no-store-token",
            f"-dev-listen-address=127.0.0.1:{port}",
        )
        self.url = f"https://127.0.0.1:{port}"
        self.ca = self.home / "vault-ca.pem"
        self.env = {
            "CHECKPOINT_DISABLE": "1",
            "HOME": str(self.home),
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        # Every credential that a test or Vault has handed to the control plane.
        self.credentials: list[str] = []
        # Requests for a proxy's certificate wait in the relay while this is clear.
        self.may_issue = threading.Event()
        self.may_issue.set()
        self.relayed_paths: list[str] = []
        self.relay = Server(self._forward)

    def _tls(self) -> ssl.SSLContext:
        return ssl.create_default_context(cafile=self.ca)

    def _forward(self, call: Request) -> tuple[int, str]:
        self.relayed_paths.append(call.path)
        if "/issue/" in call.path:
            self.may_issue.wait()
        url = self.url + call.path
        headers = dict(call.headers)
        response = request(url, call.method, call.body or None, headers=headers, tls=self._tls())
        self.credentials += re.findall(r'"client_token":"([^"]+)"', response.text)
        return response.status, response.text

    def count_calls(self, part: str = "") -> int:
        """Counts the calls through the relay whose path contains a text."""
        return sum(part in path for path in self.relayed_paths)

    def call(self, path: str, body: Json | None = None) -> Any:
        """Calls Vault directly, with the root token."""
        method = "GET" if body is None else "POST"
        headers = {"X-Vault-Token": "root"}
        text = fetch(f"{self.url}/v1/{path}", method, body, headers=headers, tls=self._tls())
        return json.loads(text or "{}")

    def start(self) -> None:
        self.launch()
        self.wait_while_running(lambda: self.call("sys/mounts/secret"), "Vault is ready")
        self.call("sys/mounts/pki", {"type": "pki", "config": {"max_lease_ttl": "87600h"}})
        self.new_root("Vault root", age="1h")
        self.call("pki/roles/proxies", ROLE)
        self.call("sys/policies/acl/ikada", {"policy": POLICY})
        self.call("sys/auth/approle", {"type": "approle"})

    def new_root(self, name: str, age: str = "30s") -> None:
        options = {"common_name": name, "ttl": "87600h", "key_type": "ec"}
        options["not_before_duration"] = age
        root = self.call("pki/root/rotate/internal", options)
        self.call("pki/config/issuers", {"default": root["data"]["issuer_id"]})

    def token(self, **options: object) -> str:
        created = self.call("auth/token/create-orphan", {"policies": ["ikada"]} | options)
        token: str = created["auth"]["client_token"]
        self.credentials.append(token)
        return token

    def app_role(self, **options: object) -> Json:
        """Returns the `auth` of a backend."""
        self.call("auth/approle/role/ikada", {"token_policies": ["ikada"]} | options)
        secret_id = self.call("auth/approle/role/ikada/secret-id", {})["data"]["secret_id"]
        self.credentials.append(secret_id)
        role_id = self.call("auth/approle/role/ikada/role-id")["data"]["role_id"]
        ids = {"roleId": {"inlineString": role_id}, "secretId": {"inlineString": secret_id}}
        return {"appRole": ids}

    def backend(self, auth: Json, intermediate: str = "", **fields: object) -> Json:
        """Returns a Mesh's backend that calls the relay.

        With `intermediate`, Vault signs only an intermediate CA of that lifetime.
        """
        server: Json = {"address": self.relay.url, "pki": "pki", "auth": auth}
        if intermediate:
            conf = {"fromCp": server | fields, "intermediate": {"expiration": intermediate}}
        else:
            conf = {"fromCp": server | {"role": "proxies"} | fields}
        return {"type": "vault", "conf": conf}

    def seal(self) -> None:
        self.call("sys/seal", {})

    def unseal(self) -> None:
        self.call("sys/unseal", {"key": re.findall(r"Unseal Key: (\S+)", self.log.read_text())[0]})
