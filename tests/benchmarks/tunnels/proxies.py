"""Sidecars and ingresses that run in a site or in the cloud."""

import socket
from pathlib import Path

from tests.system.harness import Failure, Json, Node, Sidecar, free_port
from tests.system.harness.process import children

from .sites import CLOUD, Site, network_of

INGRESS_PORT = 10001
# The kernel keeps 15 characters of a process's name.
TUNNEL_PROCESS = "ikada-dp-tunnel"
CLOSED: Json = {"closed": True}


def advertised(address: str, port: int = INGRESS_PORT) -> Json:
    return {"advertisedAddress": address, "advertisedPort": port}


def process_tree(pid: int) -> list[int]:
    return [pid, *(one for child in children(pid) for one in process_tree(child))]


class SiteProxy(Sidecar):
    def __init__(
        self, node: Node, site: Site | None, definition: Json, with_token: bool = True
    ) -> None:
        super().__init__(node, definition, "--envoy-log-level=warning", with_token=with_token)
        self.site = site
        self.command += [f"--work-dir={self.home}/work", f"--state-dir={self.home}/state"]
        if site:
            # The node's certificate does not name its address on the link.
            self.command.append("--skip-verify")
            self.env["KUMA_CONTROL_PLANE_URL"] = f"https://{site.cloud_end}:{node.dp_port}"
            self.env["KUMA_CONTROL_PLANE_CA_CERT_FILE"] = ""

    def launch(self) -> None:
        with network_of(self.site):
            super().launch()

    def connect(self, address: str, port: int) -> socket.socket:
        with network_of(self.site):
            return super().connect(address, port)


class Ingress(SiteProxy):
    """The ingress of the zone that has its node's name. `issuer` signs its token."""

    def __init__(self, node: Node, site: Site | None, entrance: Json, issuer: Node) -> None:
        address = site.address if site else CLOUD
        networking = {"address": address, "port": INGRESS_PORT, "admin": {"port": free_port()}}
        name = f"{node.name}-ingress"
        definition = {"type": "ZoneIngress", "name": name, "networking": networking | entrance}
        super().__init__(node, site, definition, with_token=False)

        claims = (f"--zone={node.name}", "--scope=ingress", "--valid-for=24h")
        self.token.write_text(issuer.ctl("generate", "zone-token", *claims))
        self.command += ["--proxy-type=ingress", f"--dataplane-token-file={self.token}"]

    def tunnel_pid(self) -> int:
        for pid in children(self.pid):
            if Path(f"/proc/{pid}/comm").read_text().strip() == TUNNEL_PROCESS:
                return pid
        raise Failure(f"{self.name} has no tunnel process")

    def published(self) -> Json:
        """Returns the key and the ports of its ZoneIngress, or nothing."""
        tunnel: Json = self.node.get(f"/zoneingresses/{self.name}").get("tunnel", {})
        return tunnel
