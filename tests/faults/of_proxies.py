"""Faults of sidecars and their services. A client calls the service `web` all the time."""

import contextlib
import json
import os
import signal
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Protocol

from bed import (
    ENVOY,
    PORTS,
    PROGRAMS,
    Bed,
    Failure,
    Json,
    Node,
    Process,
    http,
    resource,
    run,
    secret,
    until,
)
from matrix import Steps, row
from of_credentials import provided_ca

APP_PORT = 8000
OUTBOUND_PORT = 8001


class Site(Protocol):
    folder: Path
    node: Node


class Sidecar(Process):
    def __init__(
        self, bed: Site, name: str, address: str, service: str, folder_name: str = ""
    ) -> None:
        super().__init__(
            bed.folder,
            folder_name or name,
            PROGRAMS / "ikada-dp",
            "run",
            "--binary-path",
            ENVOY,
            "--concurrency=1",
            "--drain-time=1s",
        )
        self.node = bed.node
        self.readiness_port = next(PORTS)
        self.token = self.home / "token"
        self.command += [
            "--dataplane-file=dataplane.json",
            "--dataplane-token-file",
            self.token,
            "--readiness-port",
            self.readiness_port,
        ]
        self.env = {
            "KUMA_CONTROL_PLANE_URL": f"https://127.0.0.1:{bed.node.dp_port}",
            "KUMA_CONTROL_PLANE_CA_CERT_FILE": str(bed.node.ca),
        }
        inbound = {
            "port": 80,
            "servicePort": APP_PORT,
            "serviceAddress": "127.0.0.1",
            "serviceProbe": {"tcp": {}},
        }
        networking = {
            "address": address,
            "inbound": [
                inbound | {"tags": {"kuma.io/service": service, "kuma.io/protocol": "http"}}
            ],
        }
        self.dataplane: Json = {
            "type": "Dataplane",
            "mesh": "default",
            "name": name,
            "networking": networking,
        }
        self.renew_token()

    def renew_token(self) -> None:
        self.token.write_text(
            self.node.ctl(
                "generate", "dataplane-token", "--name", self.dataplane["name"], "--valid-for=24h"
            )
        )

    def launch(self) -> None:
        (self.home / "dataplane.json").write_text(json.dumps(self.dataplane))
        super().launch()

    def wait(self) -> None:
        until(
            f"{self.name} is ready",
            lambda: http(f"http://127.0.0.1:{self.readiness_port}/ready") and None,
        )

    def signal_envoy(self, number: int) -> None:
        assert self.child
        for children in Path(f"/proc/{self.child.pid}/task").glob("*/children"):
            for pid in children.read_text().split():
                os.kill(int(pid), number)

    def restart(self) -> None:
        self.stop()
        self.launch()
        self.wait()


class App(ThreadingHTTPServer):
    status = 200

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", port), Answer)
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Answer(BaseHTTPRequestHandler):
    server: App

    def do_GET(self) -> None:
        self.send_response_only(self.server.status)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        """A proxy that takes it for a rate limit service speaks HTTP/2."""


class Mesh(Bed):
    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        delays = {
            "XDS_DATAPLANE_DEREGISTRATION_DELAY": "1h",
            "XDS_SERVER_DATAPLANE_STATUS_FLUSH_INTERVAL": "1s",
            "DP_SERVER_HDS_INTERVAL": "1s",
        }
        self.node = Node(folder, "cp", **delays)
        self.checked = [self.node]
        self.targets = 2
        self.monitor([self.node], discovery=self.node)
        self.node.start()
        self.web = Sidecar(self, "web", "127.0.0.2", "web")
        self.client = Sidecar(self, "client", "127.0.0.3", "client")
        self.client.dataplane["networking"]["outbound"] = [
            {"port": OUTBOUND_PORT, "tags": {"kuma.io/service": "web"}}
        ]
        del self.client.dataplane["networking"]["inbound"][0]["serviceProbe"]
        self.app = App(APP_PORT)
        metrics = resource(
            "MeshMetric",
            "all",
            {"default": {"backends": [{"type": "Prometheus", "prometheus": {"port": 5670}}]}},
        )
        self.node.apply(metrics, self.web.dataplane, self.client.dataplane)
        self.web.launch()
        self.client.launch()
        until("the client reaches the service", lambda: http(f"http://127.0.0.1:{OUTBOUND_PORT}"))
        threading.Thread(target=self.call, daemon=True).start()

    def call(self) -> None:
        while True:
            with contextlib.suppress(OSError, Failure):
                http(f"http://127.0.0.1:{OUTBOUND_PORT}")
            time.sleep(0.2)


def for_web(kind: str, spec: Json) -> Json:
    return resource(kind, "for-web", {"targetRef": {"kind": "Dataplane", "name": "web"}} | spec)


