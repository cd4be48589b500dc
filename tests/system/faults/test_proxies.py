"""Faults of sidecars and their services."""

import signal
import time
from http.client import HTTPException
from pathlib import Path

import pytest

from tests.system.harness import (
    Json,
    allow_all,
    fetch,
    free_port,
    ip,
    plain_mesh,
    resource,
    run,
    secret,
    wait_for_success,
    wait_until,
)

from .clocks import certificate, expiring_token, with_adjustable_clock
from .matrix import row
from .mesh import APP_PORT, App, Mesh, new_sidecar
from .monitoring import Monitor
from .resources import provided_ca

pytestmark = pytest.mark.sandbox(renew_after_failure=True)
# The requests that are under way fail when a service goes.
DEAD = "service-down IkadaServiceDown"
ERRORS = "IkadaServiceErrors"
CALLS = "calls-failing IkadaCallsFailing"


@pytest.fixture(scope="module")
def mesh(folder: Path, monitor: Monitor) -> Mesh:
    return Mesh(folder, monitor)


def for_web(kind: str, spec: Json) -> Json:
    return resource(kind, "for-web", {"targetRef": {"kind": "Dataplane", "name": "web"}} | spec)


@row(f"proxy-not-ready {DEAD} {CALLS}", fix="Start the application", may_raise=ERRORS)
def test_application_dies(mesh, fault):
    """The probe takes it out of the endpoints, so its own proxy sees no request and no error."""
    mesh.app.stop()
    fault.wait_until_reported()
    mesh.app = App(APP_PORT)
    fault.wait_until_cleared()


@pytest.mark.short
@row(DEAD, fix="Start a proxy", may_raise=f"{ERRORS} IkadaProxyDown policy-no-effect")
def test_service_leaves_with_its_dataplane(mesh, fault):
    mesh.web.kill()
    mesh.node.delete(mesh.web.dataplane)
    fault.wait_until_reported()
    mesh.web.restart()
    fault.wait_until_cleared()


@row("IkadaServiceVanished", fix="Start a proxy of the service", may_raise="IkadaProxyDown")
def test_service_that_no_client_lists_leaves(mesh, fault):
    """It may have been retired, so nothing is critical."""
    mesh.client.kill()
    mesh.node.delete(mesh.client.dataplane)
    fault.wait_until_reported()
    mesh.client.restart()
    fault.wait_until_cleared()


@row(f"proxy-offline IkadaProxyDown {DEAD} {CALLS}", fix="Start the proxy")
def test_sidecar_is_killed(mesh, fault):
    mesh.web.kill()
    fault.wait_until_reported()
    mesh.web.restart()
    fault.wait_until_cleared()


@row(
    "proxies-offline proxies-unknown IkadaProxiesOffline IkadaProxyDisconnected",
    fix="a closed port",
    may_raise=f"proxy-offline {DEAD}",
)
def test_proxies_cannot_reach_the_node(mesh, fault):
    mesh.node.restart(DP_SERVER_PORT=free_port())
    fault.wait_until_reported()
    mesh.node.restart(DP_SERVER_PORT=mesh.node.dp_port)
    fault.wait_until_cleared()


@row("calls-rejected", fix="delete the policy", may_raise=ERRORS)
def test_fault_injection_is_forgotten(mesh, fault):
    abort = {"abort": {"httpStatus": 500, "percentage": 100}}
    policy = for_web("MeshFaultInjection", {"rules": [{"default": {"http": [abort]}}]})
    mesh.node.apply(policy)
    fault.wait_until_reported()
    assert "MeshFaultInjection for-web" in fault.findings[0]["message"]
    mesh.node.delete(policy)
    fault.wait_until_cleared()


@row("calls-unknown", fix="reach its admin port")
def test_admin_port_is_blocked(mesh, fault):
    rule = ["INPUT", "-d", "127.0.0.3", "-p", "tcp", "!", "--dport", 5670, "-j", "REJECT"]
    run("iptables", "-A", *rule)
    fault.wait_until_reported()
    run("iptables", "-D", *rule)
    fault.wait_until_cleared()


