"""MariaDB blocks a host after 100 aborted logins, so it matters what its sidecar passes on."""

import contextlib
import socket
from functools import partial
from pathlib import Path

import pytest

from tests.system.harness import (
    HUB,
    GuardedMachine,
    HubSidecar,
    Process,
    dataplane,
    inbound,
    run,
    wait_until,
)
from tests.system.harness.hub import start_mtls_node

from .mesh import OUTBOUNDS, PORTS, Client, permission

pytestmark = pytest.mark.sandbox(each=True)

MARIADB_PORT = 3306
ATTEMPTS = 110


def start_mariadb(folder: Path) -> Process:
    server = Process(folder, "mariadb")
    options = ["--no-defaults", f"--datadir={server.home}/data", "--user=root"]
    run("mariadb-install-db", *options, "--auth-root-authentication-method=normal")
    server.command = ["mariadbd", *options, f"--socket={server.home}/socket"]
    server.launch()
    server.wait_while_running((server.home / "socket").exists, "MariaDB listens")
    return server


def query(statement: str, *options: str) -> str:
    return run("mariadb", "--no-defaults", "--skip-column-names", *options, "-e", statement)


def test_mariadb_counts_no_connection_of_a_denied_client_or_a_port_check(
    hub: None, folder: Path
) -> None:
    own_socket = f"--socket={start_mariadb(folder).home}/socket"
    query("CREATE USER shop@localhost", own_socket)
    node = start_mtls_node(folder, "Disabled")
    database = inbound("db", PORTS["db"], "tcp")
    database |= {"serviceAddress": "127.0.0.1", "servicePort": MARIADB_PORT}
    server = HubSidecar(node, dataplane("server", HUB, [database]))
    allowed = Client(node, "shop", "shop", 0)
    denied = Client(node, "reports", "reports", 1)
    node.apply_batch(
        server.dataplane, allowed.dataplane, denied.dataplane, permission("allow", "shop")
    )
    for proxy in (server, allowed, denied):
        proxy.start()

    def log_in() -> str:
        return query("SELECT 42", "--user=shop", "--host=127.0.0.1", f"--port={OUTBOUNDS['db']}")

    def counters() -> list[int]:
        names = "Variable_name IN ('Aborted_connects', 'Connections')"
        rows = query(f"SHOW GLOBAL STATUS WHERE {names}", own_socket).splitlines()
        return [int(row.split()[1]) for row in rows]

    wait_until(log_in, "the allowed client logs in")
    aborted, connections = counters()
    for attempt in [denied.dial("db") for _ in range(ATTEMPTS)]:
        socket.create_connection((HUB, PORTS["db"])).close()
        with attempt as stream, contextlib.suppress(ConnectionError):
            assert stream.recv(1) == b"", "the denied client is greeted"

    assert log_in().strip() == "42"
    # The login and the query of the counters are the two new connections.
    assert counters() == [aborted, connections + 2]


def test_the_port_checks_of_one_client_block_only_that_client(hub: None, folder: Path) -> None:
    node = start_mtls_node(folder, "Exclusive")
    server, checker, shop = (GuardedMachine(node, name) for name in ("db", "checker", "shop"))
    server.dataplane["networking"]["inbound"] = [inbound("db", MARIADB_PORT, "tcp")]
    hosts = folder / "hosts"
    hosts.write_text(f"127.0.0.1 localhost\n{checker.address} checker\n{shop.address} shop\n")
    run("mount", "--bind", hosts, "/etc/hosts")
    with server.network():
        own_socket = f"--socket={start_mariadb(folder).home}/socket"
    query("CREATE USER app@checker, app@shop", own_socket)
    for machine in (server, checker, shop):
        machine.start()

    def log_in(client: GuardedMachine) -> str:
        with client.network():
            address = client.resolve("db.svc.mesh.local")
            return query("SELECT CURRENT_USER()", "--user=app", f"--host={address}").strip()

    def is_blocked(client: GuardedMachine) -> bool:
        with client.connect(client.resolve("db.svc.mesh.local"), MARIADB_PORT) as stream:
            return b"is blocked" in stream.recv(500)

    for client in (checker, shop):
        assert wait_until(partial(log_in, client), "a login") == f"app@{client.name}"

    for _ in range(ATTEMPTS):
        is_blocked(checker)

    wait_until(partial(is_blocked, checker), "MariaDB blocks the checker")
    assert log_in(shop) == "app@shop"
