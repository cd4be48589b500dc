"""The workloads of one machine call each other under their permissions, at any of its addresses.

The mesh is strict. Only `shop` may call `db`, whose application answers with its client's address.
"""

import contextlib
import itertools
import json
import os
import socket
import stat
import threading
from pathlib import Path

import pytest

from tests.system.harness import (
    GuardedMachine,
    Json,
    Node,
    apps,
    inbound,
    ip,
    resource,
    run,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.hub import PROXY_USER, start_mtls_node
from tests.system.harness.machine import WorkloadSidecar
from tests.system.harness.members import Member, family_of

pytestmark = pytest.mark.sandbox

DB = 5432
# The application of this port listens only on IPv4.
IPV4_ONLY = 5433
# This inbound has the service address 127.0.0.1, and its application listens on ::1 too.
ON_LOOPBACK = 5434
WEB = 8080
# No node can see a connection from this address, as with the bridge of a container engine.
UNPROVEN = "172.17.0.1"
NOBODY = 65534
users = itertools.count(2001)


def tell_client_address(_: str, stream: socket.socket) -> None:
    while stream.recv(100):
        stream.sendall(stream.getpeername()[0].removeprefix("::ffff:").encode())


def ask(stream: socket.socket) -> str:
    """Returns the address that the application sees, or nothing if the call is closed."""
    with contextlib.suppress(ConnectionError):
        stream.sendall(b"who am I?\n")
        answer = stream.recv(100)
        # Envoy answers plain text with a TLS alert.
        return "" if answer.startswith(b"\x15") else answer.decode()
    return ""


def seen_as(caller: Member, address: str, port: int = DB, source: str = "") -> str:
    with caller.socket(family_of(address)) as stream, contextlib.suppress(ConnectionError):
        if source:
            stream.bind((source, 0))
        stream.connect((address, port))
        return ask(stream)
    return ""


def permission(service: str, *clients: str) -> Json:
    allow = [{"spiffeID": {"type": "Exact", "value": f"spiffe://default/{it}"}} for it in clients]
    target = {"kind": "Dataplane", "labels": {"app": service}}
    spec = {"targetRef": target, "rules": [{"default": {"allow": allow}}]}
    return resource("MeshTrafficPermission", service, spec)


def add(machine: GuardedMachine, name: str, *inbounds: Json) -> WorkloadSidecar:
    workload = machine.add_workload(name, "--hot-restart", user=next(users))
    if inbounds:
        workload.dataplane["networking"]["inbound"] = list(inbounds)
    return workload


def counter(sidecar: WorkloadSidecar, pattern: str) -> int:
    lines = sidecar.admin(f"/stats?filter={pattern}").splitlines()
    return sum(int(line.split()[-1]) for line in lines)


def give_order(sidecar: WorkloadSidecar, order: str) -> str:
    """Does what `join` and `leave` do, and returns the sidecar's step."""
    with socket.socket(socket.AF_UNIX) as stream:
        stream.connect(str(sidecar.work_dir / "ikada-stages.sock"))
        stream.sendall(json.dumps(order).encode())
        stream.shutdown(socket.SHUT_WR)
        return str(json.load(stream.makefile())["Ok"]["step"])


@pytest.fixture(scope="module")
def node(hub: None, folder: Path) -> Node:
    node = start_mtls_node(folder, "Exclusive")
    node.delete_batch(resource("MeshTrafficPermission", "all", {}))
    node.apply_batch(*(permission(service, "shop") for service in ("db", "queue", "detour")))
    return node


@pytest.fixture(scope="module")
def machine(node: Node) -> GuardedMachine:
    machine = GuardedMachine(node, "host", whole_machine=False)
    with machine.network():
        ip(f"address add {UNPROVEN}/32 dev lo")
    return machine


@pytest.fixture(scope="module")
def db(machine: GuardedMachine) -> WorkloadSidecar:
    db = add(
        machine,
        "db",
        inbound("db", DB, "tcp"),
        inbound("db", IPV4_ONLY, "tcp"),
        inbound("db", ON_LOOPBACK, "tcp", serviceAddress="127.0.0.1"),
        inbound("db", WEB),
    )
    db.member.serve("db", tell_client_address, DB)
    db.member.serve("db", tell_client_address, IPV4_ONLY, "0.0.0.0")
    for address in ("127.0.0.1", "::1"):
        db.member.serve("db", tell_client_address, ON_LOOPBACK, address)
    db.member.serve("db", port=WEB)
    db.start()
    return db


def start_caller(machine: GuardedMachine, name: str) -> WorkloadSidecar:
    caller = add(machine, name)
    caller.start()

    def calls_with_mtls() -> bool:
        seen_as(caller.member, UNPROVEN)
        return (UNPROVEN, DB) in caller.listeners()

    wait_until(calls_with_mtls, f"{name} knows its machine's addresses")
    return caller


@pytest.fixture(scope="module")
def shop(machine: GuardedMachine, db: WorkloadSidecar) -> WorkloadSidecar:
    shop = start_caller(machine, "shop")
    wait_until(lambda: seen_as(shop.member, UNPROVEN), "db knows its machine's addresses")
    return shop


@pytest.fixture(scope="module")
def reports(machine: GuardedMachine, shop: WorkloadSidecar) -> WorkloadSidecar:
    return start_caller(machine, "reports")


@pytest.fixture(scope="module")
def addresses(machine: GuardedMachine) -> list[str]:
    return ["127.0.0.1", "127.0.1.1", "::1", machine.address, machine.ipv6_address, UNPROVEN]


@pytest.mark.short
def test_the_application_sees_a_permitted_neighbour_as_it_sees_its_own_processes(
    db: WorkloadSidecar, shop: WorkloadSidecar, addresses: list[str]
) -> None:
    before = counter(shop, f"by_address_db_{DB}.ssl.handshake$")

    seen = {address: seen_as(shop.member, address) for address in addresses}

    assert seen == {address: seen_as(db.member, address) for address in addresses}
    assert seen["127.0.0.1"] == "127.0.0.1"
    assert seen["::1"] == "::1"
    assert counter(shop, f"by_address_db_{DB}.ssl.handshake$") == before + len(addresses)


@pytest.mark.short
def test_no_other_process_reaches_the_application_at_any_address(
    machine: GuardedMachine, reports: WorkloadSidecar, addresses: list[str]
) -> None:
    for caller in (reports.member, machine.member(NOBODY), machine.member(0)):
        for address in (*addresses, "127.0.0.2", "0.0.0.0"):
            assert seen_as(caller, address) == "", (caller.uid, address)


def test_the_source_of_a_sidecars_own_calls_exempts_nobody(
    machine: GuardedMachine, shop: WorkloadSidecar, reports: WorkloadSidecar
) -> None:
    assert seen_as(shop.member, machine.address, source="127.0.0.6") == "127.0.0.6"

    for caller in (reports.member, machine.member(NOBODY)):
        for address in ("127.0.0.1", machine.address):
            assert seen_as(caller, address, source="127.0.0.6") == "", (caller.uid, address)


def test_a_call_by_name_to_a_neighbour_obeys_its_permissions(
    shop: WorkloadSidecar, reports: WorkloadSidecar
) -> None:
    def status(caller: WorkloadSidecar) -> str:
        with caller.member.connect(caller.member.resolve("db.svc.mesh.local"), WEB) as stream:
            return apps.call(stream)[:3]

    wait_until_equal(lambda: status(shop), "200", "shop's call")
    wait_until_equal(lambda: status(reports), "403", "the call of reports")


def test_an_http_application_learns_the_identity_of_a_loopback_client(
    shop: WorkloadSidecar,
) -> None:
    with shop.member.connect("127.0.0.1", WEB) as stream:
        assert "URI=spiffe://default/shop" in apps.call(stream)


def test_a_client_of_localhost_can_fall_back_to_ipv4(shop: WorkloadSidecar) -> None:
    with pytest.raises(ConnectionRefusedError):
        shop.member.connect("::1", IPV4_ONLY)

    assert seen_as(shop.member, "127.0.0.1", IPV4_ONLY) == "127.0.0.1"


def test_a_service_address_of_ipv4_keeps_the_source_of_an_ipv6_loopback_client(
    shop: WorkloadSidecar, reports: WorkloadSidecar
) -> None:
    for address in ("127.0.0.1", "::1"):
        assert seen_as(shop.member, address, ON_LOOPBACK) == address
        assert seen_as(reports.member, address, ON_LOOPBACK) == ""


def test_why_sends_a_loopback_call_under_the_callers_permissions(
    node: Node, reports: WorkloadSidecar
) -> None:
    def answer(client: str) -> str:
        return node.ctl("why", client, f"127.0.0.1:{WEB}", "--send", check=False, with_stderr=True)

    assert "200" in answer("shop")
    assert "403" in answer("reports")


def test_only_its_own_sidecar_probes_and_scrapes_an_application(
    node: Node, machine: GuardedMachine, reports: WorkloadSidecar
) -> None:
    requests: list[str] = []

    def serve_metrics(_: str, stream: socket.socket) -> None:
        requests.append(apps.read(stream.makefile("rb")).first_line.split()[1])
        stream.sendall(b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\norders 7\n")

    def scrape(sidecar: WorkloadSidecar, port: int) -> str:
        """Makes it scrape the application at both kinds of address."""
        path = f"/{sidecar.name}"
        applications = [
            {"name": "main", "port": 8090, "path": path},
            {"name": "loopback", "port": 8090, "path": path, "address": "127.0.0.1"},
        ]
        backends = [{"type": "Prometheus", "prometheus": {"port": port}}]
        spec = {
            "targetRef": {"kind": "Dataplane", "name": sidecar.name},
            "default": {"applications": applications, "backends": backends},
        }
        node.apply_and_wait(resource("MeshMetric", sidecar.name, spec))

        def page() -> str:
            with machine.connect(machine.address, port) as stream:
                stream.sendall(b"GET /metrics HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n")
                return stream.makefile().read()

        wait_until(lambda: "loopback" in page(), f"{sidecar.name} has tried both")
        return page()

    probe = {"http": {"path": "/probe"}, "interval": "1s"}
    orders = add(machine, "orders", inbound("orders", 8090, serviceProbe=probe))
    orders.member.serve("orders", serve_metrics, 8090)
    orders.start()

    wait_until(lambda: "/probe" in requests, "Envoy probes its application")
    assert scrape(orders, 5670).count("\norders{") == 2
    assert "\norders{" not in scrape(reports, 5671)
    assert "/reports" not in requests
    machine.remove_workload(orders)


def test_an_inbound_that_leads_to_a_neighbours_port_does_not_bypass_its_sidecar(
    machine: GuardedMachine, shop: WorkloadSidecar
) -> None:
    detour = add(
        machine,
        "detour",
        inbound("detour", 7001, "tcp", servicePort=DB),
        inbound("detour", 7002, "tcp", servicePort=DB, serviceAddress="::1"),
        inbound("detour", 7003, "tcp"),
    )
    detour.member.serve("detour", tell_client_address, 7003)
    detour.start()
    wait_until(lambda: seen_as(shop.member, "127.0.0.1", 7003), "shop calls detour")

    for port in (7001, 7002):
        for address in ("127.0.0.1", machine.address):
            assert seen_as(shop.member, address, port) == "", (address, port)
    assert counter(detour, "^cluster.*(5432|700[12]).upstream_cx_total$") >= 4
    machine.remove_workload(detour)


@pytest.mark.parametrize(
    ("name", "claim"),
    [
        ("rival", inbound("rival", DB, "tcp")),
        ("relay", inbound("relay", 7004, "tcp", servicePort=DB, serviceAddress="127.0.0.1")),
    ],
)
def test_a_sidecar_cannot_take_a_neighbours_port_even_while_that_one_is_down(
    machine: GuardedMachine, db: WorkloadSidecar, shop: WorkloadSidecar, name: str, claim: Json
) -> None:
    db.stop()
    rival = add(machine, name, claim)
    rival.launch()
    wait_until(lambda: "belongs to db" in rival.log.read_text(), "the guard rejects the port")

    db.start()

    assert not rival.is_ready()
    wait_until(lambda: seen_as(shop.member, "127.0.0.1"), "shop calls db")
    assert seen_as(rival.member, "127.0.0.1") == ""
    machine.remove_workload(rival)
    machine.node.ctl("delete", "dataplane", name, "--wait", check=False)


def test_no_loopback_call_fails_while_its_server_joins_and_leaves(
    machine: GuardedMachine, shop: WorkloadSidecar
) -> None:
    queue = add(machine, "queue", inbound("queue", 5672, "tcp"))
    queue.member.serve("queue", tell_client_address, 5672)
    state = queue.home / "state"
    state.mkdir()
    os.chown(state, PROXY_USER, PROXY_USER)
    (state / "join-stage").write_text("waiting")
    nobody = machine.member(NOBODY)

    seen: list[str] = []
    done = threading.Event()

    def keep_calling() -> None:
        while not done.wait(0.02):
            try:
                seen.append(seen_as(shop.member, "127.0.0.1", 5672))
            except OSError as error:
                seen.append(repr(error))

    thread = threading.Thread(target=keep_calling)
    thread.start()
    try:
        queue.start()
        wait_until_equal(lambda: give_order(queue, "join"), "joined", "the step of queue")
        assert seen_as(nobody, "127.0.0.1", 5672) == ""
        assert seen_as(shop.member, "127.0.0.1", 5672) == "127.0.0.1"
        assert counter(shop, "by_address_queue_5672.ssl.handshake$") > 0

        wait_until_equal(lambda: give_order(queue, "leave"), "left", "the step of queue")
        machine.remove_workload(queue)
        assert seen_as(nobody, "127.0.0.1", 5672) == "127.0.0.1"
    finally:
        done.set()
        thread.join()

    assert set(seen) == {"127.0.0.1"}


def test_a_denial_closes_an_open_loopback_connection(node: Node, shop: WorkloadSidecar) -> None:
    with contextlib.ExitStack() as stack:
        streams = [stack.enter_context(shop.member.connect(it, DB)) for it in ("127.0.0.1", "::1")]
        assert all(map(ask, streams))

        node.apply_and_wait(permission("db", "another"))
        stack.callback(node.apply_and_wait, permission("db", "shop"))

        wait_until(lambda: not any(map(ask, streams)), "both connections are closed")


def test_another_user_can_open_nothing_that_a_sidecar_keeps(shop: WorkloadSidecar) -> None:
    def is_open(path: Path) -> bool:
        mode = path.lstat().st_mode
        # A socket needs the right to write. The library is the same on every machine.
        rights = stat.S_IWOTH if stat.S_ISSOCK(mode) else stat.S_IROTH | stat.S_IWOTH
        return bool(mode & rights) and not stat.S_ISDIR(mode) and path.suffix != ".so"

    paths = [*shop.work_dir.rglob("*"), *(shop.home / "state").rglob("*")]

    assert any(path.is_fifo() for path in paths)
    assert [path.name for path in paths if is_open(path)] == []


def test_a_sidecar_listens_only_on_the_ports_that_the_security_model_names(
    machine: GuardedMachine, shop: WorkloadSidecar
) -> None:
    with machine.network():
        lines = run("ss", "--listening", "--numeric", "--tcp", "--udp", "--processes").splitlines()
    pids = (f"pid={shop.pid},", f"pid={shop.envoy_pid()},")
    own = [line.split()[4] for line in lines if any(pid in line for pid in pids)]
    admin = shop.dataplane["networking"]["admin"]["port"]

    ports = {int(address.rpartition(":")[2]) for address in own}

    redirected = {shop.ports.inbound, shop.ports.outbound, shop.ports.dns}
    assert ports == redirected | {shop.readiness_port, admin}


def test_local_calls_work_after_a_reload_and_after_a_restart_in_an_outage(
    node: Node, shop: WorkloadSidecar, reports: WorkloadSidecar
) -> None:
    shop.reload()
    assert seen_as(shop.member, "127.0.0.1") == "127.0.0.1"

    node.stop()
    try:
        shop.restart()

        assert seen_as(shop.member, "127.0.1.1", IPV4_ONLY) == "127.0.0.1"
        assert seen_as(reports.member, "127.0.0.1") == ""
    finally:
        node.start()
