"""A real Vault with a PKI engine at `pki`, and a relay in front of it that counts and delays the
calls.
"""

import contextlib
import json
import os
import re
import shutil
import ssl
import threading
import urllib.error
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from bed import PORTS, Failure, Json, Process, until
from monitoring import ROOT

PROGRAM = shutil.which(os.environ.get("IKADA_VAULT") or "vault") or ROOT / ".venv/vault/bin/vault"
# The role and the policy are those of the manual.
ROLE = {
    "allowed_uri_sans": "spiffe://*,kuma://*",
    "require_cn": False,
    "key_type": "ec",
    "no_store": True,
    "max_ttl": "720h",
}
POLICY = "".join(
    f'path "pki/{path}" {{ capabilities = ["update"] }}\n'
    for path in ("issue/*", "root/sign-intermediate")
)


class Vault(Process):
    def __init__(self, folder: Path) -> None:
        port = next(PORTS)
        flags = (
            "-dev-tls",
            "-dev-tls-cert-dir=.",
            "-dev-root-token-id=root",
            "-dev-no-store-token",
            f"-dev-listen-address=127.0.0.1:{port}",
        )
        super().__init__(folder, "vault", PROGRAM, "server", *flags)
        # The next port is Vault's cluster address.
        next(PORTS)
        self.address = f"https://127.0.0.1:{port}"
        self.ca = self.home / "vault-ca.pem"
        self.env = {
            "CHECKPOINT_DISABLE": "1",
            "HOME": str(self.home),
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        self.relay = Relay(self)
        # Every credential that a test has handed to the control plane, or that Vault has.
        self.credentials: list[str] = []
        self.launch()

    def set_up(self) -> None:
        until("Vault is ready", lambda: self.call("sys/mounts/secret") and None)
        self.call("sys/mounts/pki", {"type": "pki", "config": {"max_lease_ttl": "87600h"}})
        self.new_root("Vault root")
        self.call("pki/roles/proxies", ROLE)
        self.call("sys/policies/acl/ikada", {"policy": POLICY})
        self.call("sys/auth/approle", {"type": "approle"})

    def send(
        self, method: str, path: str, headers: dict[str, str], body: bytes | None
    ) -> tuple[int, bytes]:
        tls = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=self.ca))
        request = urllib.request.Request(self.address + path, body, headers, method=method)
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({}), tls).open(
                request, timeout=60
            ) as response:
                return response.status, response.read()
        except urllib.error.HTTPError as error:
            return error.code, error.read()

    def call(self, path: str, body: Json | None = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        status, text = self.send(
            "POST" if data else "GET", f"/v1/{path}", {"X-Vault-Token": "root"}, data
        )
        if status >= 300:
            raise Failure(f"Vault answered {status} to {path}: {text!r}")
        return json.loads(text or "{}")

    def new_root(self, name: str) -> None:
        root = self.call(
            "pki/root/rotate/internal", {"common_name": name, "ttl": "87600h", "key_type": "ec"}
        )
        self.call("pki/config/issuers", {"default": root["data"]["issuer_id"]})

    def token(self, **options: object) -> str:
        self.credentials.append(
            self.call("auth/token/create-orphan", {"policies": ["ikada"]} | options)["auth"][
                "client_token"
            ]
        )
        return self.credentials[-1]

    def app_role(self, **options: object) -> Json:
        """Returns the `auth` of a backend."""
        self.call("auth/approle/role/ikada", {"token_policies": ["ikada"]} | options)
        self.credentials.append(
            self.call("auth/approle/role/ikada/secret-id", {})["data"]["secret_id"]
        )
        role_id = self.call("auth/approle/role/ikada/role-id")["data"]["role_id"]
        return {
            "appRole": {
                "roleId": {"inlineString": role_id},
                "secretId": {"inlineString": self.credentials[-1]},
            }
        }

    def backend(self, auth: Json, intermediate: str = "", **more: object) -> Json:
        """A backend that calls through the relay. `intermediate` is the lifetime of the
        intermediate in that mode.
        """
        server = (
            {"address": self.relay.address, "pki": "pki", "auth": auth}
            | ({} if intermediate else {"role": "proxies"})
            | more
        )
        return {
            "type": "vault",
            "conf": {"fromCp": server}
            | ({"intermediate": {"expiration": intermediate}} if intermediate else {}),
        }

    def seal(self) -> None:
        self.call("sys/seal", {})

    def unseal(self) -> None:
        self.call(
            "sys/unseal",
            {"key": re.findall(r"Unseal Key: (\S+)", self.home.with_suffix(".log").read_text())[0]},
        )


class Relay(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, vault: Vault) -> None:
        super().__init__(("127.0.0.1", next(PORTS)), Forward)
        self.vault = vault
        self.address = f"http://127.0.0.1:{self.server_port}"
        self.paths: list[str] = []
        # Requests for a proxy's certificate wait while this is clear.
        self.issues = threading.Event()
        self.issues.set()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def count(self, part: str = "") -> int:
        return sum(part in path for path in self.paths)


class Forward(BaseHTTPRequestHandler):
    server: Relay

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.paths.append(self.path)
        if "/issue/" in self.path:
            self.server.issues.wait()
        status, text = self.server.vault.send(
            self.command, self.path, dict(self.headers), body or None
        )
        self.server.vault.credentials += re.findall(r'"client_token":"([^"]+)"', text.decode())
        with contextlib.suppress(OSError):
            self.send_response_only(status)
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text)

    do_POST = do_GET
