"""An issuer of JWTs, which also mocks the identity endpoints of Google Cloud, Azure and GitHub."""

import base64
import json
import time
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

from tests.system.harness import Json, Request, Server, run

AUDIENCE = "https://east.mesh.test"


def encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def claims_of(token: str) -> Json:
    return dict(json.loads(base64.urlsafe_b64decode(token.split(".")[1] + "==")))


class Issuer:
    def __init__(self, folder: Path) -> None:
        self.key = folder / "issuer.key"
        run("openssl", "genrsa", "-out", self.key, 2048)
        printed = run("openssl", "rsa", "-in", self.key, "-noout", "-modulus")
        self.modulus = bytes.fromhex(printed.strip().removeprefix("Modulus="))
        self.url = Server(self.respond).url

    def sign(self, service: str, **changes: object) -> str:
        header = {"alg": "RS256", "kid": "1"}
        claims = {
            "iss": self.url,
            "sub": f"vm-{service}",
            "aud": AUDIENCE,
            "exp": time.time() + 900,
            "vm": {"project": "shop", "group": service},
        }
        text = ".".join(encode(json.dumps(part).encode()) for part in (header, claims | changes))
        printed = run("openssl", "dgst", "-sha256", "-hex", "-sign", self.key, stdin=text)
        return f"{text}.{encode(bytes.fromhex(printed.split()[-1]))}"

    def respond(self, call: Request) -> tuple[int, str]:
        url = urlsplit(call.path)
        query = dict(parse_qsl(url.query))
        headers = call.headers
        match url.path:
            case "/.well-known/openid-configuration":
                return 200, json.dumps({"issuer": self.url, "jwks_uri": f"{self.url}/keys"})
            case "/keys":
                key = {"kty": "RSA", "kid": "1", "n": encode(self.modulus), "e": "AQAB"}
                return 200, json.dumps({"keys": [key]})
            case "/gcp" if headers["Metadata-Flavor"] == "Google" and query["format"] == "full":
                return 200, self.sign("web", aud=query["audience"])
            case "/azure" if headers["Metadata"] == "true" and "api-version" in query:
                return 200, json.dumps({"access_token": self.sign("azure", aud=query["resource"])})
            case "/github" if headers["Authorization"] == "Bearer job" and query["run"] == "1":
                return 200, json.dumps({"value": self.sign("github", aud=query["audience"])})
        return 403, ""