# The requests that are under way fail when a service goes.
DEAD = "service-down IkadaServiceDown"
ERRORS = "IkadaServiceErrors"


@row(Mesh, f"proxy-not-ready {DEAD}", "Start the application", may=ERRORS)
def application_dies(bed: Mesh) -> Steps:
    """The probe takes it out of the endpoints, so its own proxy sees no request and no error."""
    bed.app.shutdown()
    bed.app.server_close()
    yield
    bed.app = App(APP_PORT)


@row(Mesh, DEAD, "Start a proxy", may=f"{ERRORS} IkadaProxyDown policy-no-effect", short=True)
def service_leaves_with_its_dataplane(bed: Mesh) -> Steps:
    bed.web.kill()
    bed.node.delete(bed.web.dataplane)
    yield
    bed.web.restart()


@row(Mesh, "IkadaServiceVanished", "Start a proxy of the service", may="IkadaProxyDown")
def service_that_no_client_lists_leaves(bed: Mesh) -> Steps:
    """It may have been retired, so nothing is critical."""
    bed.client.kill()
    bed.node.delete(bed.client.dataplane)
    yield
    bed.client.restart()


@row(Mesh, f"proxy-offline IkadaProxyDown {DEAD}", "Start the proxy")
def sidecar_is_killed(bed: Mesh) -> Steps:
    bed.web.kill()
    yield
    bed.web.restart()


@row(
    Mesh,
    "proxies-offline IkadaProxiesOffline IkadaProxyDisconnected",
    "a closed port",
    may=f"proxy-offline {DEAD}",
)
def proxies_cannot_reach_the_node(bed: Mesh) -> Steps:
    bed.node.restart(DP_SERVER_PORT=next(PORTS))
    yield
    bed.node.restart(DP_SERVER_PORT=bed.node.dp_port)


def limited_by(port: int) -> Json:
    limit = {
        "http": {"requestRate": {"num": 100, "interval": "1s"}},
        "backend": {"rateLimitService": {"url": f"http://127.0.0.1:{port}"}},
    }
    return for_web("MeshGlobalRateLimit", {"rules": [{"default": limit}]})


@row(Mesh, "rate-limit-failing", "Correct backend.rateLimitService.url")
def rate_limit_service_is_another_server(bed: Mesh) -> Steps:
    """This bed has no real service, so the policy is removed. tests/rate_limit corrects it."""
    bed.node.apply(policy := limited_by(APP_PORT))
    yield
    bed.node.delete(policy)


@row(Mesh, "rate-limit-unreachable", "Start the service", may="rate-limit-failing")
def rate_limit_service_is_down(bed: Mesh) -> Steps:
    """Requests still pass. A proxy only connects to check a service outside the mesh, so any server
    ends this finding.
    """
    bed.node.apply(policy := limited_by(port := next(PORTS)))
    yield
    service = App(port)
    yield
    bed.node.delete(policy)
    service.shutdown()


@row(Mesh, ERRORS, "look at that instance")
def application_fails(bed: Mesh) -> Steps:
    bed.app.status = 500
    yield
    bed.app.status = 200


@row(Mesh, "proxy-rejects IkadaConfigRejected", "free the port", may="IkadaSlowPropagation")
def port_of_a_listener_is_taken(bed: Mesh) -> Steps:
    """The proxy rejects its first configuration, so it lacks no change."""
    other = App(next(PORTS))
    bed.client.dataplane["networking"]["outbound"].append(
        {"port": other.server_port, "tags": {"kuma.io/service": "web"}}
    )
    bed.client.stop()
    bed.client.launch()
    yield
    other.shutdown()
    other.server_close()


@row(
    Mesh,
    "proxy-rejects IkadaConfigNotGenerated",
    "Correct the resource",
    may="IkadaSlowPropagation",
)
def patch_cannot_be_applied(bed: Mesh) -> Steps:
    def patch(operation: str, path: str) -> Json:
        patches = [{"op": operation, "path": path, "value": "7s"}]
        return for_web(
            "MeshProxyPatch",
            {
                "default": {
                    "appendModifications": [
                        {"cluster": {"operation": "Patch", "jsonPatches": patches}}
                    ]
                }
            },
        )

    bed.node.apply(patch("replace", "/missing/field"))
    yield
    bed.node.apply(patch("add", "/connectTimeout"))


@row(Mesh, "IkadaSlowPropagation", "check the network and the CPU of the slowest Envoys")
def envoy_gets_no_cpu(bed: Mesh) -> Steps:
    """The time of a change is known once it is acknowledged. The range of the alert must hold no
    faster change.
    """
    bed.web.signal_envoy(signal.SIGSTOP)
    bed.node.apply(for_web("MeshTimeout", {"rules": [{"default": {"idleTimeout": "1h1s"}}]}))
    time.sleep(18)
    bed.web.signal_envoy(signal.SIGCONT)
    yield
    bed.node.apply(for_web("MeshTimeout", {"rules": [{"default": {"idleTimeout": "1h2s"}}]}))


