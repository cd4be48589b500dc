"""Faults of a single node, and of the resources that it stores."""

import contextlib
import os
import resource as limits
import shutil
import signal

import grpc  # type: ignore[import-untyped]
import pytest

from tests.system.harness import Failure, Json, free_port, installed_mesh, request, resource, secret

from .clocks import shifted
from .disks import allow_slow_disk, delay_syncs, fill_disk, write_entries
from .matrix import row
from .resources import external_service, gateway

pytestmark = pytest.mark.sandbox(renew_after_failure=True)
ADS = "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources"


@row("api-unreachable IkadaNodeDown IkadaControlPlaneDown", fix="journalctl -u ikada-cp")
def test_node_is_killed(node, fault):
    node.kill()
    fault.wait_until_reported()
    node.start()
    fault.wait_until_cleared()


@row("cloud-failing", fix="check its settings")
def test_route_53_is_unreachable(node, fault):
    """tests/system/cloud_identity has an AWS that comes back."""
    before = node.env
    route53 = {"ENABLED": "true", "HOSTED_ZONE_ID": "Z1", "REFRESH_INTERVAL": "1s"}
    aws = {
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{free_port()}",
        "AWS_ACCESS_KEY_ID": "a",
        "AWS_SECRET_ACCESS_KEY": "b",
        "AWS_REGION": "eu-west-1",
    }
    node.env = (
        before
        | aws
        | {f"KMESH_RUNTIME_AWS_ROUTE53_{name}": value for name, value in route53.items()}
    )
    node.restart()
    fault.wait_until_reported()
    node.env = before
    node.restart()
    fault.wait_until_cleared()


@row("store-quota IkadaStoreNearQuota", fix="Delete resources that are not needed")
def test_store_is_above_its_quota(node, fault):
    fillers = [secret(f"filler-{number}", "x" * 600_000, mesh=None) for number in range(3)]
    node.apply(*fillers[:2])
    node.restart(STORE_QUOTA_BYTES=str(2 << 20))
    with pytest.raises(Failure, match="quota of 2 MiB"):
        node.apply(fillers[2])
    fault.wait_until_reported()
    node.delete(*fillers[:2])
    fault.wait_until_cleared()
    node.restart(STORE_QUOTA_BYTES="0")


@row("disk-full IkadaDiskNearlyFull", fix="Free space")
def test_disk_is_nearly_full(node, fault):
    filler = fill_disk(node, leave=10 << 20)
    fault.wait_until_reported()
    filler.unlink()
    fault.wait_until_cleared()


@row(
    "store-alarm writes-stopped disk-full IkadaStoreAlarm IkadaWritesStopped IkadaDiskNearlyFull",
    fix="Free space",
    may_raise="IkadaClusterDegraded",
)
def test_disk_is_full(node, fault):
    filler = fill_disk(node, leave=0)
    with contextlib.suppress(Failure):
        for number in range(50):
            node.fetch(
                "/global-secrets/large", "PUT", secret("large", f"{number:200000}", mesh=None)
            )
    fault.wait_until_reported()
    filler.unlink()
    write_entries(node, 1)
    fault.wait_until_cleared()


@row("disk-slow IkadaSlowDisk", fix="Move the data directory to a faster disk")
def test_disk_is_slow(node, fault):
    allow_slow_disk(node)
    delay_syncs(node, 80)
    node.restart()
    write_entries(node, 110)
    fault.wait_until_reported()
    del node.env["LD_PRELOAD"]
    node.restart()
    write_entries(node, 110)
    fault.wait_until_cleared()


@row("IkadaTooManyOpenFiles", fix="Raise `LimitNOFILE`")
def test_open_file_limit_is_low(node, monitor, fault):
    used = int(monitor.query("max_over_time(process_open_fds[1h])")[0]["value"][1])
    soft, hard = limits.prlimit(node.pid, limits.RLIMIT_NOFILE)
    limits.prlimit(node.pid, limits.RLIMIT_NOFILE, (used + 4, hard))
    fault.wait_until_reported()
    limits.prlimit(node.pid, limits.RLIMIT_NOFILE, (soft, hard))
    fault.wait_until_cleared()


@row("node-overloaded IkadaNodeOverloaded", fix="raise dpServer.newStreamsPerSecond")
def test_proxies_arrive_faster_than_the_rate_limit(node, fault):
    """Streams stand for the proxies. They wait before the node reads a request."""
    node.restart(DP_SERVER_NEW_STREAMS_PER_SECOND=1)
    claims = {"mesh": "default", "name": "web", "validFor": "1h"}
    token = node.fetch("/tokens/dataplane", "POST", claims)
    trust = grpc.ssl_channel_credentials(node.ca.read_bytes())
    own_connection = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]

    with contextlib.ExitStack() as stack:
        for _ in range(100):
            channel = grpc.secure_channel(f"127.0.0.1:{node.dp_port}", trust, own_connection)
            stack.callback(channel.close)
            call = channel.stream_stream(ADS)(iter(()), metadata=[("authorization", token)])
            stack.callback(call.cancel)
        fault.wait_until_reported()

        assert "proxies wait for it" in node.ctl("cluster", "status", "--check")
        assert request(f"{node.diagnostics}/ready").ok

    fault.wait_until_cleared()
    node.restart(DP_SERVER_NEW_STREAMS_PER_SECOND="")


@row("no-backups", fix="Set backup.directory")
def test_backups_are_off(node, fault):
    node.restart(BACKUP_INTERVAL="0s")
    fault.wait_until_reported()
    node.restart(BACKUP_INTERVAL="")
    fault.wait_until_cleared()


