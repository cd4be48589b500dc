"""Proxies that `ikada-dp join` has set up, each on a machine that is a folder."""

import os
import shutil
import signal
from pathlib import Path

import pytest

from tests.system.harness import (
    ENVOY,
    HUB,
    PROGRAMS,
    Node,
    Process,
    apps,
    fetch,
    fetch_json,
    free_port,
    mesh_gateway,
    resource,
    run,
    wait_until,
)
from tests.system.harness.hub import start_mtls_node

pytestmark = pytest.mark.sandbox


class JoinedProxy(Process):
    """A launch runs the command that `join` has run, as the unit does after a reboot."""

    def __init__(self, cp: Node, name: str, enrollment: list[str], *flags: str) -> None:
        super().__init__(cp.folder, name)
        self.port = free_port()
        self.state = self.home / "var/lib/ikada-dp" / name
        address = f"--cp-address=https://127.0.0.1:{cp.dp_port}"
        printed = cp.ctl("enroll", *enrollment, address, "--renew-for=100s")
        self.env = {
            "IKADA_ROOT": str(self.home),
            "KUMA_DATAPLANE_RUNTIME_CONCURRENCY": "1",
            "KUMA_DATAPLANE_DRAIN_TIME": "0s",
        }
        run(
            PROGRAMS / "ikada-dp",
            "join",
            max(printed.split(), key=len),
            f"--name={name}",
            f"--binary-path={ENVOY}",
            f"--readiness-port={self.port}",
            f"--admin-port={free_port()}",
            *flags,
            env=self.env,
        )

    def reboot(self) -> None:
        pid = (self.home / f"run/ikada-dp-{self.name}/ikada-dp.pid").read_text()
        process = Path("/proc", pid)
        self.command = [*(process / "cmdline").read_text().split("\0")[:-1]]
        variables = (process / "environ").read_text().split("\0")[:-1]
        self.env = dict(one.split("=", 1) for one in variables)
        os.kill(int(pid), signal.SIGKILL)
        wait_until(lambda: not (process / "exe").exists(), "the proxy has gone")
        shutil.rmtree(self.home / "run")
        self.launch()
        self.wait_while_running(lambda: fetch(f"http://127.0.0.1:{self.port}/ready"), "it is ready")

    def is_stale(self) -> bool:
        return bool(fetch_json(f"http://127.0.0.1:{self.port}/services")["stale"])


def test_a_sidecar_a_gateway_and_an_ingress_reboot_and_leave(hub: None, folder: Path) -> None:
    cp = start_mtls_node(folder, "Disabled")
    rule = {
        "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
        "default": {"backendRefs": [{"kind": "MeshService", "name": "web"}]},
    }
    route = {
        "targetRef": {"kind": "MeshGateway", "name": "edge"},
        "to": [{"targetRef": {"kind": "Mesh"}, "rules": [rule]}],
    }
    gateway = mesh_gateway("edge", {"port": 8080, "protocol": "HTTP"})
    cp.apply_batch(gateway, resource("MeshHTTPRoute", "edge", route))
    proxies = [
        JoinedProxy(cp, "web", ["web", "--port=8000/http"], f"--service-port={apps.serve('web')}"),
        JoinedProxy(cp, "edge", ["edge", "--gateway"]),
        JoinedProxy(cp, "ingress", ["--ingress"]),
    ]
    wait_until(lambda: fetch(f"http://{HUB}:8080"), "the gateway reaches the service")
    wait_until(lambda: all((one.state / "token").exists() for one in proxies), "tokens are renewed")

    cp.kill()
    for proxy in proxies:
        proxy.reboot()
        assert proxy.is_stale()
    assert "web answers" in fetch(f"http://{HUB}:8080")
    cp.start()
    wait_until(lambda: not any(one.is_stale() for one in proxies), "a node confirms them")

    for proxy in proxies:
        proxy.stop()
        assert (proxy.state / "configuration").exists()
        run(PROGRAMS / "ikada-dp", "leave", env=proxy.env)
        assert not proxy.state.exists()