@row(
    Mesh,
    "proxy-token-expiring IkadaCredentialExpiring",
    "Generate a new token, and restart the proxy with it",
)
def token_of_a_proxy_expires(bed: Mesh) -> Steps:
    bed.client.token.write_text(
        bed.node.old_token(
            "dataplane-token",
            "/meshes/default/secrets/dataplane-token-signing-key-default-1",
            "--name=client",
        )
    )
    bed.client.restart()
    yield
    bed.client.renew_token()
    bed.client.restart()


@row(
    Mesh,
    "proxy-duplicate-name IkadaProxyMisregistered",
    "Give one of the machines a name of its own",
    may="IkadaProxyDisconnected",
)
def two_machines_have_one_name(bed: Mesh) -> Steps:
    clone = Sidecar(bed, "web", "127.0.0.4", "web", folder_name="clone")
    clone.launch()
    yield
    clone.kill()
    clone = Sidecar(bed, "web-2", "127.0.0.4", "web", folder_name="clone")
    clone.restart()
    yield
    clone.kill()
    bed.node.delete(clone.dataplane)


@row(
    Mesh, "proxy-address-stale IkadaProxyMisregistered", "networking.address", may="IkadaProxyDown"
)
def machine_gets_another_address(bed: Mesh) -> Steps:
    run("ip", "netns", "add", "vm")
    run("ip", "link", "add", "host", "up", "type", "veth", "peer", "name", "eth0", "netns", "vm")
    run("ip", "address", "add", "192.0.2.1/24", "dev", "host")
    for command in ("link set lo up", "link set eth0 up", "address add 192.0.2.10/24 dev eth0"):
        run("ip", "-n", "vm", *command.split())
    bed.node.restart()
    sidecar = Sidecar(bed, "vm", "192.0.2.10", "client")
    sidecar.command[:0] = ["ip", "netns", "exec", "vm"]
    sidecar.env["KUMA_CONTROL_PLANE_URL"] = f"https://192.0.2.1:{bed.node.dp_port}"
    del sidecar.dataplane["networking"]["inbound"][0]["serviceProbe"]
    sidecar.launch()
    until("it serves its metrics", lambda: http("http://192.0.2.10:5670/metrics") and None)
    for command in ("address del 192.0.2.10/24 dev eth0", "address add 192.0.2.11/24 dev eth0"):
        run("ip", "-n", "vm", *command.split())
    yield
    sidecar.stop()
    sidecar.dataplane["networking"]["address"] = "192.0.2.11"
    sidecar.launch()
    yield
    sidecar.kill()
    bed.node.delete(sidecar.dataplane)


@row(
    Mesh,
    "certificate-rejected IkadaNodeCertificateRejected",
    "a certificate that the proxies trust",
    may=f"proxies-offline proxy-offline IkadaProxiesOffline IkadaProxyDisconnected IkadaProxyDown {DEAD}",
)
def proxies_do_not_trust_the_node(bed: Mesh) -> Steps:
    pair = bed.certificate("server")
    bed.node.restart(DP_SERVER_TLS_CERT_FILE=pair.cert, DP_SERVER_TLS_KEY_FILE=pair.key)
    yield
    bed.node.restart(DP_SERVER_TLS_CERT_FILE="", DP_SERVER_TLS_KEY_FILE="")


@row(
    Mesh,
    "ca-unusable proxy-certificate-expiring IkadaCertificatesNotIssued IkadaProxyCertificateExpiring",
    "Store the CA's certificate and key",
    may="proxy-rejects IkadaConfigNotGenerated IkadaSlowPropagation",
)
def ca_has_the_wrong_key(bed: Mesh) -> Steps:
    """The certificates live for 20 seconds, which raises nothing while they are renewed."""
    ca = bed.certificate("ca", is_ca=True)
    bed.node.apply(*ca.secrets("ca"))
    bed.node.apply(provided_ca("default", dpCert={"rotation": {"expiration": "20s"}}))
    until(
        "the proxy has a certificate",
        lambda: "mTLS" not in bed.node.get("/meshes/default/dataplane-insights/web"),
    )
    until("short lives raise nothing", lambda: bed.observe().raised)
    bed.node.apply(secret("ca-key", bed.certificate("other", is_ca=True).key.read_text()))
    yield
    bed.node.apply(*ca.secrets("ca"))
    yield
    bed.node.apply({"type": "Mesh", "name": "default"})