@row(
    "backup-failed IkadaBackupFailed IkadaBackupOld", fix="is mounted, has room, and can be written"
)
def test_backups_fail(node, fault):
    node.restart(BACKUP_INTERVAL="3s")
    backups = node.home / "backups"
    shutil.rmtree(backups)
    backups.write_text("A file is in the way.")
    fault.wait_until_reported()
    backups.unlink()
    fault.wait_until_cleared()
    node.restart(BACKUP_INTERVAL="")


@row("reload-failed", fix="reload the node again")
def test_reload_fails(node, fault):
    settings = node.home / "cp.yaml"
    settings.write_text("{}")
    usual = node.command
    node.command = [*usual, "--config-file", settings]
    node.restart()

    settings.write_text("log: {levle: info}")
    os.kill(node.pid, signal.SIGHUP)
    fault.wait_until_reported()
    settings.write_text("{}")
    os.kill(node.pid, signal.SIGHUP)
    fault.wait_until_cleared()
    node.command = usual


@row("open-port", fix="apiServer.authn.anonymousAccess")
def test_api_is_open(node, fault):
    node.restart(
        API_SERVER_HTTP_INTERFACE="0.0.0.0",
        API_SERVER_AUTHN_ANONYMOUS_ACCESS="write",
        ACCESS_TYPE="static",
    )
    fault.wait_until_reported()
    node.restart(API_SERVER_AUTHN_ANONYMOUS_ACCESS="read")
    fault.wait_until_cleared()
    node.restart(
        API_SERVER_HTTP_INTERFACE="127.0.0.1", API_SERVER_AUTHN_ANONYMOUS_ACCESS="", ACCESS_TYPE=""
    )


@row("clock-offset", fix="Synchronise both clocks")
def test_clock_of_the_client_is_wrong(node, monitor, fault):
    monitor.check_env = shifted("+5m")
    fault.wait_until_reported()
    monitor.check_env = {}
    fault.wait_until_cleared()


@row("policy-no-effect", fix="or delete it")
def test_policy_selects_nothing(node, fault):
    to = [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "1m"}}]
    policy = resource(
        "MeshTimeout",
        "idle",
        {"targetRef": {"kind": "Dataplane", "labels": {"app": "misspelt"}}, "to": to},
    )
    node.apply(policy)
    fault.wait_until_reported()
    node.delete(policy)
    fault.wait_until_cleared()


@row("permission-any-namespace", fix="Name the clients' namespace", may_raise="policy-no-effect")
def test_permission_allows_a_label_in_any_namespace(node, fault):
    clients = {"kind": "MeshSubset", "tags": {"app": "client"}}
    spec = {"from": [{"targetRef": clients, "default": {"action": "Allow"}}]}
    permission = resource("MeshTrafficPermission", "by-label", spec)
    permission["labels"] = {"k8s.kuma.io/namespace": "kuma-system"}
    node.apply(permission)
    fault.wait_until_reported()
    node.delete(permission)
    fault.wait_until_cleared()


@row("vips-exhausted IkadaDerivationStopped", fix="ipam.meshExternalService.cidr")
def test_virtual_ips_run_out(node, fault):
    services = [external_service(f"db-{number}") for number in range(3)]
    node.restart(IPAM_MESH_EXTERNAL_SERVICE_CIDR="242.0.0.0/31")
    node.apply(installed_mesh("secure"), *services)
    fault.wait_until_reported()
    node.restart(IPAM_MESH_EXTERNAL_SERVICE_CIDR="")
    fault.wait_until_cleared()
    node.delete(*services)


@row(
    "derivation-stopped IkadaDerivationStopped",
    fix="Delete or narrow resources of the kind VirtualOutbound",
    may_raise="proxy-offline service-down IkadaServiceDown IkadaProxiesOffline",
)
def test_host_names_exceed_the_budget(node, fault):
    def outbound(number: int) -> Json:
        parameters = [{"name": "service", "tagKey": "kuma.io/service"}, {"name": "note"}]
        conf = {"host": f"{{{{.service}}}}.n{number}", "port": "80", "parameters": parameters}
        return {
            "type": "VirtualOutbound",
            "mesh": "large",
            "name": f"n{number}",
            "selectors": [{"match": {"kuma.io/service": "*"}}],
            "conf": conf,
        }

    networking = {
        "address": "127.0.0.2",
        "inbound": [{"port": 80, "tags": {"kuma.io/service": "large", "note": "x" * 800_000}}],
    }
    large = {"type": "Dataplane", "mesh": "large", "name": "large", "networking": networking}
    outbounds = list(map(outbound, range(50)))
    node.apply({"type": "Mesh", "name": "large"}, *outbounds, large)
    fault.wait_until_reported()
    node.delete(*outbounds)
    fault.wait_until_cleared()
    node.delete(large, {"type": "Mesh", "name": "large"})


@row("derivation-incomplete", fix="Change the listener's hostname", may_raise="policy-no-effect")
def test_gateway_claims_a_foreign_name(node, fault):
    listener = {"protocol": "HTTP", "crossMesh": True}
    node.apply(
        installed_mesh("secure", meshServices={"mode": "Disabled"}),
        installed_mesh("other", meshServices={"mode": "Disabled"}),
        gateway(listener | {"hostname": "login.example.org"}),
    )
    fault.wait_until_reported()
    node.apply(gateway(listener | {"hostname": "login.mesh"}))
    fault.wait_until_cleared()
    node.delete(gateway(listener))
