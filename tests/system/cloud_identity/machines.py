"""A control plane with an audit log, and proxies without tokens."""

import json
import ssl
from pathlib import Path

from tests.system.harness import (
    ENVOY,
    PROGRAMS,
    Json,
    Node,
    Response,
    Server,
    Sidecar,
    dataplane,
    free_port,
    request,
    run,
    wait_until,
)


class ControlPlane(Node):
    def __init__(self, folder: Path, name: str, config: Json, **settings: object) -> None:
        super().__init__(folder, name, **settings)
        self.use_memory_disk()
        self.audit_log = self.home / "audit.log"
        self.dp_url = f"https://127.0.0.1:{self.dp_port}"
        audit = {"backends": [{"type": "file", "file": {"path": "audit.log"}}]}
        (self.home / "cp.yaml").write_text(json.dumps(config | {"access": {"audit": audit}}))
        self.command += ["--config-file", "cp.yaml"]

    def start(self) -> None:
        super().start()
        self.apply({"type": "AccessAudit", "name": "all", "rules": [{"accessAll": True}]})

    def log_in(self, proof: Json | None) -> Response:
        """Without a proof, the response names the cluster."""
        tls = ssl.create_default_context(cafile=self.ca)
        return request(f"{self.dp_url}/ikada/login", "POST" if proof else "GET", proof, tls=tls)

    def audit_records(self, *texts: str) -> list[str]:
        lines = self.audit_log.read_text().splitlines()
        return [line for line in lines if all(text in line for text in texts)]

    def wait_for_audited_denial(self, *texts: str) -> None:
        wait_until(
            lambda: self.audit_records('"denied"', "127.0.0.1", *texts),
            f"the audit log has {texts}",
        )

    def assert_denies(self, proof: Json, reason: str) -> None:
        response = self.log_in(proof)
        assert response.status == 403, response.text
        assert reason in response.text
        self.wait_for_audited_denial(reason)

    def logs_with(self, text: str) -> list[str]:
        """Searches the audit log and the logs of all programs."""
        logs = [*self.folder.glob("*.log"), self.audit_log]
        return [log.name for log in logs if text in log.read_text()]

    def insight(self, name: str) -> Json:
        overview = self.get(f"/meshes/default/dataplanes/{name}/_overview")
        return dict(overview.get("dataplaneInsight", {}))

    def is_online(self, name: str) -> bool:
        subscriptions = self.insight(name).get("subscriptions", [])
        return bool(subscriptions) and "disconnectTime" not in subscriptions[-1]


def new_proxy(cp: ControlPlane, name: str, service: str, *flags: object) -> Sidecar:
    inbound = {
        "port": free_port(),
        "servicePort": free_port(),
        "serviceAddress": "127.0.0.1",
        "tags": {"kuma.io/service": service},
    }
    described = dataplane(name, "127.0.0.1", [inbound], admin={"port": free_port()})
    return Sidecar(cp, described, *flags, with_token=False)


def join(cp: ControlPlane, root: Path, *flags: object, env: dict[str, str] | None = None) -> None:
    """Runs `ikada-dp join` on a machine that is a folder. Its application answers `hello`."""
    root.mkdir(exist_ok=True)
    app = Server(lambda _: (200, "hello"))
    variables = {
        "IKADA_ROOT": str(root),
        "KUMA_DATAPLANE_RUNTIME_CONCURRENCY": "1",
        "KUMA_DATAPLANE_DRAIN_TIME": "1s",
        **(env or {}),
    }
    # The machine inherits no variable, since one of the sandbox turns instance metadata off.
    only_these = ["env", "-i", *(f"{name}={value}" for name, value in variables.items())]
    run(
        *only_these,
        PROGRAMS / "ikada-dp",
        "join",
        f"--cp-address={cp.dp_url}",
        f"--ca-cert-file={cp.ca}",
        f"--binary-path={ENVOY}",
        f"--name={root.name}",
        f"--port={free_port()}",
        "--protocol=http",
        f"--service-port={app.port}",
        "--address=127.0.0.1",
        *flags,
    )
