"""Which sidecar takes a connection on a machine with several workloads."""

import contextlib
import errno
import select
import socket
import struct
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from tests.system.harness import PROGRAMS, TIMEOUT
from tests.system.harness.hub import PROXY_USER

from .host import PORT, V4, V6, Addresses
from .network import DROP_SECONDS, DROPPED, REFUSED, Address, Call, SocketMaker, accept_all
from .shared_host import SharedHost, Workload
from .test_host_firewall import LIKE_FIREWALLD, fill

pytestmark = pytest.mark.sandbox

WEB = 8081
BATCH_USER = 1001
# The kernel gives this port to no connection by itself.
UNUSED_PORT = 30000


@pytest.fixture
def shared(folder: Path, private_state: None) -> Iterator[SharedHost]:
    machine = SharedHost(folder)
    machine.neighbour.serve(PORT)
    machine.neighbour.answer_dns((V4.peer, 53), b"company")
    machine.neighbour.answer_dns((V6.peer, 53), b"company")
    yield machine
    machine.guard.stop()


def add_unit(shared: SharedHost, name: str, has_sidecar=True) -> tuple[Workload, SocketMaker]:
    process = shared.process(f"{name}.service")
    return shared.add_workload(name, has_sidecar, units=[f"{name}.service"]), process


@pytest.mark.short
def test_a_unit_precedes_a_user_and_a_user_the_whole_machine(shared: SharedHost, at: Addresses):
    server = (at.peer, PORT)
    in_unit = shared.process("web.service/worker", BATCH_USER)
    in_template = shared.process("system-job.slice/job@a\\x2db.service", BATCH_USER)
    of_user = shared.process(user=BATCH_USER)
    shell = shared.process()
    shared.add_workload("batch", users=[BATCH_USER]).intercept(server)
    shared.add_workload("web", units=["web.service", "job@a\\x2db.service"]).intercept(server)
    shared.upstreams[at.virtual_ip, 80] = server

    for caller, name in [(in_unit, "web"), (in_template, "web"), (of_user, "batch")]:
        assert shared.path(caller, server) == [f"{name} out", at.host]
        assert shared.path(caller, (at.virtual_ip, 80)) == [f"{name} out", at.host]
        assert caller.ask_dns(at.peer) == name.encode()
    assert shared.path(shell, server) == [at.host]
    assert shared.path(shell, (at.virtual_ip, 80)) == [REFUSED]
    assert shell.ask_dns(at.peer) == b"company"

    shared.add_workload("rest", wholeMachine=True).intercept(server)

    assert shared.path(shell, server) == ["rest out", at.host]
    assert shared.path(of_user, server) == ["batch out", at.host]


def test_each_workload_has_its_own_list_and_ports(shared: SharedHost, at: Addresses):
    shared.serve(PORT)
    shared.serve(WEB)
    web, in_web = add_unit(shared, "web")
    redis, in_redis = add_unit(shared, "redis")
    web.intercept((at.peer, PORT), ports=[WEB])
    redis.intercept(ports=[PORT])

    assert shared.path(shared.neighbour, (at.host, WEB)) == ["web in", at.peer]
    assert shared.path(shared.neighbour, (at.host, PORT)) == ["redis in", at.peer]
    assert shared.path(in_redis, (at.peer, PORT)) == [at.host]

    redis.intercept(ports=[PORT], takes_outside=True)

    assert shared.path(in_redis, (at.stranger, PORT)) == ["redis out", at.host]
    assert shared.path(in_web, (at.stranger, PORT)) == [at.host]


@pytest.mark.short
def test_a_local_call_passes_the_inbound_at_every_address(shared: SharedHost, at: Addresses):
    shared.serve(PORT)
    web, in_web = add_unit(shared, "web")
    redis, in_redis = add_unit(shared, "redis")
    listed = [(at.loopback, PORT), (at.host, PORT)]
    web.intercept(*listed, takes_outside=True)
    redis.intercept(*listed, ports=[PORT])
    shell = shared.process()

    for address in (at.loopback, at.host):
        server = (address, PORT)
        assert shared.path(in_redis, server) == [address]
        assert shared.path(in_web, server) == ["web out", "redis in", address]
        assert shared.path(shell, server) == ["redis in", address]
        assert shared.path(shared, server) == ["redis in", address]
    assert shared.path(in_web, (at.second, PORT), at.host) == ["redis in", at.host]