@row("proxy-clock", fix="NTP")
def test_clock_of_a_sidecar_is_wrong(mesh, fault):
    set_offset = with_adjustable_clock(mesh.client)
    set_offset(-7200)
    fault.wait_until_reported()
    assert "client" in fault.findings[0]["message"]
    set_offset(0)
    fault.wait_until_cleared()


@row("protection-gap IkadaProtectionGap", fix="Enable mtls")
def test_strict_tls_has_no_certificate(mesh, fault):
    policy = for_web("MeshTLS", {"rules": [{"default": {"mode": "Strict"}}]})
    mesh.node.apply(policy)
    fault.wait_until_reported()
    mesh.node.delete(policy)
    fault.wait_until_cleared()


@row("share-exceeded", fix="Remove rules", may_raise=f"policy-no-effect {DEAD}")
def test_service_multiplies_its_route(mesh, fault):
    matches = [{"path": {"type": "Exact", "value": f"/{number}"}} for number in range(200)]
    target = {"kind": "MeshService", "name": "media"}
    to = {"targetRef": target, "rules": [{"matches": matches, "default": {}}]}
    route = resource("MeshHTTPRoute", "media", {"to": [to]})
    ports = [{"port": 1 + number, "appProtocol": "http"} for number in range(200)]
    selector = {"dataplaneRef": {"name": "web"}}
    service = resource("MeshService", "media", {"selector": selector, "ports": ports})
    mesh.node.apply(route)
    mesh.node.apply(service)
    fault.wait_until_reported()
    mesh.node.delete(route, service)
    fault.wait_until_cleared()


def limited_by(port: int) -> Json:
    limit = {
        "http": {"requestRate": {"num": 100, "interval": "1s"}},
        "backend": {"rateLimitService": {"url": f"http://127.0.0.1:{port}"}},
    }
    return for_web("MeshGlobalRateLimit", {"rules": [{"default": limit}]})


@row("rate-limit-failing", fix="Correct backend.rateLimitService.url")
def test_rate_limit_service_is_another_server(mesh, fault):
    """No real service runs, so the policy is removed. tests/system/rate_limit corrects it."""
    policy = limited_by(APP_PORT)
    mesh.node.apply(policy)
    fault.wait_until_reported()
    mesh.node.delete(policy)
    fault.wait_until_cleared()


@row("rate-limit-unreachable", fix="Start the service", may_raise="rate-limit-failing")
def test_rate_limit_service_is_down(mesh, fault):
    """Requests still pass. A proxy only connects to check a service outside the mesh, so any server
    ends this finding.
    """
    port = free_port()
    policy = limited_by(port)
    mesh.node.apply(policy)
    fault.wait_until_reported()
    service = App(port)
    fault.wait_until_cleared()
    mesh.node.delete(policy)
    service.stop()


@row(f"{ERRORS} {CALLS}", fix="Read the application's log")
def test_application_fails(mesh, fault):
    mesh.app.status = 500
    fault.wait_until_reported()
    mesh.app.status = 200
    fault.wait_until_cleared()


@row("proxy-rejects IkadaConfigRejected", fix="free the port", may_raise="IkadaSlowPropagation")
def test_port_of_a_listener_is_taken(mesh, fault):
    """The proxy rejects its first configuration, so it lacks no change."""
    other = App()
    mesh.client.dataplane["networking"]["outbound"].append(
        {"port": other.port, "tags": {"kuma.io/service": "web"}}
    )
    mesh.client.stop()
    mesh.client.launch()
    fault.wait_until_reported()
    other.stop()
    fault.wait_until_cleared()


@row(
    "proxy-rejects IkadaConfigNotGenerated",
    fix="Correct the resource",
    may_raise="IkadaSlowPropagation",
)
def test_patch_cannot_be_applied(mesh, fault):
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

    mesh.node.apply(patch("replace", "/missing/field"))
    fault.wait_until_reported()
    mesh.node.apply(patch("add", "/connectTimeout"))
    fault.wait_until_cleared()


