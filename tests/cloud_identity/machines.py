"""A control plane with an audit log, proxies without tokens, and the servers around them."""

import base64
import json
import subprocess
import threading
import urllib.error
import urllib.request
from collections.abc import Callable
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from ssl import SSLContext, create_default_context

from bed import ENVOY, PORTS, PROGRAMS, Json, Node, Process, http, until


class Server(ThreadingHTTPServer):
    """Answers with what a function makes of the path and the headers, or with 403 if that is None."""

    def __init__(self, answer: Callable[[str, Message], str | None]) -> None:
        super().__init__(("127.0.0.1", next(PORTS)), Handler)
        self.answer = answer
        self.url = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Handler(BaseHTTPRequestHandler):
    server: Server

    def do_GET(self) -> None:
        body = self.server.answer(self.path, self.headers)
        self.send_response_only(403 if body is None else 200)
        self.send_header("Content-Length", str(len(body or "")))
        self.end_headers()
        self.wfile.write((body or "").encode())

    do_PUT = do_GET


def send(
    url: str, body: str | None, headers: dict[str, str], tls: SSLContext | None = None
) -> tuple[int, str]:
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls)
    )
    try:
        with opener.open(
            urllib.request.Request(url, None if body is None else body.encode(), headers),
            timeout=60,
        ) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def claims_of(token: str) -> Json:
    return dict(json.loads(base64.urlsafe_b64decode(token.split(".")[1] + "==")))


class ControlPlane(Node):
    def __init__(self, folder: Path, name: str, config: Json, **settings: object) -> None:
        super().__init__(folder, name, **settings)
        self.audit = self.home / "audit.log"
        self.url = f"https://127.0.0.1:{self.dp_port}"
        (self.home / "cp.yaml").write_text(
            json.dumps(
                config
                | {
                    "access": {
                        "audit": {"backends": [{"type": "file", "file": {"path": "audit.log"}}]}
                    }
                }
            )
        )
        self.command += ["--config-file", "cp.yaml"]

    def start(self) -> None:
        super().start()
        self.apply({"type": "AccessAudit", "name": "all", "rules": [{"accessAll": True}]})

    def log_in(self, proof: Json | None) -> tuple[int, str]:
        return send(
            f"{self.url}/ikada/login",
            None if proof is None else json.dumps(proof),
            {},
            create_default_context(cafile=self.ca),
        )

    def records(self, *texts: str) -> list[str]:
        return [
            line
            for line in self.audit.read_text().splitlines()
            if all(text in line for text in texts)
        ]

    def refuses(self, proof: Json, reason: str) -> None:
        status, text = self.log_in(proof)
        assert status == 403 and reason in text, (reason, status, text)
        self.audits_refusal(reason)

    def audits_refusal(self, *texts: str) -> None:
        until(
            f"the audit log has {texts}", lambda: not self.records('"denied"', "127.0.0.1", *texts)
        )

    def insight(self, name: str) -> Json:
        return dict(
            self.get(f"/meshes/default/dataplanes/{name}/_overview").get("dataplaneInsight", {})
        )

    def is_online(self, name: str) -> bool:
        subscriptions = self.insight(name).get("subscriptions", [])
        return bool(subscriptions) and "disconnectTime" not in subscriptions[-1]


class Proxy(Process):
    """`ikada-dp run` for a Dataplane of the service `service`."""

    def __init__(
        self,
        cp: ControlPlane,
        name: str,
        service: str,
        *flags: object,
        env: dict[str, str] | None = None,
    ) -> None:
        super().__init__(
            cp.home.parent,
            name,
            PROGRAMS / "ikada-dp",
            "run",
            "--binary-path",
            ENVOY,
            "--concurrency=1",
            "--drain-time=1s",
            *flags,
        )
        self.command += [
            "--cp-address",
            cp.url,
            "--ca-cert-file",
            cp.ca,
            "--readiness-port",
            next(PORTS),
            "--dataplane-file=dataplane.json",
        ]
        self.env = env or {}
        inbound = {
            "port": next(PORTS),
            "servicePort": 9,
            "serviceAddress": "127.0.0.1",
            "tags": {"kuma.io/service": service},
        }
        networking = {"address": "127.0.0.1", "admin": {"port": next(PORTS)}, "inbound": [inbound]}
        self.dataplane: Json = {
            "type": "Dataplane",
            "mesh": "default",
            "name": name,
            "networking": networking,
        }

    def launch(self) -> None:
        (self.home / "dataplane.json").write_text(json.dumps(self.dataplane))
        super().launch()

    def logs(self, text: str) -> None:
        until(
            f"{self.name} logs {text}",
            lambda: text not in self.home.with_suffix(".log").read_text(),
        )

    def calls(self, service: str) -> Callable[[], None]:
        """Adds an outbound. The result waits until a request passes it."""
        port = next(PORTS)
        self.dataplane["networking"]["outbound"] = [
            {"port": port, "tags": {"kuma.io/service": service}}
        ]
        return lambda: until(
            f"{self.name} reaches {service}", lambda: http(f"http://127.0.0.1:{port}") != "hello"
        )


def join(
    cp: ControlPlane,
    root: Path,
    *flags: object,
    env: dict[str, str] | None = None,
    ca: Path | None = None,
) -> tuple[int, str]:
    """Runs `ikada-dp join` on a machine that is a folder, in front of an application that answers
    `hello`.
    """
    root.mkdir(exist_ok=True)
    app = Server(lambda _path, _headers: "hello")
    command = [
        PROGRAMS / "ikada-dp",
        "join",
        "--cp-address",
        cp.url,
        "--ca-cert-file",
        ca or cp.ca,
        "--binary-path",
        ENVOY,
        "--name",
        root.name,
    ]
    command += [
        "--port",
        next(PORTS),
        "--service-port",
        app.server_port,
        "--address=127.0.0.1",
        *flags,
    ]
    variables = {
        "IKADA_ROOT": str(root),
        "KUMA_DATAPLANE_RUNTIME_CONCURRENCY": "1",
        "KUMA_DATAPLANE_DRAIN_TIME": "1s",
    } | (env or {})
    done = subprocess.run(
        list(map(str, command)),
        env=variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    return done.returncode, done.stdout + done.stderr
