"""Faults of a single node, and of the resources that it stores."""

import contextlib
import os
import resource as limits
import shutil
from pathlib import Path

from bed import PORTS, Bed, Failure, Json, Node, faketime, http, resource, secret, shifted
from matrix import Steps, row


class OneNode(Bed):
    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.node = Node(folder, "cp")
        self.checked = [self.node]
        self.monitor([self.node])
        self.node.start()


@row(OneNode, "api-unreachable IkadaNodeDown", "journalctl -u ikada-cp")
def node_is_killed(bed: OneNode) -> Steps:
    bed.node.kill()
    yield
    bed.node.start()


@row(OneNode, "cloud-failing", "check its settings")
def route_53_is_unreachable(bed: OneNode) -> Steps:
    """tests/cloud_identity has an AWS that comes back."""
    before = bed.node.env
    route53 = {"ENABLED": "true", "HOSTED_ZONE_ID": "Z1", "REFRESH_INTERVAL": "1s"}
    aws = {
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{next(PORTS)}",
        "AWS_ACCESS_KEY_ID": "a",
        "AWS_SECRET_ACCESS_KEY": "b",
        "AWS_REGION": "eu-west-1",
    }
    bed.node.env = (
        before
        | aws
        | {f"KMESH_RUNTIME_AWS_ROUTE53_{name}": value for name, value in route53.items()}
    )
    bed.node.restart()
    yield
    bed.node.env = before
    bed.node.restart()


def fill(node: Node, leave: int) -> Path:
    file = node.disk / "filler"
    with file.open("wb") as filler:
        os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(node.disk).free - leave)
    return file


@row(OneNode, "disk-full IkadaDiskNearlyFull", "Free space")
def disk_is_nearly_full(bed: OneNode) -> Steps:
    filler = fill(bed.node, leave=10 << 20)
    yield
    filler.unlink()


@row(
    OneNode,
    "store-alarm writes-stopped disk-full IkadaStoreAlarm IkadaWritesStopped IkadaDiskNearlyFull",
    "Free space",
)
def disk_is_full(bed: OneNode) -> Steps:
    filler = fill(bed.node, leave=0)
    with contextlib.suppress(Failure):
        for number in range(50):
            http(
                f"{bed.node.api}/global-secrets/large",
                "PUT",
                secret("large", f"{number:200000}", mesh=None),
            )
    yield
    filler.unlink()
    bed.node.write_entries(1)


@row(OneNode, "disk-slow IkadaSlowDisk", "Move the data directory to a faster disk")
def disk_is_slow(bed: OneNode) -> Steps:
    bed.node.allow_slow_disk()
    bed.node.delay_syncs(80)
    bed.node.restart()
    bed.node.write_entries(110)
    yield
    del bed.node.env["LD_PRELOAD"]
    bed.node.restart()
    bed.node.write_entries(110)


@row(OneNode, "IkadaTooManyOpenFiles", "Raise `LimitNOFILE`")
def open_file_limit_is_low(bed: OneNode) -> Steps:
    assert bed.node.child
    used = int(
        bed.prometheus("query?query=max_over_time(process_open_fds[1h])")["result"][0]["value"][1]
    )
    soft, hard = limits.prlimit(bed.node.child.pid, limits.RLIMIT_NOFILE)
    limits.prlimit(bed.node.child.pid, limits.RLIMIT_NOFILE, (used + 4, hard))
    yield
    limits.prlimit(bed.node.child.pid, limits.RLIMIT_NOFILE, (soft, hard))


@row(OneNode, "no-backups", "Set backup.directory")
def backups_are_off(bed: OneNode) -> Steps:
    bed.node.restart(BACKUP_DIRECTORY="")
    yield
    bed.node.restart(BACKUP_DIRECTORY=bed.node.home / "backups")


@row(
    OneNode,
    "backup-failed IkadaBackupFailed IkadaBackupOld",
    "is mounted, has room, and can be written",
)
def backups_fail(bed: OneNode) -> Steps:
    bed.node.restart(BACKUP_INTERVAL="3s")
    folder = bed.node.home / "backups"
    shutil.rmtree(folder)
    folder.write_text("A file is in the way.")
    yield
    folder.unlink()
    yield
    bed.node.restart(BACKUP_INTERVAL="")