@row("IkadaSlowPropagation", fix="check the network and the CPU of the slowest Envoys")
def test_envoy_gets_no_cpu(mesh, fault):
    """The time of a change is known once it is acknowledged. A fast change follows when Envoy is
    back, so the pause must be over twice the alert's limit for the mean.
    """
    mesh.web.signal_envoy(signal.SIGSTOP)
    mesh.node.apply(for_web("MeshTimeout", {"rules": [{"default": {"idleTimeout": "1h1s"}}]}))
    time.sleep(35)
    mesh.web.signal_envoy(signal.SIGCONT)
    fault.wait_until_reported()
    mesh.node.apply(for_web("MeshTimeout", {"rules": [{"default": {"idleTimeout": "1h2s"}}]}))
    fault.wait_until_cleared()


@row(
    "proxy-token-expiring IkadaCredentialExpiring",
    fix="Generate a new token, and restart the proxy with it",
)
def test_token_of_a_proxy_expires(mesh, fault):
    mesh.client.token.write_text(
        expiring_token(
            mesh.node,
            "dataplane-token",
            "/meshes/default/secrets/dataplane-token-signing-key-default-1",
            "--name=client",
        )
    )
    mesh.client.restart()
    fault.wait_until_reported()
    mesh.client.renew_token()
    mesh.client.restart()
    fault.wait_until_cleared()


@row("first-use-off", fix="--load-services all", may_raise="IkadaProxyDisconnected")
def test_proxy_cannot_load_services_on_first_use(mesh, fault):
    proxy = new_sidecar(mesh.node, "client-2", "127.0.0.4", "client")
    ports = {"redirectPortInbound": free_port(), "redirectPortOutbound": free_port()}
    proxy.dataplane["networking"]["transparentProxying"] = ports
    proxy.env["KUMA_DATAPLANE_RUNTIME_ENVOY_XDS_TRANSPORT_PROTOCOL_VARIANT"] = "GRPC"
    proxy.env["IKADA_DP_LOAD_SERVICES"] = "on-first-use"
    proxy.start()
    fault.wait_until_reported()
    assert "it does not use delta xDS" in fault.findings[0]["message"]

    proxy.env["IKADA_DP_LOAD_SERVICES"] = "all"
    proxy.restart()
    fault.wait_until_cleared()
    proxy.kill()
    mesh.node.delete(proxy.dataplane)


@row(
    "proxy-duplicate-name IkadaProxyMisregistered",
    fix="Give one of the machines a name of its own",
    may_raise="IkadaProxyDisconnected",
)
def test_two_machines_have_one_name(mesh, fault):
    clone = new_sidecar(mesh.node, "web", "127.0.0.4", "web", folder_name="clone")
    clone.launch()
    fault.wait_until_reported()
    clone.kill()
    clone = new_sidecar(mesh.node, "web-2", "127.0.0.4", "web", folder_name="clone")
    clone.restart()
    fault.wait_until_cleared()
    clone.kill()
    mesh.node.delete(clone.dataplane)


@row(
    "proxy-address-stale IkadaProxyMisregistered",
    fix="networking.address",
    may_raise="IkadaProxyDown calls-unknown",
)
def test_machine_gets_another_address(mesh, fault):
    ip(
        "netns add vm",
        "link add host up type veth peer name eth0 netns vm",
        "address add 192.0.2.1/24 dev host",
        "-n vm link set lo up",
        "-n vm link set eth0 up",
        "-n vm address add 192.0.2.10/24 dev eth0",
    )
    mesh.node.restart()
    sidecar = new_sidecar(mesh.node, "vm", "192.0.2.10", "client")
    sidecar.command[:0] = ["ip", "netns", "exec", "vm"]
    sidecar.env["KUMA_CONTROL_PLANE_URL"] = f"https://192.0.2.1:{mesh.node.dp_port}"
    sidecar.launch()
    wait_for_success(lambda: fetch("http://192.0.2.10:5670/metrics"), "it serves its metrics")
    ip("-n vm address del 192.0.2.10/24 dev eth0", "-n vm address add 192.0.2.11/24 dev eth0")
    fault.wait_until_reported()
    sidecar.stop()
    sidecar.dataplane["networking"]["address"] = "192.0.2.11"
    sidecar.launch()
    fault.wait_until_cleared()
    sidecar.kill()
    mesh.node.delete(sidecar.dataplane)