def test_the_sidecars_source_address_exempts_only_the_ports_sidecar(shared: SharedHost):
    shared.serve(PORT)
    server = (V4.loopback, PORT)
    web, in_web = add_unit(shared, "web")
    redis, _ = add_unit(shared, "redis")
    web.intercept(server)
    redis.intercept(ports=[PORT])
    source = "127.0.0.6"

    assert shared.path(redis.sidecar, server, source) == [source]
    assert shared.path(web.sidecar, server, source) == ["redis in", source]
    assert shared.path(shared.process(), server, source) == ["redis in", source]
    assert shared.path(in_web, server, source) == ["web out", "redis in", source]

    unknown_sidecar = shared.process(user=PROXY_USER)
    assert shared.path(unknown_sidecar, server, source) == [REFUSED]
    assert shared.path(unknown_sidecar, (V4.host, PORT)) == ["redis in", V4.host]


def test_an_exclusion_of_outbound_calls_does_not_bypass_an_inbound(shared: SharedHost):
    shared.serve(PORT)
    web, in_web = add_unit(shared, "web")
    redis, _ = add_unit(shared, "redis")
    web.intercept((V4.host, PORT))
    redis.intercept(ports=[PORT])

    for exclusion in [{"excludePortsForUIDs": 1000}, {"excludePorts": PORT}]:
        shared.guard.stop()
        shared.start_guard(outbound=exclusion)
        assert shared.path(in_web, (V4.host, PORT)) == ["redis in", V4.host]


def test_localhost_is_refused_at_the_address_on_which_nothing_listens(shared: SharedHost):
    shared.serve(PORT, V4.loopback)
    web, in_web = add_unit(shared, "web")
    redis, _ = add_unit(shared, "redis")
    web.intercept((V6.loopback, PORT))
    redis.intercept(ports=[PORT])

    assert shared.path(in_web, (V6.loopback, PORT)) == [REFUSED]
    assert shared.path(shared.process(), (V6.loopback, PORT)) == [REFUSED]


@pytest.mark.short
def test_nobody_borrows_a_sidecars_ports(shared: SharedHost, at: Addresses):
    web, in_web = add_unit(shared, "web")
    redis, in_redis = add_unit(shared, "redis")
    web.intercept()
    redis.intercept()

    for caller in (in_redis, shared.process()):
        for port in (web.inbound, web.outbound):
            assert shared.path(caller, (at.loopback, port)) == [REFUSED]
        with pytest.raises((ConnectionRefusedError, PermissionError)):
            caller.ask_dns(at.loopback, web.dns)
    assert in_web.ask_dns(at.loopback, web.dns) == b"web"


@pytest.mark.parametrize("syn_cookies", [0, 2])
def test_nobody_takes_the_place_of_a_sidecar_that_is_down(shared: SharedHost, syn_cookies: int):
    shared.run(f"sysctl -q net.ipv4.tcp_syncookies={syn_cookies}")
    web, in_web = add_unit(shared, "web", has_sidecar=False)
    web.intercept((V4.peer, PORT), ports=[WEB])
    calls = [(in_web, (V4.peer, PORT)), (shared.neighbour, (V4.host, WEB))]
    assert [caller.outcome(server) for caller, server in calls] == [REFUSED] * 2

    squatter = shared.process()
    squatter.serve(web.inbound)
    squatter.serve(web.outbound)
    squatter.answer_dns((V4.loopback, web.dns), b"forged")

    assert [caller.outcome(server, may_hang=True) for caller, server in calls] == [DROPPED] * 2
    with in_web.new_socket(V4.peer, socket.SOCK_DGRAM) as client, pytest.raises(TimeoutError):
        client.settimeout(0.3)
        client.sendto(b"?", (V4.peer, 53))
        client.recv(512)


