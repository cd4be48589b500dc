"""A connection that has waited for its service is like any other.

The tests share one proxy, and each calls services that no other has used.
"""

import contextlib
import itertools
import json
import os
import signal
import socket
import struct
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.system.harness import (
    HUB,
    Json,
    Machine,
    Node,
    apps,
    paused,
    resource,
    run,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.apps import GREETING
from tests.system.harness.hub import LOAD_ON_FIRST_USE, start_mtls_node

from .mesh import external

pytestmark = [pytest.mark.short, pytest.mark.sandbox]

PORT = 443
# A socket with this SO_LINGER sends a reset when it is closed.
RESET_ON_CLOSE = struct.pack("ii", 1, 0)
NAMES = (f"service{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def node(hub: None, folder: Path) -> Node:
    return start_mtls_node(folder, "Everywhere")


@pytest.fixture(scope="module")
def lazy(node: Node) -> Machine:
    proxy = Machine(node, "lazy", "--concurrency=3", "--hot-restart")
    proxy.load_services(LOAD_ON_FIRST_USE)
    # Many systems mount /run like this.
    proxy.work_dir.mkdir()
    run("mount", "-t", "tmpfs", "-o", "noexec", "tmpfs", proxy.work_dir)
    proxy.start()
    return proxy


def counts(proxy: Machine) -> Json:
    return dict(proxy.status_page("/services").json())


def new_service(node: Node, handler: apps.Handler) -> str:
    """Adds a TCP service, and returns its virtual IP."""
    name = next(NAMES)
    service = external(name, apps.serve(name, handler))
    service["spec"]["match"] = {"port": PORT, "protocol": "tcp"}
    node.apply_batch(service)
    path = f"/meshes/default/meshexternalservices/{name}"
    return str(wait_until(lambda: node.get(path).get("status", {}).get("vip", {}).get("ip")))


def unused_service(node: Node, proxy: Machine, handler: apps.Handler = apps.greet_and_echo) -> str:
    """Adds a TCP service, and returns its virtual IP when ikada-dp has it and Envoy does not."""
    address = new_service(node, handler)
    record = socket.inet_aton(address) + PORT.to_bytes(2)
    wait_until(
        lambda: record in max(proxy.work_dir.glob("hold-*.known")).read_bytes(),
        "ikada-dp knows the service",
    )
    assert (address, PORT) not in proxy.listeners()
    return address


@contextlib.contextmanager
def applied(node: Node, policy: Json) -> Iterator[None]:
    try:
        node.apply_and_wait(policy)
        yield
    finally:
        node.delete_batch(policy)


def inspect_tls(*ports: int) -> Json:
    matches = [{"type": "IP", "value": HUB, "protocol": "tls", "port": port} for port in ports]
    return resource("MeshPassthrough", "outside", {"default": {"appendMatch": matches}})


def read_to_end(stream: socket.socket) -> bytes:
    with stream, stream.makefile("rb") as reader:
        return reader.read()


def assert_echoes(stream: socket.socket) -> None:
    stream.sendall(b"!")
    assert stream.recv(100) == b"!"


def test_a_reset_arrives_as_on_a_later_connection(node: Node, lazy: Machine) -> None:
    def reset(_: str, stream: socket.socket) -> None:
        stream.recv(1)
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)

    def is_reset() -> bool:
        with lazy.connect(address, PORT) as stream, contextlib.suppress(ConnectionResetError):
            stream.sendall(b"!")
            assert not stream.recv(1)
            return False
        return True

    address = unused_service(node, lazy, reset)
    assert [is_reset(), is_reset()] == [True, True]


def test_clients_may_half_close_close_or_reset_while_they_wait(node: Node, lazy: Machine) -> None:
    received = []

    def answer_at_end(_: str, stream: socket.socket) -> None:
        with stream.makefile("rb") as reader:
            request = reader.read()
        received.append(request)
        stream.sendall(b"got " + request)

    address = unused_service(node, lazy, answer_at_end)
    with paused(lazy.pid):
        with lazy.connect(address, PORT) as stream:
            stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
        with lazy.connect(address, PORT) as stream:
            stream.sendall(b"last words")
        half_closed = {request: lazy.connect(address, PORT) for request in (b"", b"a request")}
        for request, stream in half_closed.items():
            stream.sendall(request)
            stream.shutdown(socket.SHUT_WR)
    for request, stream in half_closed.items():
        assert read_to_end(stream) == b"got " + request
    wait_until(lambda: b"last words" in received, "the server has what a closed client sent")


def test_only_first_uses_wait_for_a_hanging_sidecar(node: Node, lazy: Machine) -> None:
    used = unused_service(node, lazy)
    unused = unused_service(node, lazy)
    with lazy.connect(used, PORT) as stream:
        assert stream.recv(100) == GREETING
    with paused(lazy.pid):
        waiting = [lazy.connect(unused, PORT) for _ in range(100)]
        for destination in ((used, PORT), (HUB, apps.serve("outside", apps.greet_and_echo))):
            with lazy.connect(*destination) as stream:
                assert stream.recv(100) == GREETING
    for stream in waiting:
        with stream:
            assert stream.recv(100) == GREETING
    assert counts(lazy)["held"] == 0


def test_an_address_rule_sees_the_client(node: Node, lazy: Machine) -> None:
    def rule(action: str) -> Json:
        client = {"directRemoteIp": {"addressPrefix": lazy.address, "prefixLen": 32}}
        policy = {"permissions": [{"any": True}], "principals": [client]}
        config = {
            "@type": "type.googleapis.com/envoy.extensions.filters.network.rbac.v3.RBAC",
            "statPrefix": "own",
            "rules": {"action": action, "policies": {"client": policy}},
        }
        change = {
            "operation": "AddFirst",
            "match": {"origin": "outbound"},
            "value": json.dumps({"name": "envoy.filters.network.rbac", "typedConfig": config}),
        }
        default = {"appendModifications": [{"networkFilter": change}]}
        return resource("MeshProxyPatch", "rule", {"default": default})

    for action, expected in (("DENY", "closed"), ("ALLOW", "200 ok")):
        with applied(node, rule(action)):
            address = unused_service(node, lazy, apps.answer_briefly)
            answer = "closed"
            with lazy.connect(address, PORT) as stream, contextlib.suppress(ConnectionError):
                answer = apps.call(stream)
            assert answer == expected


def test_passthrough_rules_neither_end_the_wait_nor_close_later(node: Node, lazy: Machine) -> None:
    address = unused_service(node, lazy)
    with applied(node, inspect_tls(PORT)):
        with paused(lazy.pid):
            stream = lazy.connect(address, PORT)
            # This is longer than the timeout of the listener's inspector.
            time.sleep(1.2)
        with stream:
            assert stream.recv(100) == GREETING
            node.apply_and_wait(inspect_tls(8443))
            draining = "/stats?filter=^listener_manager.total_listeners_draining$"
            wait_until(lambda: ": 0" in lazy.admin(draining), "the old listener has gone")
            assert_echoes(stream)
        with lazy.connect(unused_service(node, lazy), PORT) as stream:
            assert stream.recv(100) == GREETING


def test_a_virtual_ip_without_a_service_is_logged(node: Node, lazy: Machine) -> None:
    def logged() -> str:
        # This signal makes Envoy flush its logs.
        os.kill(lazy.envoy_pid(), signal.SIGUSR1)
        return log.read_text()

    log = lazy.work_dir / "access.log"
    file = {"path": str(log), "format": {"type": "Plain", "plain": "%DOWNSTREAM_LOCAL_ADDRESS%"}}
    rule = {
        "targetRef": {"kind": "Mesh"},
        "default": {"backends": [{"type": "File", "file": file}]},
    }
    # The hub then refuses the connection, which would otherwise have to time out.
    run("ip", "address", "add", "241.9.9.9/32", "dev", "lo")
    with applied(node, resource("MeshAccessLog", "all", {"to": [rule]})):
        with contextlib.suppress(ConnectionError):
            assert not read_to_end(lazy.connect("241.9.9.9", 80))
        wait_until_equal(logged, "241.9.9.9:80\n", "the connection is logged")


def test_a_waiting_connection_survives_a_reload(node: Node, lazy: Machine) -> None:
    def wait_for_log(text: str) -> None:
        wait_until(lambda: text in lazy.log.read_text(), f"ikada-dp logs {text!r}")

    def has_left_envoy() -> bool:
        with lazy.network():
            return run("ss", "-xlH", "src", "*/s").count("LISTEN 1 ") == 1

    address = unused_service(node, lazy)
    with ThreadPoolExecutor(1) as pool:
        with contextlib.ExitStack() as stack:
            # The reload waits for the node, and the load then waits for Envoy.
            with paused(node.pid):
                reload = pool.submit(lazy.reload)
                wait_for_log("checking the installed ikada-dp")
                with paused(lazy.pid):
                    stream = lazy.connect(address, PORT)
                    wait_until(has_left_envoy, "the connection is in the backlog of ikada-dp")
                    stack.enter_context(paused(lazy.envoy_pid()))
                wait_until(lambda: counts(lazy)["held"] == 1, "ikada-dp holds the connection")
            wait_for_log("handing over to the new program")
        reload.result()
    with stream:
        assert stream.recv(100) == GREETING
        assert_echoes(stream)


def test_a_first_use_works_with_a_full_work_directory(node: Node, lazy: Machine) -> None:
    def is_greeted() -> bool:
        with contextlib.suppress(OSError), lazy.connect(address, PORT) as stream:
            return stream.recv(100) == GREETING
        return False

    run("mount", "-o", "remount,size=8m", lazy.work_dir)
    filler = lazy.work_dir / "filler"
    with pytest.raises(OSError, match="No space"):
        filler.write_bytes(bytes(8 << 20))
    try:
        address = new_service(node, apps.greet_and_echo)
        wait_until(lambda: "pass Envoy twice" in lazy.log.read_text(), "ikada-dp warns")
        wait_until(is_greeted, "the service answers")
    finally:
        filler.unlink()


def test_deleted_lists_are_written_again(node: Node, lazy: Machine) -> None:
    address = unused_service(node, lazy)
    known = max(lazy.work_dir.glob("hold-*.known"))

    known.unlink()

    wait_until(known.exists, "ikada-dp writes the list")
    with lazy.connect(address, PORT) as stream:
        assert stream.recv(100) == GREETING


def envoy_maps(proxy: Machine) -> str:
    return Path(f"/proc/{proxy.envoy_pid()}/maps").read_text()


def test_a_work_directory_with_noexec_leaves_the_library_in_the_state(lazy: Machine) -> None:
    assert f"{lazy.home}/state/libikada_hold.so\n" in envoy_maps(lazy)


def test_a_sidecar_serves_with_the_library_turned_off(node: Node, lazy: Machine) -> None:
    address = unused_service(node, lazy)
    off = Machine(node, "off", "--envoy-library=false", "--hot-restart")
    off.load_services(LOAD_ON_FIRST_USE)
    off.start()

    assert "libikada_hold" not in envoy_maps(off)
    assert "DELTA_GRPC" in off.admin("/config_dump")
    assert counts(off)["mode"] == "all"
    with off.connect(address, PORT) as stream:
        assert stream.recv(100) == GREETING

    cost = "run with --envoy-library=false, so they load all services"
    wait_until(lambda: cost in node.fetch("/_check"), "check has the note")
    assert "--envoy-library" not in json.dumps(node.findings())

    deny = {"targetRef": {"kind": "MeshService", "name": "nobody"}, "default": {"action": "Deny"}}
    permission = resource("MeshTrafficPermission", "deny-nobody", {"from": [deny]})
    file = node.write_resources(permission)
    try:
        assert cost in node.ctl_exiting(3, "apply", "-f", file, "--wait", "--require-all")
    finally:
        node.delete_batch(permission)

    off.reload()
    assert counts(off)["mode"] == "all"
    off.stop()


def test_an_envoy_without_the_library_loads_all(node: Node, lazy: Machine) -> None:
    address = unused_service(node, lazy)
    plain = Machine(node, "plain")
    wrapper = plain.folder / "wrapped-envoy"
    wrapper.write_text(f'#!/bin/sh\nunset LD_PRELOAD\nexec {plain.folder}/envoy "$@"\n')
    wrapper.chmod(0o755)
    plain.env["KUMA_DATAPLANE_RUNTIME_BINARY_PATH"] = str(wrapper)
    plain.load_services(LOAD_ON_FIRST_USE)
    plain.start()
    assert counts(plain)["mode"] == "all"
    reason = "it has accepted a connection without the library"
    assert reason in plain.log.read_text()
    wait_until(lambda: reason in node.fetch("/_check"), "check has the reason")
    assert (address, PORT) in plain.listeners()
    with plain.connect(address, PORT) as stream:
        assert stream.recv(100) == GREETING
