"""One process of ikada-dp, with its Envoy."""

import json
import os
import socket
from pathlib import Path

from .http import REQUEST_TIMEOUT, request
from .node import Node
from .ports import free_port
from .process import Process, children
from .programs import ENVOY, PROGRAMS
from .resources import Json
from .waiting import TIMEOUT, Failure


class Sidecar(Process):
    """A proxy that registers its `dataplane` with a node. Changes to that apply at a launch.

    `name` names its folder and log, and is by default the name of the Dataplane. Without
    `with_token`, the flags must give it a credential.
    """

    def __init__(
        self,
        node: Node,
        dataplane: Json,
        *flags: object,
        name: str = "",
        user: int | None = None,
        with_token: bool = True,
    ) -> None:
        super().__init__(node.folder, name or dataplane["name"], user=user)
        self.node = node
        self.dataplane = dataplane
        self.readiness_port = free_port()
        self.token = self.home / "token"
        self.command = [PROGRAMS / "ikada-dp", "run", *flags]
        # These are variables, so that a flag can override each.
        self.env = {
            "KUMA_CONTROL_PLANE_URL": f"https://127.0.0.1:{node.dp_port}",
            "KUMA_CONTROL_PLANE_CA_CERT_FILE": str(node.ca),
            "KUMA_DATAPLANE_RUNTIME_BINARY_PATH": str(ENVOY),
            "KUMA_DATAPLANE_RUNTIME_CONCURRENCY": "1",
            "KUMA_DATAPLANE_DRAIN_TIME": "1s",
        }
        self.command += [
            "--dataplane-file=dataplane.json",
            f"--readiness-port={self.readiness_port}",
        ]
        if with_token:
            self.command.append(f"--dataplane-token-file={self.token}")
            self.renew_token()

    def renew_token(self) -> None:
        claims = {"mesh": self.dataplane["mesh"], "name": self.dataplane["name"], "validFor": "24h"}
        self.token.write_text(self.node.fetch("/tokens/dataplane", "POST", claims))

    def write_dataplane(self) -> None:
        (self.home / "dataplane.json").write_text(json.dumps(self.dataplane))

    def launch(self) -> None:
        self.write_dataplane()
        super().launch()

    def connect(self, address: str, port: int) -> socket.socket:
        """Opens a connection from the proxy's machine."""
        return socket.create_connection((address, port), REQUEST_TIMEOUT)

    def is_ready(self) -> bool:
        is_ipv6 = ":" in self.dataplane.get("networking", {}).get("address", "")
        stream = self.connect("::1" if is_ipv6 else "127.0.0.1", self.readiness_port)
        return request("http://localhost/ready", stream=stream).ok

    def wait_until_ready(self, timeout: float = TIMEOUT) -> None:
        self.wait_while_running(self.is_ready, f"{self.name} is ready", timeout)

    def start(self, timeout: float = TIMEOUT) -> None:
        self.launch()
        self.wait_until_ready(timeout)

    def restart(self) -> None:
        self.stop()
        self.start()

    def envoy_pid(self) -> int:
        """Returns the process id of the newest Envoy."""
        pids = children(self.pid)
        envoys = [pid for pid in pids if Path(f"/proc/{pid}/comm").read_text() == "envoy\n"]
        if not envoys:
            raise Failure(f"{self.name} has no Envoy")
        return max(envoys)

    def signal_envoy(self, number: int) -> None:
        for pid in children(self.pid):
            os.kill(pid, number)