def test_a_transparent_listener_may_send_syn_cookies(shared: SharedHost, at: Addresses):
    shared.run("sysctl -q net.ipv4.tcp_syncookies=2")
    web, _ = add_unit(shared, "web", has_sidecar=False)
    web.intercept(ports=[WEB])
    listener = web.sidecar.listen((at.host, web.inbound))
    listener.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)

    with shared.neighbour.new_socket(at.host) as client:
        client.settimeout(TIMEOUT)
        client.connect((at.host, WEB))
        assert listener.accept()[1][0] == at.peer


def retransmissions(stream: socket.socket) -> int:
    """Returns `tcpi_total_retrans`."""
    return int(struct.unpack("100xI", stream.getsockopt(socket.SOL_TCP, socket.TCP_INFO, 104))[0])


def calls_from_one_port(caller: SocketMaker, source: str, servers: list[Address]) -> list[Call]:
    """A kernel gives one source port to several connections if their destinations differ."""
    calls: list[Call] = []
    for server in servers:
        stream = caller.new_socket(source)
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        stream.settimeout(TIMEOUT)
        stream.bind((source, UNUSED_PORT))
        stream.connect(server)

        assert not calls or retransmissions(stream) == 0
        calls.append(Call(stream))
    return calls


@pytest.mark.short
def test_connections_from_one_port_stay_apart(shared: SharedHost, at: Addresses):
    _, container = shared.add_containers(at)
    shared.serve(WEB)
    shared.serve(9000)
    shared.neighbour.serve(WEB)
    web, _ = add_unit(shared, "web")
    web.intercept(ports=[WEB, 9000])
    shop = shared.add_workload("shop", containers=["shop"])
    shop.intercept((at.peer, PORT), (at.peer, WEB))
    shared.announce_container("shop", container)
    local = [(at.host, WEB), (at.host, 9000)]

    calls = [
        *calls_from_one_port(shared.neighbour, at.peer, local),
        *calls_from_one_port(shared.process(), at.host, local),
        *calls_from_one_port(container, at.containers[1], [(at.peer, PORT), (at.peer, WEB)]),
    ]

    assert shared.hops == ["web in"] * 4 + ["shop out"] * 2
    assert all(call.works() for call in calls)


def call_transparently(proxy: SocketMaker, source: Address, server: Address) -> Call:
    upstream = proxy.new_socket(server[0])
    upstream.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
    upstream.bind(source)
    upstream.connect(server)
    return Call(upstream)


@pytest.mark.short
def test_a_call_for_a_container_and_one_of_its_machine_from_one_port_stay_apart(
    shared: SharedHost, at: Addresses
):
    server = (at.peer, PORT)
    _, container = shared.add_containers(at)
    shop = shared.add_workload("shop", containers=["shop"])
    shop.intercept(server)
    shared.announce_container("shop", container)

    calls = [
        call_transparently(shop.sidecar, (at.containers[1], UNUSED_PORT), server),
        shared.process().call(server, (at.host, UNUSED_PORT)),
    ]

    assert all(call.works() for call in calls)


@pytest.mark.parametrize("bridge_netfilter", [0, 1])
@pytest.mark.parametrize("is_closed", [False, True])
def test_a_call_for_a_container_and_its_direct_one_from_one_port_stay_apart(
    shared: SharedHost, at: Addresses, is_closed, bridge_netfilter
):
    server = (at.peer, PORT)
    source = (at.containers[0], UNUSED_PORT)
    stranger, _ = shared.add_containers(at)
    shared.run(f"sysctl -q net.bridge.bridge-nf-call-{at.iptables}={bridge_netfilter}")
    shop = shared.add_workload("shop", containers=["shop"])
    shop.intercept(server)
    first = call_transparently(shop.sidecar, source, server)
    if is_closed:
        first.stream.close()

    # A closed socket stays for a minute, so the call must not wait that long.
    direct = stranger.call(server, source, wait=30)

    assert direct.works()
    assert is_closed or first.works()


def test_another_transparent_proxy_gets_its_replies_beside_a_container(shared: SharedHost):
    """It routes them to itself by a mark, as HAProxy's manual describes."""
    client = "203.0.113.7"
    shared.add_containers(V4)
    shared.add_workload("shop", containers=["shop"]).intercept()
    shared.neighbour.ip(f"route add {client} via {V4.host}")
    shared.ip("rule add fwmark 1 lookup 100", "route add local default dev lo table 100")
    shared.nft(
        "table ip divert { chain marks { type filter hook prerouting priority mangle; "
        "socket transparent 1 meta mark set 1; }; }"
    )

    assert call_transparently(shared, (client, UNUSED_PORT), (V4.peer, PORT)).works()


