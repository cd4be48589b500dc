"""Proxies that join with the tokens of an issuer, which also plays the endpoints of Google Cloud,
Azure and GitHub.
"""

import base64
import json
import subprocess
import time
from collections.abc import Iterator
from email.message import Message
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

from bed import PROGRAMS, Json, run, secret, until
from machines import ControlPlane, Proxy, Server, claims_of, join

AUDIENCE = "https://east.mesh.test"


def encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class Issuer:
    def __init__(self, folder: Path) -> None:
        self.key = folder / "issuer.key"
        self.server = Server(self.answer)
        run("openssl", "genrsa", "-out", self.key, 2048)
        self.modulus = bytes.fromhex(
            run("openssl", "rsa", "-in", self.key, "-noout", "-modulus")
            .strip()
            .removeprefix("Modulus=")
        )

    def sign(self, service: str, **changes: object) -> str:
        claims = {
            "iss": self.server.url,
            "sub": f"vm-{service}",
            "aud": AUDIENCE,
            "exp": time.time() + 900,
            "vm": {"project": "shop", "group": service},
        }
        text = ".".join(
            encode(json.dumps(part).encode())
            for part in ({"alg": "RS256", "kid": "1"}, claims | changes)
        )
        return f"{text}.{encode(subprocess.check_output(['openssl', 'dgst', '-sha256', '-sign', self.key], input=text.encode()))}"

    def answer(self, path: str, headers: Message) -> str | None:
        query = dict(parse_qsl(urlsplit(path).query))
        match urlsplit(path).path:
            case "/.well-known/openid-configuration":
                return json.dumps(
                    {"issuer": self.server.url, "jwks_uri": f"{self.server.url}/keys"}
                )
            case "/keys":
                return json.dumps(
                    {"keys": [{"kty": "RSA", "kid": "1", "n": encode(self.modulus), "e": "AQAB"}]}
                )
            case "/gcp" if headers["Metadata-Flavor"] == "Google" and query["format"] == "full":
                return self.sign("web", aud=query["audience"])
            case "/azure" if headers["Metadata"] == "true" and "api-version" in query:
                return json.dumps({"access_token": self.sign("azure", aud=query["resource"])})
            case "/github" if headers["Authorization"] == "Bearer job" and query["run"] == "1":
                return json.dumps({"value": self.sign("github", aud=query["audience"])})
        return None