@row(
    "certificate-rejected IkadaNodeCertificateRejected",
    fix="a certificate that the proxies trust",
    may_raise="proxies-offline proxies-unknown proxy-offline IkadaProxiesOffline "
    f"IkadaProxyDisconnected IkadaProxyDown {DEAD}",
)
def test_proxies_do_not_trust_the_node(mesh, folder, fault):
    pair = certificate(folder, "server")
    mesh.node.restart(DP_SERVER_TLS_CERT_FILE=pair.cert, DP_SERVER_TLS_KEY_FILE=pair.key)
    fault.wait_until_reported()
    mesh.node.restart(DP_SERVER_TLS_CERT_FILE="", DP_SERVER_TLS_KEY_FILE="")
    fault.wait_until_cleared()


@row("plain-text-rejected", fix="allow its address", may_raise=f"calls-rejected {CALLS}")
def test_caller_in_plain_text_is_locked_out(mesh, fault):
    def with_mtls(mode: str) -> Json:
        backend = {"name": "own", "type": "builtin", "mode": mode}
        return plain_mesh(mtls={"enabledBackend": "own", "backends": [backend]})

    def is_reported() -> bool:
        fetch("http://127.0.0.2")
        report = mesh.node.get("/meshes/default/dataplane-insights/web").get("plainText", {})
        return bool(report.get("callers"))

    def is_rejected() -> bool:
        try:
            fetch("http://127.0.0.2")
        except OSError, HTTPException:
            return True
        return False

    permissive = with_mtls("PERMISSIVE")
    mesh.node.apply(permissive, allow_all())
    wait_for_success(lambda: fetch("http://127.0.0.2"), "the port is permissive")
    wait_until(is_reported, "the sidecar reports its caller")

    mesh.node.apply(with_mtls("STRICT"))
    wait_until(is_rejected, "the port is strict")
    fault.wait_until_reported()
    fault.run_printed_fix(mesh.node)
    fault.wait_until_cleared()
    wait_for_success(lambda: fetch("http://127.0.0.2"), "the caller is allowed")

    mesh.node.apply(permissive)
    mesh.node.ctl("delete", "meshtrafficpermission", "plain-text-to-web-80")
    mesh.node.apply(plain_mesh(mtls={"backends": permissive["mtls"]["backends"]}))
    mesh.node.delete(allow_all())
    mesh.node.apply(plain_mesh())


@row(
    "ca-unusable proxy-certificate-expiring "
    "IkadaCertificatesNotIssued IkadaProxyCertificateExpiring",
    fix="Store the CA's certificate and key",
    may_raise=f"proxy-rejects IkadaConfigNotGenerated IkadaSlowPropagation calls-rejected {CALLS}",
)
def test_ca_has_the_wrong_key(mesh, folder, monitor, fault):
    """The certificates live for 20 seconds, which raises nothing while they are renewed."""
    ca = certificate(folder, "ca", is_ca=True)
    mesh.node.apply(*ca.secrets("ca"))
    mesh.node.apply(provided_ca("default", dpCert={"rotation": {"expiration": "20s"}}))
    wait_until(
        lambda: "mTLS" in mesh.node.get("/meshes/default/dataplane-insights/web"),
        "the proxy has a certificate",
    )
    monitor.wait_until_silent()
    # A user's write of this key would be rejected.
    wrong_key = secret("ca-key", certificate(folder, "other", is_ca=True).key.read_text())
    mesh.node.fetch("/_import", "POST", {"resources": [wrong_key]})
    fault.wait_until_reported()
    mesh.node.apply(*ca.secrets("ca"))
    fault.wait_until_cleared()

    permissive = provided_ca("default", mode="PERMISSIVE")
    mesh.node.apply(permissive)
    mesh.node.apply(plain_mesh(mtls={"backends": permissive["mtls"]["backends"]}))
    mesh.node.apply(plain_mesh())