def reset(stream: socket.socket) -> None:
    with stream:
        stream.recv(1)
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def connects(caller: SocketMaker, server: Address, source: str = V4.host) -> bool:
    """Calls a server of `reset`, always from the same port."""
    with caller.new_socket(server[0]) as stream:
        stream.settimeout(TIMEOUT)
        stream.bind((source, 40000))
        if stream.connect_ex(server):
            return False
        stream.send(b".")
        with contextlib.suppress(ConnectionResetError):
            stream.recv(1)
        return True


def test_the_port_of_a_reset_connection_does_not_pass_on_its_path(shared: SharedHost):
    """The kernel keeps the NAT of such a connection for a while. The next caller waits for its own
    path.
    """
    # The other machine has a port of the same number as redis.
    remote = (V4.peer, 7000)
    local = (V4.host, WEB)
    web, in_web = add_unit(shared, "web", has_sidecar=False)
    redis, in_redis = add_unit(shared, "redis", has_sidecar=False)
    web.intercept(remote, ports=[WEB])
    redis.intercept(remote, local, ports=[7000])
    reached: list[str] = []

    def note_and_reset(name: str, stream: socket.socket) -> None:
        reached.append(name)
        reset(stream)

    for name, listener in {
        "web out": web.sidecar.listen(("0.0.0.0", web.outbound)),
        "web in": web.sidecar.listen(("0.0.0.0", web.inbound)),
        "redis out": redis.sidecar.listen(("0.0.0.0", redis.outbound)),
        "web": in_web.listen(("0.0.0.0", WEB)),
        "remote": shared.neighbour.listen(remote),
    }.items():
        accept_all(listener, partial(note_and_reset, name))
    shell = shared.process()

    for caller, server, path in [
        (in_web, remote, "web out"),
        (in_web, remote, "web out"),
        (in_redis, remote, "redis out"),
        (shell, remote, "remote"),
        (in_web, remote, "web out"),
        (in_web, local, "web"),
        (shell, local, "web in"),
        (in_redis, local, "redis out"),
        (shell, local, "web in"),
        (in_web, local, "web"),
    ]:
        assert connects(caller, server)
        assert reached.pop() == path

    # The sidecar calls its application from the address of a local client.
    for caller, path in [(shell, "web in"), (web.sidecar, "web")]:
        assert connects(caller, (V4.loopback, WEB), V4.loopback)
        assert reached.pop() == path


@contextlib.contextmanager
def losing_syns(shared: SharedHost) -> Iterator[None]:
    shared.neighbour.nft(
        "table ip loss { chain input { type filter hook input priority 0; tcp dport 7000 drop; }; }"
    )
    yield
    shared.neighbour.nft("delete table ip loss")


def leave_unanswered(shared: SharedHost, caller: SocketMaker, source: str = V4.host) -> None:
    """Makes a direct call to the neighbour from the port of `connects`, whose SYN is lost."""
    # The SYN must not wait for the neighbour's hardware address, and arrive later.
    assert caller.outcome((V4.peer, PORT)) == V4.host
    with losing_syns(shared), caller.new_socket(V4.peer) as stream, pytest.raises(TimeoutError):
        stream.settimeout(DROP_SECONDS)
        stream.bind((source, 40000))
        stream.connect((V4.peer, 7000))


def reaches_neighbour(shared: SharedHost, caller: SocketMaker, source: str = V4.host) -> bool:
    """Whether a call from the port of `connects` arrives there. No sidecar may listen."""
    with shared.neighbour.listen((V4.peer, 7000)), caller.new_socket(V4.peer) as stream:
        stream.settimeout(TIMEOUT)
        stream.bind((source, 40000))
        error = stream.connect_ex((V4.peer, 7000))
        assert error in (0, errno.ECONNREFUSED)
        return not error


