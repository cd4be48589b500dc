"""The way from a sidecar's configuration to the kernel, with the scope `mesh`.

`db` has the enrolled port 5432 and the port 22, and `app` calls it. The hub is the outside.
"""

import contextlib
import signal
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.harness import (
    HUB,
    Failure,
    GuardedMachine,
    Json,
    Node,
    inbound,
    resource,
    run,
    wait_until,
)
from tests.system.harness.http import REQUEST_TIMEOUT
from tests.system.harness.hub import LOAD_ALL, LOAD_ON_FIRST_USE, start_mtls_node
from tests.system.harness.process import paused

from .name_server import serve_dns

pytestmark = pytest.mark.sandbox

ENROLLED = 5432
SSH = 22
ALLOWED = 8001
FORBIDDEN = 8002
RESTRICTION = resource(
    "MeshPassthrough",
    "only-one",
    {
        "default": {
            "appendMatch": [{"type": "IP", "value": HUB, "port": ALLOWED, "protocol": "tcp"}]
        }
    },
)


def serve(listener: socket.socket) -> None:
    """Tells each client its own address and port."""

    def accept() -> None:
        while True:
            stream, (address, port) = listener.accept()
            with stream, contextlib.suppress(OSError):
                stream.sendall(f"{address}:{port}".encode())

    threading.Thread(target=accept, daemon=True).start()


def fate(caller: GuardedMachine | None, address: str, port: int) -> str:
    """Returns `direct`, `proxied` or `closed`. Without a caller, the hub calls in plain text."""
    try:
        with caller.network() if caller else contextlib.nullcontext():
            stream = socket.create_connection((address, port), REQUEST_TIMEOUT)
        with stream:
            own = "{}:{}".format(*stream.getsockname())
            if not caller:
                # An inbound that expects TLS waits for the first bytes.
                stream.shutdown(socket.SHUT_WR)
            seen = stream.recv(100).decode()
    except TimeoutError:
        raise
    except OSError:
        return "closed"
    return "closed" if not seen else "direct" if seen == own else "proxied"


@pytest.fixture(scope="module")
def node(hub: None, folder: Path) -> Node:
    for port in (ALLOWED, FORBIDDEN):
        serve(socket.create_server((HUB, port)))
    return start_mtls_node(folder, "Exclusive")


def start_machine(node: Node, name: str, mode: str) -> GuardedMachine:
    machine = GuardedMachine(node, name, "--hot-restart")
    machine.dataplane["networking"]["inbound"] = [inbound(name, ENROLLED, "tcp")]
    machine.load_services(mode)
    with machine.network():
        for port in (ENROLLED, SSH):
            serve(socket.create_server(("", port)))
    assert fate(None, machine.address, ENROLLED) == "direct"
    machine.start()
    return machine


@pytest.fixture(scope="module")
def db(node: Node) -> GuardedMachine:
    return start_machine(node, "db", LOAD_ALL)


@pytest.fixture(scope="module")
def app(node: Node, db: GuardedMachine) -> GuardedMachine:
    machine = start_machine(node, "app", LOAD_ON_FIRST_USE)
    wait_for_calls(machine, db)
    return machine


def wait_for_calls(one: GuardedMachine, other: GuardedMachine) -> None:
    """The mesh is strict, so these calls have mTLS."""
    wait_until(
        lambda: (
            "closed" not in (fate(one, other.address, ENROLLED), fate(other, one.address, ENROLLED))
        ),
        f"{one.name} and {other.name} call each other by address",
    )


def assert_only_the_enrolled_port_is_closed(machine: GuardedMachine) -> None:
    assert fate(None, machine.address, ENROLLED) == "closed"
    assert fate(None, machine.address, SSH) == "direct"
    assert fate(machine, HUB, FORBIDDEN) == "direct"


@contextlib.contextmanager
def applied(node: Node, policy: Json) -> Iterator[None]:
    try:
        node.apply_and_wait(policy)
        yield
    finally:
        node.delete_batch(policy)


def wait_for_the_outside(*machines: GuardedMachine) -> None:
    wait_until(
        lambda: all(fate(machine, HUB, FORBIDDEN) == "direct" for machine in machines),
        "the outside is left alone again",
    )


