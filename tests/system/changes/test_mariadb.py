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
    resource,
    run,
    wait_until,
)
from tests.system.harness.hub import start_mtls_node

from .mesh import OUTBOUNDS, PORTS, Client, permission

pytestmark = pytest.mark.sandbox(each=True)

MARIADB_PORT = 3306
ATTEMPTS = 110


def start_mariadb(folder: Path, *settings: str) -> Process:
    server = Process(folder, "mariadb")
    options = ["--no-defaults", f"--datadir={server.home}/data", "--user=root"]
    run("mariadb-install-db", *options, "--auth-root-authentication-method=normal")
    server.command = ["mariadbd", *options, *settings, f"--socket={server.home}/socket"]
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


def log_in_by_name(client: GuardedMachine) -> str:
    with client.network():
        address = client.resolve("db.svc.mesh.local")
        return query("SELECT 42", "--user=app", f"--host={address}").strip()


def is_blocked(client: GuardedMachine) -> bool:
    with client.connect(client.resolve("db.svc.mesh.local"), MARIADB_PORT) as stream:
        return b"is blocked" in stream.recv(500)


class TwoClients:
    """MariaDB and its clients `checker` and `shop`, whose machines have the scope `mesh`."""

    def __init__(self, folder: Path, *settings: str) -> None:
        self.node = start_mtls_node(folder, "Exclusive")
        server, checker, shop = (GuardedMachine(self.node, it) for it in ("db", "checker", "shop"))
        server.dataplane["networking"]["inbound"] = [inbound("db", MARIADB_PORT, "tcp")]
        hosts = folder / "hosts"
        hosts.write_text(f"127.0.0.1 localhost\n{checker.address} checker\n{shop.address} shop\n")
        run("mount", "--bind", hosts, "/etc/hosts")
        with server.network():
            self.own_socket = f"--socket={start_mariadb(folder, *settings).home}/socket"
        query(f"CREATE USER app@'{checker.address}', app@'{shop.address}'", self.own_socket)

        for machine in (server, checker, shop):
            machine.start()
        for client in (checker, shop):
            wait_until(partial(log_in_by_name, client), "a login")
        self.checker = checker
        self.shop = shop

    def run_health_checks(self) -> str:
        """Returns what `apply` has said, when MariaDB has seen too many checks of `checker`."""
        check = {"interval": "0.05s", "noTrafficInterval": "0.05s", "timeout": "5s", "tcp": {}}
        spec = {
            "targetRef": {"kind": "Dataplane", "name": "checker"},
            "to": [{"targetRef": {"kind": "MeshService", "name": "db"}, "default": check}],
        }
        file = self.node.write_resources(resource("MeshHealthCheck", "db", spec))
        answer = self.node.ctl("apply", "-f", file, with_stderr=True)

        def aborted() -> int:
            row = query("SHOW GLOBAL STATUS LIKE 'Aborted_connects'", self.own_socket)
            return int(row.split()[1])

        wait_until(lambda: aborted() >= ATTEMPTS, "the checks have reached MariaDB")
        return answer


def test_the_port_checks_of_one_client_block_only_that_client(hub: None, folder: Path) -> None:
    mesh = TwoClients(folder)

    for _ in range(ATTEMPTS):
        is_blocked(mesh.checker)

    wait_until(partial(is_blocked, mesh.checker), "MariaDB blocks the checker")
    assert log_in_by_name(mesh.shop) == "42"


def test_a_tcp_health_check_is_warned_of_and_blocks_only_its_clients(
    hub: None, folder: Path
) -> None:
    mesh = TwoClients(folder)

    warnings = mesh.run_health_checks()

    assert "skip_name_resolve" in warnings
    assert is_blocked(mesh.checker)
    assert log_in_by_name(mesh.shop) == "42"


def test_a_tcp_health_check_blocks_nobody_with_skip_name_resolve(hub: None, folder: Path) -> None:
    mesh = TwoClients(folder, "--skip-name-resolve")

    mesh.run_health_checks()

    assert log_in_by_name(mesh.checker) == "42"