@pytest.mark.parametrize("takes_outside", [False, True])
def test_the_port_of_an_unanswered_call_leads_past_no_sidecar(shared: SharedHost, takes_outside):
    remote = (V4.peer, 7000)
    web, in_web = add_unit(shared, "web", has_sidecar=False)
    web.intercept(*([] if takes_outside else [remote]), takes_outside=takes_outside)

    leave_unanswered(shared, shared.process())

    assert not reaches_neighbour(shared, in_web)


@pytest.mark.parametrize(("excluded", "error"), [(25, errno.ECONNREFUSED), (7000, 0)])
def test_a_repeated_syn_passes_a_listed_address_only_if_that_is_excluded(
    shared: SharedHost, excluded: int, error: int
):
    """The rules cannot tell it from another caller's SYN with the same source port."""
    remote = (V4.peer, 7000)
    web, in_web = add_unit(shared, "web", has_sidecar=False)
    web.intercept()
    shared.guard.stop()
    shared.start_guard(outbound={"excludePorts": excluded})
    assert in_web.outcome((V4.peer, PORT)) == V4.host

    with shared.neighbour.listen(remote), in_web.new_socket(V4.peer) as stream:
        with losing_syns(shared):
            stream.setblocking(False)
            assert stream.connect_ex(remote) == errno.EINPROGRESS
            web.intercept(remote)

        assert select.select([], [stream], [], TIMEOUT)[1]
        assert stream.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == error


def test_a_containers_call_does_not_follow_one_without_an_identity(shared: SharedHost):
    remote = (V4.peer, 7000)
    address = V4.containers[1]
    _, container = shared.add_containers(V4)
    # With this setting the kernel loses the refusal.
    shared.run("sysctl -q net.bridge.bridge-nf-call-iptables=0")
    shop = shared.add_workload("shop", has_sidecar=False, containers=["shop"])
    shop.intercept(remote)

    leave_unanswered(shared, container, address)
    shared.announce_container("shop", container)

    assert not reaches_neighbour(shared, container, address)


def ask_from_one_port(caller: SocketMaker) -> bytes:
    with caller.new_socket(V4.peer, socket.SOCK_DGRAM) as client:
        client.settimeout(TIMEOUT)
        client.bind(("", UNUSED_PORT))
        client.connect((V4.peer, 53))
        client.send(b"?")
        return client.recv(512)


def test_a_query_from_the_port_of_an_earlier_one_has_its_own_answer(shared: SharedHost):
    web, in_web = add_unit(shared, "web")
    redis, in_redis = add_unit(shared, "redis")
    web.intercept()
    redis.intercept()

    callers = [shared.process(), in_web, in_redis]
    assert [ask_from_one_port(it) for it in callers * 2] == [b"company", b"web", b"redis"] * 2


@pytest.mark.short
@pytest.mark.parametrize("bridge_netfilter", [0, 1])
def test_a_containers_query_does_not_follow_one_without_an_identity(
    shared: SharedHost, bridge_netfilter
):
    _, container = shared.add_containers(V4)
    shared.run(f"sysctl -q net.bridge.bridge-nf-call-iptables={bridge_netfilter}")
    shared.add_workload("shop", containers=["shop"]).intercept()
    assert ask_from_one_port(container) == b"company"

    shared.announce_container("shop", container)

    assert ask_from_one_port(container) == b"shop"


def test_a_started_unit_changes_no_other_element_and_closes_no_call(shared: SharedHost):
    server = (V4.peer, PORT)
    shared.serve(WEB)
    web, in_web = add_unit(shared, "web")
    web.intercept(server, ports=[WEB])
    calls = [in_web.call(server), shared.neighbour.call((V4.host, WEB))]
    shared.add_workload("job", units=["job@a.service"]).intercept(server)
    handle = shared.run("nft --handle list chain ip ikada inbound")

    job = shared.process("system-job.slice/job@a.service")
    shared.refresh()

    assert shared.path(job, server) == ["job out", V4.host]
    assert shared.run("nft --handle list chain ip ikada inbound") == handle
    assert all(call.works() for call in calls)
    shared.nft("flush ruleset")
    assert shared.path(job, server) == ["job out", V4.host]