@row(OneNode, "open-port", "apiServer.authn.anonymousAccess")
def api_is_open(bed: OneNode) -> Steps:
    bed.node.restart(API_SERVER_HTTP_INTERFACE="0.0.0.0")
    yield
    bed.node.restart(API_SERVER_AUTHN_ANONYMOUS_ACCESS="read")
    yield
    bed.node.restart(API_SERVER_HTTP_INTERFACE="127.0.0.1", API_SERVER_AUTHN_ANONYMOUS_ACCESS="")


@row(OneNode, "clock-offset", "Synchronise both clocks")
def clock_of_the_client_is_wrong(bed: OneNode) -> Steps:
    bed.check_env = shifted("+5m")
    yield
    bed.check_env = {}


@row(
    OneNode,
    "peer-certificate-expired",
    "Check its clock",
    may="clock-offset server-certificate-expiring",
)
def clock_jumps_by_years(bed: OneNode) -> Steps:
    """A node looks at its certificates once a minute from its start, so the restart leaves that
    long until it renews them.
    """
    clock = bed.folder / "clock"
    usual = dict(bed.node.env)
    clock.write_text("+0")
    bed.node.env |= faketime() | {
        "FAKETIME_TIMESTAMP_FILE": str(clock),
        "FAKETIME_CACHE_DURATION": "1",
    }
    bed.node.restart()
    clock.write_text("+2y")
    yield
    clock.write_text("+0")
    yield
    bed.node.env = usual
    bed.node.restart()


@row(OneNode, "policy-no-effect", "or delete it")
def policy_selects_nothing(bed: OneNode) -> Steps:
    to = [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "1m"}}]
    policy = resource(
        "MeshTimeout",
        "idle",
        {"targetRef": {"kind": "Dataplane", "labels": {"app": "misspelt"}}, "to": to},
    )
    bed.node.apply(policy)
    yield
    bed.node.delete(policy)


def external_service(name: str, **more: object) -> Json:
    spec = {
        "match": {"type": "HostnameGenerator", "port": 80, "protocol": "tcp"},
        "endpoints": [{"address": "127.0.0.1", "port": 9}],
    }
    return resource("MeshExternalService", name, spec | {"direct": True} | more, mesh="secure")


def secure_mesh(name: str = "secure") -> Json:
    mtls = {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]}
    return {"type": "Mesh", "name": name, "mtls": mtls}


@row(OneNode, "vips-exhausted IkadaDerivationStopped", "ipam.meshExternalService.cidr")
def virtual_ips_run_out(bed: OneNode) -> Steps:
    services = [external_service(f"db-{number}") for number in range(3)]
    bed.node.restart(IPAM_MESH_EXTERNAL_SERVICE_CIDR="242.0.0.0/31")
    bed.node.apply(secure_mesh(), *services)
    yield
    bed.node.restart(IPAM_MESH_EXTERNAL_SERVICE_CIDR="")
    yield
    bed.node.delete(*services)


@row(
    OneNode,
    "derivation-stopped IkadaDerivationStopped",
    "Delete or narrow resources of the kind VirtualOutbound",
    may="proxy-offline service-down IkadaServiceDown IkadaProxiesOffline",
)
def host_names_exceed_the_budget(bed: OneNode) -> Steps:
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
    bed.node.apply({"type": "Mesh", "name": "large"}, *outbounds, large)
    yield
    bed.node.delete(*outbounds)
    yield
    bed.node.delete(large, {"type": "Mesh", "name": "large"})


def gateway(listener: Json, mesh: str = "secure") -> Json:
    selectors = [{"match": {"kuma.io/service": "edge"}}]
    return {
        "type": "MeshGateway",
        "mesh": mesh,
        "name": "edge",
        "selectors": selectors,
        "conf": {"listeners": [{"port": 8443} | listener]},
    }


@row(OneNode, "derivation-incomplete", "Change the listener's hostname", may="policy-no-effect")
def gateway_claims_a_foreign_name(bed: OneNode) -> Steps:
    listener = {"protocol": "HTTP", "crossMesh": True}
    bed.node.apply(
        secure_mesh(), secure_mesh("other"), gateway(listener | {"hostname": "login.example.org"})
    )
    yield
    bed.node.apply(gateway(listener | {"hostname": "login.mesh"}))
    yield
    bed.node.delete(gateway(listener))
