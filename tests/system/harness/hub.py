"""The hub: a bridge in a sandbox, with the control plane and the servers that machines call.

It needs root, because proxies run as their own user, whose traffic is not redirected.
"""

import json
import os
import socket
from pathlib import Path

from .http import REQUEST_TIMEOUT, Response, fetch, request
from .node import Node
from .programs import ENVOY, PROGRAMS, ip, run
from .resources import Json, installed_mesh, resource
from .sandbox import require_sandbox
from .sidecar import Sidecar
from .waiting import TIMEOUT

HUB = "10.77.0.1"
HUB_IPV6 = "fd77::1"
PROXY_USER = 5678
# The values of `ikada-dp run --load-services`.
LOAD_ALL = "all"
LOAD_ON_FIRST_USE = "on-first-use"


def create_hub(folder: Path) -> None:
    """Creates the bridge, and puts ikada-dp and Envoy into the folder."""
    require_sandbox()
    # The proxies' user must read their files, and may be unable to enter the build directory.
    os.umask(0o022)
    for name, program in (("ikada-dp", PROGRAMS / "ikada-dp"), ("envoy", ENVOY)):
        (folder / name).touch()
        run("mount", "--bind", program, folder / name)
    ip(
        "link add hub address 02:00:00:00:00:01 up type bridge",
        f"address add {HUB}/24 dev hub",
        f"address add {HUB_IPV6}/64 dev hub nodad",
    )


def start_mtls_node(folder: Path, mesh_services: str, **mesh_fields: object) -> Node:
    """Starts a node with the installed mesh, and a permission with `from` for all clients."""
    node = Node(
        folder, DEFAULTS_SKIP_MESH_CREATION="true", XDS_SERVER_DATAPLANE_STATUS_FLUSH_INTERVAL="1s"
    )
    node.start()
    node.apply_batch(installed_mesh(meshServices={"mode": mesh_services}) | mesh_fields)
    allow = {"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}}
    node.apply_batch(resource("MeshTrafficPermission", "all", {"from": [allow]}))
    return node


class HubSidecar(Sidecar):
    """A proxy that runs as the proxies' user, and reaches its node at the hub's address."""

    def __init__(self, node: Node, dataplane: Json, *flags: object) -> None:
        super().__init__(node, dataplane, *flags, user=PROXY_USER)
        self.program = self.folder / "ikada-dp"
        self.work_dir = self.home / "work"
        self.command[0] = self.program
        self.command += [
            f"--work-dir={self.work_dir}",
            f"--state-dir={self.home}/state",
            f"--dns-upstream={HUB}",
            "--envoy-log-level=warning",
            "--skip-verify",
        ]
        self.env |= {
            "KUMA_CONTROL_PLANE_URL": f"https://{HUB}:{node.dp_port}",
            # Only root can read the node's data directory.
            "KUMA_CONTROL_PLANE_CA_CERT_FILE": "",
            "KUMA_DATAPLANE_RUNTIME_BINARY_PATH": str(self.folder / "envoy"),
            "KUMA_DATAPLANE_DRAIN_TIME": "0s",
        }
        self.load_services(LOAD_ALL)

    def load_services(self, mode: str) -> None:
        """Sets `--load-services` for the next launch."""
        flag = "--load-services="
        self.command = [word for word in self.command if not str(word).startswith(flag)]
        self.command.append(flag + mode)

    def start_cold(self, timeout: float = TIMEOUT) -> None:
        """Starts a proxy that has never used a service."""
        self.stop()
        self.clear_home()
        self.renew_token()
        self.start(timeout)

    def reload(self) -> None:
        run(self.program, "reload", f"--work-dir={self.work_dir}")

    def status_page(self, path: str) -> Response:
        """Requests a page of ikada-dp's readiness port."""
        stream = self.connect("127.0.0.1", self.readiness_port)
        return request(f"http://localhost{path}", stream=stream)

    def admin(self, path: str) -> str:
        """Returns a page of Envoy's admin API."""
        with socket.socket(socket.AF_UNIX) as stream:
            stream.settimeout(REQUEST_TIMEOUT)
            stream.connect(str(self.work_dir / "kuma-envoy-admin.sock"))
            return fetch(f"http://localhost{path}", stream=stream)

    def clusters(self) -> set[str]:
        listed = json.loads(self.admin("/clusters?format=json"))["cluster_statuses"]
        return {cluster["name"] for cluster in listed}

    def listeners(self) -> set[tuple[str, int]]:
        listed = json.loads(self.admin("/listeners?format=json"))["listener_statuses"]
        addresses = (listener["local_address"].get("socket_address") for listener in listed)
        return {(one["address"], one["port_value"]) for one in addresses if one}