def test_no_new_call_misses_its_workload_during_a_reload(shared: SharedHost):
    """A sidecar that the rules do not recognize is refused at its application's port."""
    web, _ = add_unit(shared, "web", has_sidecar=False)
    redis, _ = add_unit(shared, "redis", has_sidecar=False)
    web.intercept(ports=[WEB])
    redis.intercept()
    application = shared.listen(("0.0.0.0", WEB))

    def reload_often() -> None:
        for _ in range(30):
            shared.run(f"{PROGRAMS}/ikada-dp reload-firewall")

    with ThreadPoolExecutor() as pool:
        reloads = pool.submit(reload_often)
        while not reloads.done():
            with web.sidecar.new_socket(V4.loopback) as stream:
                stream.connect((V4.loopback, WEB))
                application.accept()[0].close()
        reloads.result()


def test_no_call_gets_a_wider_identity_during_a_flush(shared: SharedHost):
    server = (V4.peer, PORT)
    in_unit = shared.process("web.service", BATCH_USER)
    of_user = shared.process(user=BATCH_USER)
    web = shared.add_workload("web", False, units=["web.service"])
    batch = shared.add_workload("batch", False, users=[BATCH_USER])
    rest = shared.add_workload("rest", False, wholeMachine=True)
    # A long list lengthens the flush. A call that goes to the sidecar of `rest` is refused.
    rest.intercept(server, *((f"10.1.{n // 250}.{n % 250}", PORT) for n in range(20_000)))
    sidecars = {}
    for workload, caller in ((web, in_unit), (batch, of_user)):
        workload.intercept(server)
        sidecars[caller] = workload.sidecar.listen(("0.0.0.0", workload.outbound))
        sidecars[caller].settimeout(TIMEOUT)

    def flush_often() -> None:
        for _ in range(15):
            shared.nft("flush ruleset")
            shared.run(f"{PROGRAMS}/ikada-dp reload-firewall")

    with ThreadPoolExecutor() as pool:
        flushes = pool.submit(flush_often)
        while not flushes.done():
            for caller, sidecar in sidecars.items():
                with caller.new_socket(V4.peer) as stream:
                    stream.connect(server)
                    sidecar.accept()[0].close()
        flushes.result()


def test_a_closed_sidecar_socket_sends_its_rest_after_a_reload(shared: SharedHost):
    web, _ = add_unit(shared, "web")
    web.intercept(ports=[WEB])
    listener = shared.listen((V4.host, WEB))
    sent = 0

    with web.sidecar.new_socket(V4.host) as stream:
        stream.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
        stream.bind((V4.peer, 0))
        stream.connect((V4.host, WEB))
        stream.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            while True:
                sent += stream.send(bytes(1 << 16))
    shared.add_workload("batch", users=[BATCH_USER])

    with listener.accept()[0] as accepted, accepted.makefile("rb") as rest:
        accepted.settimeout(TIMEOUT)
        assert len(rest.read()) == sent


def test_the_hosts_rules_judge_a_local_call_as_its_callers(shared: SharedHost, at: Addresses):
    shared.serve(PORT)
    server = (at.loopback, PORT)
    web, in_web = add_unit(shared, "web")
    redis, _ = add_unit(shared, "redis")
    web.intercept(server)
    redis.intercept(ports=[PORT])
    others = f"--syn --dport {PORT} -m owner ! --uid-owner 1000"
    shared.run(f"{at.iptables} -A OUTPUT -p tcp {others} -j REJECT --reject-with tcp-reset")

    assert shared.path(in_web, server) == ["web out", "redis in", at.loopback]
    assert shared.path(shared.process(user=BATCH_USER), server) == [REFUSED]


def test_firewalld_filters_the_ports_of_a_later_workload(shared: SharedHost):
    shared.serve(PORT)
    shared.nft(fill(LIKE_FIREWALLD, V4))
    add_unit(shared, "web")
    redis, _ = add_unit(shared, "redis")
    redis.intercept(ports=[PORT])

    assert shared.path(shared.neighbour, (V4.host, PORT)) == ["redis in", V4.peer]
    assert shared.path(shared.neighbour, (V4.host, PORT), V4.stranger) == [REFUSED]