def steps(folder: Path) -> Iterator[str]:
    issuer = Issuer(folder)
    url = issuer.server.url
    rule = {"claims": {"vm.project": "shop"}, "mesh": "default", "service": "{vm.group}"}
    issuers = [
        {"issuer": url, "audience": AUDIENCE, "rules": [rule]},
        {
            "issuer": "edge",
            "jwksUri": f"{url}/keys",
            "audience": AUDIENCE,
            "rules": [{"claims": {"sub": "vm-*"}, "type": "ingress"}],
        },
    ]
    config: Json = {
        "dpServer": {
            "authn": {
                "jwt": {"issuers": issuers},
                "login": {"tokenLifetime": "8s", "freeLabels": ["version"]},
            }
        }
    }
    cp = ControlPlane(folder, "cp", config, XDS_SERVER_DATAPLANE_STATUS_FLUSH_INTERVAL="1s")
    cp.start()

    cp.refuses({"jwt": issuer.sign("web", aud="https://west.mesh.test")}, "has the audience")
    cp.refuses({"jwt": issuer.sign("web", iss="other")}, "does not list the token's issuer")
    cp.refuses({"jwt": issuer.sign("web", vm={"project": "other"})}, "rules[0] in vm.project")
    cp.refuses({"jwt": issuer.sign("web", exp=1)}, "expired")
    cp.refuses(
        {"jwt": f"{issuer.sign('db').rsplit('.', 1)[0]}.{issuer.sign('web').rsplit('.', 1)[1]}"},
        "signature is wrong",
    )
    yield "a wrong audience, issuer, project, time or signature is refused and audited"

    gcp = ("--auth-type=gcp", f"--identity-url={url}/gcp", f"--identity-audience={AUDIENCE}")
    status, output = join(cp, folder / "web-1", *gcp)
    assert status == 0, output
    assert sorted(file.name for file in (folder / "web-1/etc/ikada/dp").iterdir()) == [
        "web.ca.pem",
        "web.env",
        "web.yaml",
    ]
    file = folder / "client.jwt"
    file.write_text(issuer.sign("client") + "\n")
    from_file = ("--auth-type=jwt", "--identity-token-file", file)
    client = Proxy(cp, "client-1", "client", *from_file)
    client.dataplane["labels"] = {"version": "v2"}
    reaches_web = client.calls("web")
    client.launch()
    reaches_web()
    yield "a machine joins with Google's endpoint and stores no token, and a proxy with a file calls it"

    azure = Proxy(
        cp,
        "azure-1",
        "web",
        "--auth-type=azure",
        f"--identity-url={url}/azure",
        f"--identity-audience={AUDIENCE}",
    )
    job = {
        "ACTIONS_ID_TOKEN_REQUEST_URL": f"{url}/github?run=1",
        "ACTIONS_ID_TOKEN_REQUEST_TOKEN": "job",
    }
    github = Proxy(
        cp, "github-1", "github", "--auth-type=github", f"--identity-audience={AUDIENCE}", env=job
    )
    github.dataplane["labels"] = {"app": "web"}
    for proxy, reason in (
        (azure, "not allowed with this token"),
        (github, "its token binds that label"),
    ):
        proxy.launch()
        cp.audits_refusal(proxy.name, reason)
        proxy.kill()
    yield "proxies log in with Azure's and GitHub's endpoints, and cannot take the tag or the label of another service"

    other_ca = folder / "other.pem"
    run(
        "openssl",
        "req",
        "-x509",
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:P-256",
        "-nodes",
        "-keyout=/dev/null",
        "-subj=/CN=x",
        "-out",
        other_ca,
    )
    for flag, said in (
        (f"--ca-cert-file={other_ca}", "certificate"),
        ("--skip-verify", "no --skip-verify"),
    ):
        careless = Proxy(cp, "careless", "client", *from_file, "--retry-max-duration=0s")
        careless.command.append(flag)
        careless.launch()
        assert careless.child and careless.child.wait(60) == 1
        careless.logs(said)
    yield "a proxy shows its identity to no control plane that it cannot verify"

    run(PROGRAMS / "ikada-dp", "reload", "--work-dir", folder / "web-1/run/ikada-dp-web")
    until(
        "the first tokens have expired",
        lambda: len(cp.records('"allowed"', "vm-client", "proved")) < 7,
    )
    cp.restart()
    cp.apply(
        {
            "type": "Mesh",
            "name": "default",
            "mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]},
        }
    )
    until(
        "both get a certificate",
        lambda: [name for name in ("web-1", "client-1") if "mTLS" not in cp.insight(name)],
    )
    assert "token-expiring" not in cp.ctl("check", "-o", "json", check=False)
    yield "proxies reload, outlive their first tokens, and return to a restarted control plane"

    status, text = cp.log_in({"jwt": issuer.sign("edge", iss="edge")})
    assert status == 200 and claims_of(json.loads(text)["token"])["Scope"] == ["ingress"], text
    token_id = json.loads(cp.records("vm-client", "proved")[0])["token"]["id"]
    cp.apply(secret("dataplane-token-revocations-default", token_id))
    until("the stream of the client is closed", lambda: cp.is_online("client-1"))
    cp.refuses({"jwt": issuer.sign("client")}, "is revoked")
    assert cp.is_online("web-1")
    assert not [log.name for log in (*folder.glob("*.log"), cp.audit) if "eyJ" in log.read_text()]
    yield "one revocation ends the streams and the logins of a subject, and no log has a token"