@pytest.mark.short
def test_the_stored_list_outlasts_the_sidecar_the_guard_a_flush_and_a_reboot(
    app: GuardedMachine, db: GuardedMachine
) -> None:
    def assert_closed() -> None:
        assert_only_the_enrolled_port_is_closed(app)
        # In plain text the connection would be accepted, and then closed by the other Envoy.
        with pytest.raises(ConnectionRefusedError):
            app.connect(db.address, ENROLLED)

    assert_only_the_enrolled_port_is_closed(app)

    app.stop()
    assert_closed()

    # A stopped process cannot reinstall anything, so only the kernel keeps these rules.
    with paused(app.guard.pid):
        with app.network():
            run("nft", "flush ruleset")
        assert_closed()

    app.guard.stop()
    assert_closed()

    app.reboot()
    assert_closed()

    app.start()
    wait_for_calls(app, db)


def test_damaged_files_close_only_the_enrolled_port(
    app: GuardedMachine, db: GuardedMachine
) -> None:
    config = app.redirect_file.read_text()
    app.stop()
    for file in app.guard_state.glob("*/*"):
        file.write_bytes(b"\0\xff damaged")

    app.reboot()
    assert_only_the_enrolled_port_is_closed(app)

    app.redirect_file.write_text("redirect: {inbound: [")
    app.reboot()
    assert_only_the_enrolled_port_is_closed(app)

    app.redirect_file.write_text(config)
    app.reboot()
    app.start()
    wait_for_calls(app, db)


def test_a_sidecar_is_not_ready_without_its_guard_and_gives_a_new_one_its_list(
    app: GuardedMachine, db: GuardedMachine
) -> None:
    app.guard.stop(signal.SIGKILL)
    wait_until(
        lambda: "ikada-dp-firewall cannot be reached" in app.status_page("/ready").text,
        "the sidecar says why it is not ready",
    )
    assert fate(app, db.address, ENROLLED) != "closed"
    app.reload()

    for file in app.guard_state.glob("*/*"):
        file.unlink()
    app.start_guard()

    app.wait_until_ready()
    assert_only_the_enrolled_port_is_closed(app)
    assert fate(app, db.address, ENROLLED) != "closed"


@pytest.mark.short
def test_a_restriction_of_the_outside_holds_at_its_ack_and_after_a_reboot(
    node: Node, app: GuardedMachine, db: GuardedMachine
) -> None:
    with applied(node, RESTRICTION):
        for machine in (app, db):
            assert fate(machine, HUB, FORBIDDEN) == "closed"
            assert fate(machine, HUB, ALLOWED) == "proxied"

        app.reboot()
        assert fate(app, HUB, FORBIDDEN) == "closed"

        # The sidecar starts from its saved configuration.
        node.stop()
        app.start()
        assert fate(app, HUB, FORBIDDEN) == "closed"
        assert fate(app, HUB, ALLOWED) == "proxied"
        assert fate(app, db.address, ENROLLED) != "closed"
        node.start()

    wait_for_the_outside(app, db)


def test_a_restriction_is_not_acked_while_the_kernel_lacks_it(
    node: Node, app: GuardedMachine, db: GuardedMachine
) -> None:
    app.guard.stop()

    with pytest.raises(Failure, match="the firewall has not taken"):
        node.apply_and_wait(RESTRICTION)
    assert fate(app, HUB, FORBIDDEN) == "direct"

    app.start_guard()
    wait_until(lambda: node.apply_and_wait(RESTRICTION) or True, "the restriction is ACKed")
    assert fate(app, HUB, FORBIDDEN) == "closed"

    node.delete_batch(RESTRICTION)
    wait_for_the_outside(app, db)


@pytest.mark.short
def test_a_generated_name_that_the_company_has_too_keeps_its_other_ports(
    node: Node, app: GuardedMachine, db: GuardedMachine
) -> None:
    # The company's name of `app` leads to an instance of another service, on the same port.
    serve_dns({"db.corp.example": db.address, "app.corp.example": db.address})
    names = {"selector": {"meshService": {}}, "template": "{{ .DisplayName }}.corp.example"}

    node.apply_and_wait({"type": "HostnameGenerator", "name": "corp", "spec": names})

    wait_until(
        lambda: all(one.resolve("app.corp.example").startswith("241.") for one in (app, db)),
        "the sidecars have the generated names",
    )
    for machine in (app, db):
        assert machine.resolve("db.corp.example") == db.address
        assert machine.resolve("db.svc.mesh.local").startswith("241.")
        with pytest.raises(Failure, match="gets no address"):
            machine.resolve("db.corp.example", socket.AF_INET6)
    assert fate(app, db.address, SSH) == "direct"
    assert fate(app, db.address, ENROLLED) != "closed"

    # One logs in to a machine when its service is down.
    db.stop()
    wait_until(
        lambda: fate(app, app.resolve("db.svc.mesh.local"), ENROLLED) == "closed",
        "the service has no instance that works",
    )
    assert app.resolve("db.corp.example") == db.address
    db.start()