@pytest.mark.short
@pytest.mark.parametrize("bridge_netfilter", [0, 1])
def test_a_container_is_known_by_its_link(shared: SharedHost, at: Addresses, bridge_netfilter):
    server = (at.peer, PORT)
    sibling, container = shared.add_containers(at)
    shared.run(f"sysctl -q net.bridge.bridge-nf-call-{at.iptables}={bridge_netfilter}")
    shared.serve(WEB)
    shared.serve(9000)
    web, _ = add_unit(shared, "web")
    web.intercept(ports=[WEB, PORT])
    shop = shared.add_workload("shop", containers=["shop"])
    shop.intercept((at.host, WEB), (at.host, PORT), ports=[9000], takes_outside=True)
    shared.announce_container("shop", container)
    own = at.containers[1]
    other = at.containers[0]

    assert shared.path(container, server) == ["shop out", at.host]
    assert shared.path(container, (at.host, WEB)) == ["shop out", "web in", own]
    assert shared.path(container, (at.gateway, WEB)) == ["web in", own]
    assert shared.path(container, (at.host, PORT)) == ["shop out", "web in", at.gateway]
    assert shared.path(container, (at.host, 9000)) == [own]
    assert shared.path(container, (other, 80)) == [own]
    assert container.ask_dns(at.peer) == (b"shop" if at is V4 else b"company")
    assert shared.path(sibling, (at.host, 9000)) == ["shop in", other]
    assert shared.path(sibling, (at.virtual_ip, 80)) == [REFUSED]
    assert shared.path(sibling, (at.gateway, shop.outbound)) == [REFUSED]


@pytest.mark.short
@pytest.mark.parametrize("bridge_netfilter", [0, 1])
def test_a_strict_port_is_closed_at_its_containers_own_address(
    shared: SharedHost, at: Addresses, bridge_netfilter
):
    container, sibling = shared.add_containers(at)
    shared.run(f"sysctl -q net.bridge.bridge-nf-call-{at.iptables}={bridge_netfilter}")
    shared.neighbour.ip(f"route add {at.containers[0]} via {at.host}")
    container.serve(81)
    own = (at.containers[0], 80)
    web, in_web = add_unit(shared, "web")
    web.intercept(takes_outside=True)
    in_shop = shared.process("shop.service")
    shop = shared.add_workload("shop", units=["shop.service"], containers=["shop", "helper"])
    shared.announce_container("shop", container, at.containers[0])
    strangers = [in_web, shared.process(), shared.neighbour, sibling]

    def reaches(caller: SocketMaker, server: Address = own) -> bool:
        return caller.outcome(server) not in (REFUSED, DROPPED)

    shop.intercept(ports=[PORT])
    assert all(map(reaches, strangers))

    shop.intercept(ports=[PORT], strict_ports=[PORT])
    for it in strangers:
        assert it.outcome(own, may_hang=it is sibling) in (REFUSED, DROPPED)
    assert all(reaches(it, (at.containers[0], 81)) for it in strangers)
    assert shared.path(shared.neighbour, (at.host, PORT)) == ["shop in", at.peer]
    assert reaches(in_shop)
    # Docker's proxy calls as root.
    assert reaches(shared)

    shared.announce_container("helper", sibling)
    assert reaches(sibling)


def test_the_next_container_at_an_address_has_no_identity(shared: SharedHost):
    server = (V4.peer, PORT)
    address = V4.containers[1]
    successor, container = shared.add_containers(V4)
    # With this setting the kernel loses the refusal, and the call waits until the entry expires.
    shared.run("sysctl -q net.bridge.bridge-nf-call-iptables=0")
    shop = shared.add_workload("shop", has_sidecar=False, containers=["shop"])
    shop.intercept(server)
    shared.announce_container("shop", container)
    accept_all(shop.sidecar.listen(("0.0.0.0", shop.outbound)), reset)
    assert connects(container, server, address)
    assert connects(container, server, address)

    container.ip(f"address del {address}/{V4.prefix} dev eth0")
    successor.ip(f"address add {address}/{V4.prefix} dev eth0")
    shared.ip("neighbour flush dev docker0")

    assert not connects(successor, server, address)
    with successor.new_socket(V4.peer) as stream:
        stream.settimeout(TIMEOUT)
        # The rules tag a link with this priority.
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, 0x1CAD0000 | shop.outbound)
        stream.bind((address, 0))
        stream.connect(server)
        assert Call(stream).seen_address == V4.host
