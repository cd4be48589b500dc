"""The tests share one mesh, and each leaves it with a control plane and two connected proxies."""

import contextlib
import json
import os
import socket
import stat
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.harness import (
    HUB,
    HubSidecar,
    Machine,
    apps,
    dataplane,
    fetch,
    free_port,
    inbound,
    paused,
    resource,
    run,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.hub import LOAD_ON_FIRST_USE, PROXY_USER

from .mesh import (
    CLOSED,
    PORTS,
    Mesh,
    cut_power,
    saved_file,
    status,
    wait_for_log,
    wait_until_saved,
)

pytestmark = pytest.mark.sandbox

OF_SERVERS = {"targetRef": {"kind": "Dataplane", "name": "servers"}}
MODULE = """package envoy.authz
default allow := false
allow if input.parsed_path[0] != "forbidden"
"""
NOT_WARM = "a cluster is not warm after"


@pytest.fixture(scope="module")
def mesh(hub: None, folder: Path) -> Mesh:
    return Mesh(folder)


@pytest.fixture
def spare(mesh: Mesh) -> Iterator[HubSidecar]:
    """A further proxy without any state, which is not started and gives up at its first failure."""
    described = dataplane("spare", HUB, [inbound("spare", free_port(), servicePort=1)])
    described["networking"]["admin"] = {"port": free_port()}
    proxy = HubSidecar(mesh.cp, described, "--retry-max-duration=0s")
    proxy.clear_home()
    proxy.renew_token()
    yield proxy
    cut_power(proxy)


def run_until_saved(proxy: HubSidecar) -> None:
    proxy.start()
    wait_until_saved(proxy, "identity_cert")
    proxy.stop()


def assert_does_not_start(proxy: HubSidecar, reason: str, *flags: str) -> None:
    cut_power(proxy)
    command = proxy.command
    proxy.command = [*command, *flags]
    proxy.launch()
    proxy.command = command
    wait_until(lambda: not proxy.is_running(), f"the proxy exits because of {reason!r}")
    assert reason in proxy.log.read_text()
    assert "reusing the bootstrap configuration" not in proxy.log.read_text()


def use_stored_dataplane(proxy: HubSidecar) -> None:
    proxy.node.apply_batch(proxy.dataplane)
    proxy.command.remove("--dataplane-file=dataplane.json")
    proxy.command.append(f"--name={proxy.name}")


def warming_clusters(proxy: HubSidecar) -> str:
    return proxy.admin("/config_dump?resource=dynamic_warming_clusters&mask=cluster.name")


@contextlib.contextmanager
def external_services(mesh: Mesh, *names: str) -> Iterator[None]:
    known = status(mesh.client)["known"]
    services = [mesh.external(name) for name in names]
    mesh.cp.apply_batch(*services)
    wait_until_equal(lambda: status(mesh.client)["known"], known + len(names))
    yield
    mesh.cp.delete_batch(*services)
    wait_until_equal(lambda: status(mesh.client)["known"], known)


def look_up_external(mesh: Mesh, name: str) -> str:
    host = f"{name}.extsvc.mesh.local"
    wait_until(lambda: mesh.client.resolve(host) != HUB, f"{host} has a virtual IP")
    return mesh.client.resolve(host)


@pytest.mark.short
def test_a_silent_name_server_does_not_delay_another_external_service(mesh: Mesh) -> None:
    with external_services(mesh, "silent", "pay"):
        look_up_external(mesh, "silent")
        wait_until(lambda: "silent" in warming_clusters(mesh.client), "the cluster warms")
        assert mesh.request(look_up_external(mesh, "pay"), 80) == "200"
        assert "silent" in warming_clusters(mesh.client)
        lines = mesh.client.log.read_text().splitlines()
        assert not [line for line in lines if NOT_WARM in line and "pay" in line]


def test_the_wait_for_a_silent_name_server_ends_and_holds_up_no_restart(mesh: Mesh) -> None:
    with external_services(mesh, "silent-too"):
        address = look_up_external(mesh, "silent-too")
        mesh.client.restart()
        assert mesh.call("web") == "200"
        assert mesh.request(address, 80) == "503"
        assert "silent-too" in warming_clusters(mesh.client)
        wait_for_log(mesh.client, NOT_WARM)


@pytest.mark.short
def test_an_unused_service_answers_during_its_first_health_check(mesh: Mesh) -> None:
    check = {"interval": "600s", "timeout": "600s", "http": {"path": "/hang"}}
    rule = {"targetRef": {"kind": "MeshService", "name": "books"}, "default": check}
    policy = resource("MeshHealthCheck", "books", {"to": [rule]})
    mesh.cp.apply_batch(policy)
    wait_until(lambda: "books" in warming_clusters(mesh.client), "the check has begun")
    assert mesh.call("books") == "200"
    assert "books" in warming_clusters(mesh.client)
    mesh.cp.delete_batch(policy)
    wait_until(lambda: "books" not in warming_clusters(mesh.client), "the check has gone")


@pytest.mark.short
def test_only_one_lookup_waits_for_a_control_plane_that_hangs(mesh: Mesh) -> None:
    mesh.client.log.write_text("")
    with paused(mesh.cp.pid):
        for service in PORTS:
            assert mesh.request(mesh.client.resolve(f"{service}.mesh"), 80) == "200"
    assert mesh.client.log.read_text().count("has not answered within") == 1


@pytest.mark.short
def test_machines_reboot_without_the_control_plane(mesh: Mesh, folder: Path) -> None:
    port = free_port()
    prometheus = {"type": "Prometheus", "prometheus": {"port": port, "path": "/metrics"}}
    rego = {"appendPolicies": [{"rego": {"inlineString": MODULE}}]}
    mesh.cp.apply_batch(
        resource("MeshMetric", "servers", OF_SERVERS | {"default": {"backends": [prometheus]}}),
        resource("MeshOPA", "servers", OF_SERVERS | {"default": rego}),
    )
    wait_until_saved(mesh.servers, "forbidden")
    # Envoy may accept the module before the inbound that uses it, and that takes a second write.
    wait_until_saved(mesh.servers, "ext_authz.v3.ExtAuthz")
    assert stat.S_IMODE(saved_file(mesh.servers).stat().st_mode) == 0o600

    def stale_metric() -> list[str]:
        lines = fetch(f"http://{HUB}:{port}/metrics").splitlines()
        return [one.split()[-1] for one in lines if one.startswith("ikada_dp_configuration_stale")]

    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.settimeout(60)
        systemd.bind(str(folder / "notify"))
        os.chmod(folder / "notify", 0o666)
        mesh.client.env["NOTIFY_SOCKET"] = str(folder / "notify")
        notifications = iter(lambda: systemd.recv(4096).decode().strip(), "")
        with mesh.outage():
            for proxy in (mesh.servers, mesh.client):
                cut_power(proxy)
                proxy.launch()
            for proxy in (mesh.servers, mesh.client):
                proxy.wait_until_ready()
                assert status(proxy)["stale"]
                wait_for_log(proxy, "the configuration is stale")
            assert any("STATUS=the configuration is stale" in one for one in notifications)
            assert mesh.call("web") == "200"
            assert mesh.call("web", "/forbidden") == "403"
            assert mesh.call("cart") == "200", "a first use fails"
            assert mesh.call_outside() == "200"
            assert mesh.request(HUB, PORTS["web"]) == "200", "a call by address has no mTLS"
            without_sidecar = socket.create_connection((HUB, PORTS["web"]))
            with without_sidecar, pytest.raises(ConnectionError):
                apps.call(without_sidecar)
            wait_until_equal(stale_metric, ["1"])
        assert "STATUS=" in notifications
    assert stale_metric() == ["0"]
    assert mesh.call("stock") == "200"


def test_a_restart_and_a_reload_need_no_answer_from_a_control_plane_that_hangs(mesh: Mesh) -> None:
    with paused(mesh.cp.pid):
        mesh.client.restart()
        old = mesh.client.envoy_pid()
        mesh.client.reload()
        assert mesh.client.envoy_pid() != old
        assert status(mesh.client)["stale"]
        assert mesh.call("web") == "200"
    mesh.wait_until_connected()


def test_a_proxy_starts_if_it_gets_its_bootstrap_but_no_xds(mesh: Mesh, spare: HubSidecar) -> None:
    run_until_saved(spare)
    mesh.cp.restart(BOOTSTRAP_SERVER_PARAMS_XDS_PORT=free_port())
    spare.start()
    assert status(spare)["stale"]
    wait_for_log(spare, "has sent no configuration")
    mesh.cp.restart(BOOTSTRAP_SERVER_PARAMS_XDS_PORT="")
    mesh.wait_until_connected()


def test_a_denial_is_saved_while_envoy_rejects_a_listener(mesh: Mesh) -> None:
    def patch(port: int, value: object) -> object:
        match = {"name": f"inbound:{HUB}:{port}"}
        return {"listener": {"operation": "Patch", "match": match, "value": json.dumps(value)}}

    unknown = [patch(PORTS["cart"], {"listenerFilters": [{"name": "unknown-filter"}]})]
    spec = OF_SERVERS | {"default": {"appendModifications": unknown}}
    broken = resource("MeshProxyPatch", "broken", spec)
    client = {"kind": "MeshSubset", "tags": {"kuma.io/service": "client"}}
    rule = {"targetRef": client, "default": {"action": "Deny"}}
    denial = resource("MeshTrafficPermission", "denial", OF_SERVERS | {"from": [rule]})
    mesh.cp.apply_batch(broken)
    wait_for_log(mesh.servers, "unknown-filter")
    mesh.cp.apply_batch(denial)
    wait_until_saved(mesh.servers, "spiffe://default/client")
    wait_until_equal(lambda: mesh.call("web"), "403")
    with mesh.outage():
        mesh.servers.restart()
        assert mesh.call("web") == "403"
        # Without the last good listener it would be 503, and without the denial 200.
        assert mesh.call("cart") == "403"
    mesh.cp.delete_batch(broken, denial)
    wait_until_equal(lambda: mesh.call("web"), "200")


def newer_envoy(folder: Path, otherwise: str) -> Path:
    """Writes a script that reports another build, and runs this command for all else."""
    envoy = folder / "other-envoy"
    version = "envoy  version: abc/1.39.0/Clean/RELEASE/BoringSSL"
    envoy.write_text(f'#!/bin/sh\n[ "$1" != --version ] || exec echo "{version}"\n{otherwise}\n')
    envoy.chmod(0o755)
    return envoy


def test_another_envoy_and_other_flags_start_from_the_file(
    mesh: Mesh, spare: HubSidecar, folder: Path
) -> None:
    spare.command.append("--hot-restart")
    run_until_saved(spare)
    envoy = newer_envoy(folder, f'exec {folder}/envoy "$@"')
    spare.command += [f"--binary-path={envoy}", "--strict-inbound-ports=false"]

    with mesh.outage():
        spare.start()
        assert status(spare)["stale"]

    overview = "/meshes/default/dataplanes/spare/_overview"
    wait_until(lambda: "abc/1.39.0" in mesh.cp.fetch(overview), "the proxy reloads by itself")


def test_a_file_that_does_not_fit_is_not_used(mesh: Mesh, spare: HubSidecar, folder: Path) -> None:
    # The saved configuration must also fit the next temporary work directory.
    spare.command.remove(f"--work-dir={spare.work_dir}")
    run_until_saved(spare)
    spare.renew_token()
    claims = {"mesh": "default", "name": "other", "validFor": "1h"}
    (spare.home / "other").write_text(mesh.cp.fetch("/tokens/dataplane", "POST", claims))
    envoy = newer_envoy(folder, "echo 'unknown field' >&2; exit 1")
    file = saved_file(spare)
    with mesh.outage():
        assert_does_not_start(spare, "another token identity", "--dataplane-token-file=other")
        assert_does_not_start(spare, "another work directory", f"--work-dir={spare.work_dir}")
        assert_does_not_start(spare, "another control plane", f"--cp-address=https://{HUB}:1")
        assert_does_not_start(spare, "rejects the bootstrap", f"--binary-path={envoy}")
        own = spare.dataplane
        spare.dataplane = own | {"labels": {"team": "other"}}
        assert_does_not_start(spare, "another Dataplane")
        spare.dataplane = own | {"networking": own["networking"] | {"address": "10.77.0.99"}}
        assert_does_not_start(spare, "another address")
        spare.dataplane = own
        whole = file.read_bytes()
        file.write_bytes(whole[:-1])
        assert_does_not_start(spare, "it is damaged")
        file.write_bytes(whole)
        for _ in range(2):
            cut_power(spare)
            spare.start()
        assert_does_not_start(spare, "a machine with another id", "--machine-id-file=other")
        assert not file.exists()


def test_the_flag_turns_saving_off_and_removes_the_keys(spare: HubSidecar) -> None:
    run_until_saved(spare)
    spare.command.append("--save-configuration=false")
    spare.start()
    spare.stop()
    assert not saved_file(spare).exists()


def test_a_revoked_proxy_loses_its_file(mesh: Mesh, spare: HubSidecar) -> None:
    run_until_saved(spare)
    mesh.cp.ctl("token", "revoke", "--file", spare.token)
    assert_does_not_start(spare, "token is revoked")
    assert not saved_file(spare).exists()


def test_a_deleted_dataplane_is_no_outage(mesh: Mesh, spare: HubSidecar) -> None:
    use_stored_dataplane(spare)
    # This proxy is not transparent, which only the control plane knows.
    spare.load_services(LOAD_ON_FIRST_USE)
    run_until_saved(spare)
    mesh.cp.delete_batch(spare.dataplane)
    assert_does_not_start(spare, "does not exist yet")
    assert not saved_file(spare).exists()


def test_a_full_disk_leaves_no_outdated_file(mesh: Mesh, spare: HubSidecar) -> None:
    state = saved_file(spare).parent
    state.mkdir()
    with contextlib.ExitStack() as stack:
        run("mount", "-t", "tmpfs", "-o", f"size=1m,uid={PROXY_USER}", "tmpfs", state)
        stack.callback(run, "umount", "--lazy", state)
        run_until_saved(spare)
        # The second name keeps the old file's space in use.
        (state / "link").hardlink_to(saved_file(spare))
        with pytest.raises(OSError, match="No space"):
            (state / "filler").write_bytes(bytes(1 << 20))
        spare.start()
        wait_for_log(spare, "cannot save the configuration")
        assert not saved_file(spare).exists()
        (state / "filler").unlink()
        wait_until_saved(spare, "identity_cert")


def test_a_stored_transparent_dataplane_loads_on_first_use(mesh: Mesh) -> None:
    machine = Machine(mesh.cp, "stored")
    ports = {"redirectPortInbound": 15006, "redirectPortOutbound": 15001}
    machine.dataplane["networking"]["transparentProxying"] = ports
    machine.command.remove("--transparent-proxy")
    use_stored_dataplane(machine)
    machine.load_services(LOAD_ON_FIRST_USE)
    machine.start()
    wait_for_log(machine, "serving DNS")
    assert status(machine)["loaded"] == 0
    machine.resolve("web.svc.mesh.local")
    wait_until_equal(lambda: status(machine)["loaded"], 1)
    machine.stop()


def test_an_expired_certificate_leaves_only_what_needs_none(mesh: Mesh) -> None:
    lifetime = 6
    changed = mesh.cp.get("/meshes/default")
    changed["mtls"]["backends"][0]["dpCert"] = {"rotation": {"expiration": f"{lifetime}s"}}
    match = {"type": "IP", "value": HUB, "protocol": "tcp", "port": mesh.outside_port}
    only_outside = {"passthroughMode": "Matched", "appendMatch": [match]}
    mesh.cp.apply_batch(changed, resource("MeshPassthrough", "one", {"default": only_outside}))
    mesh.servers.start_cold()
    mesh.client.start_cold()
    wait_until_equal(lambda: mesh.call("web"), "200")
    with mesh.outage():
        time.sleep(lifetime + 1)
        for proxy in (mesh.servers, mesh.client):
            cut_power(proxy)
            proxy.start()
            wait_for_log(proxy, "a saved certificate has expired")
            assert "kuma://kuma.io/service" not in proxy.admin("/certs")
            assert "initial fetch timed out" not in proxy.log.read_text()
        assert mesh.call_outside() == "200"
        assert mesh.call("web") == "503"
        application = mesh.servers.dataplane["networking"]["inbound"][0]["servicePort"]
        assert mesh.request(HUB, application) == CLOSED, "the MeshPassthrough does not apply"
        with pytest.raises(OSError):
            fetch(f"http://{HUB}:{PORTS['web']}")
    wait_until_equal(lambda: mesh.call("web"), "200")
