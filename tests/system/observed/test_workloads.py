"""What the tools say about three workloads of one machine, of which two only call.

The tests run in order.
"""

import json
from pathlib import Path

import pytest

from tests.system.harness import (
    GuardedMachine,
    Json,
    Node,
    WorkloadSidecar,
    apps,
    inbound,
    resource,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.hub import start_mtls_node

pytestmark = [pytest.mark.short, pytest.mark.sandbox]

REDIS = 6379
MEMCACHED = 11211
OK = "200 ok"
DENIED = "403 RBAC: access denied"


class Mesh:
    """`cache` has two ports. `batch` calls one of them, and `reports` the other."""

    def __init__(self, folder: Path) -> None:
        self.cp: Node = start_mtls_node(folder, "Exclusive")
        self.machine = GuardedMachine(self.cp, "host", whole_machine=False)
        self.cache = self.machine.add_workload("cache", unit="cache.service")
        self.batch = self.machine.add_workload("batch", user=2001)
        self.reports = self.machine.add_workload("reports", user=2002)

        ports = (REDIS, MEMCACHED)
        self.cache.dataplane["networking"]["inbound"] = [inbound("cache", port) for port in ports]
        for port in ports:
            self.cache.member.serve("cache", apps.answer_briefly, port)
        for sidecar in (self.cache, self.batch, self.reports):
            sidecar.dataplane["labels"]["kuma.io/workload"] = sidecar.name
            claims = {"mesh": "default", "workload": sidecar.name, "validFor": "24h"}
            sidecar.token.write_text(self.cp.fetch("/tokens/dataplane", "POST", claims))
            sidecar.start()

        wait_until_equal(lambda: call(self.batch, MEMCACHED), OK, "batch reaches its port")
        wait_until_equal(lambda: call(self.reports, REDIS), OK, "reports reaches its port")

    def read(self, *command: str) -> Json:
        return dict(json.loads(self.cp.ctl(*command, "-o", "json", check=False)))

    def outcomes(self) -> list[str]:
        clients = (self.batch, self.reports)
        return [call(client, port) for client in clients for port in (REDIS, MEMCACHED)]


def call(client: WorkloadSidecar, port: int) -> str:
    try:
        address = client.member.resolve("cache.svc.mesh.local")
        with client.member.connect(address, port) as stream:
            return apps.call(stream)
    except (OSError, AssertionError) as error:
        return repr(error)


@pytest.fixture(scope="module")
def mesh(hub: None, folder: Path) -> Mesh:
    return Mesh(folder)


def test_inspect_lists_the_workloads_of_the_machine(mesh: Mesh) -> None:
    address = mesh.machine.address
    expected = (
        "MACHINE ZONE PROXY SERVICE PORTS STATUS PROCESSES "
        f"{address} default batch batch - Online user 2001 "
        f"{address} default cache cache 6379,11211 Online unit cache.service "
        f"{address} default reports reports - Online user 2002"
    )

    wait_until_equal(lambda: mesh.cp.ctl_exiting(0, "inspect", "machines"), expected)
    assert mesh.cp.ctl("inspect", "dataplanes").count(f"shares the machine {address}") == 3


def test_the_mesh_offers_no_port_of_a_service_that_only_calls(mesh: Mesh) -> None:
    services = mesh.cp.get("/meshes/default/meshservices")["items"]
    ports = mesh.cp.get("/meshes/default/dataplanes/batch/_ports?direction=inbound")["ports"]
    check = mesh.cp.ctl("check", check=False, with_stderr=True)

    assert [service["name"] for service in services] == ["cache"]
    assert ports == []
    for text in ("batch", "reports", "49151"):
        assert text not in check


def test_top_the_map_and_why_know_a_service_that_only_calls(mesh: Mesh) -> None:
    def callers_in_top() -> list[str]:
        call(mesh.batch, MEMCACHED)
        return [row["client"]["name"] for row in mesh.read("top", "--client", "batch")["clients"]]

    def callers_in_the_map() -> list[str]:
        call(mesh.batch, MEMCACHED)
        return [edge["from"] for edge in mesh.cp.get("/meshes/default/_service-map")["edges"]]

    wait_until_equal(callers_in_top, ["batch"])
    wait_until(lambda: "service/default/batch" in callers_in_the_map(), "the map has the calls")
    top = mesh.cp.ctl_exiting(0, "top", "batch")

    assert "batch (user 2001), cache (unit cache.service), reports (user 2002)" in top
    assert "49151" not in top
    assert "ALLOWED" in mesh.cp.ctl_exiting(0, "why", "batch", f"cache:{MEMCACHED}")
    assert "has no port" in mesh.cp.ctl("why", "reports", "batch", check=False)


def test_tune_permissions_opens_only_the_ports_that_were_called(mesh: Mesh) -> None:
    report = mesh.read("tune", "permissions")
    shadow = mesh.cp.ctl_exiting(0, "tune", "permissions", "--shadow")
    mesh.cp.ctl("tune", "permissions", "--enforce", "--accept-risks", "--wait")

    called = {one["client"]: one["ports"] for one in report["calls"]}
    assert called == {"batch": [MEMCACHED], "reports": [REDIS]}
    assert not any("batch" in note for note in report["notes"])
    assert '"observed-cache-11211" Created' in shadow
    assert "deprecated" not in shadow
    wait_until_equal(mesh.outcomes, [DENIED, OK, OK, DENIED])


def test_a_permission_names_such_a_service_by_its_mesh_identity(mesh: Mesh) -> None:
    batch = {"spiffeID": {"type": "Exact", "value": "spiffe://apps.example.org/workload/batch"}}
    redis = {"kind": "Dataplane", "labels": {"app": "cache"}, "sectionName": str(REDIS)}
    permission = {"targetRef": redis, "rules": [{"default": {"allow": [batch]}}]}
    bundled = {"autogenerate": {"enabled": True}, "insecureAllowSelfSigned": True}
    identity = {
        "selector": {"dataplane": {"matchLabels": {}}},
        "spiffeID": {"trustDomain": "apps.example.org"},
        "provider": {"type": "Bundled", "bundled": bundled},
    }

    mesh.cp.apply_batch(resource("MeshTrafficPermission", "batch", permission))
    mesh.cp.apply_batch(resource("MeshIdentity", "apps", identity))

    wait_until_equal(mesh.outcomes, [OK, DENIED, DENIED, DENIED])
