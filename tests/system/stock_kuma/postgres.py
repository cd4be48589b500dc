"""The store of a Kuma that must survive a restart."""

from pathlib import Path

from tests.system.harness import Process, free_port, run

from .programs import postgres_programs

# PostgreSQL does not run as root.
NOBODY = 65534


class PostgresServer(Process):
    def __init__(self, folder: Path) -> None:
        programs = postgres_programs()
        assert programs, "PostgreSQL is missing."
        super().__init__(folder, "postgres", programs / "postgres", "-Ddata", user=NOBODY)
        self.programs = programs
        self.port = free_port()
        self.connection = ["--host=127.0.0.1", f"--port={self.port}", "--username=kuma"]
        self.command += [
            f"--port={self.port}",
            "--listen_addresses=127.0.0.1",
            "--unix_socket_directories=",
            "--fsync=off",
        ]

    def start(self) -> None:
        as_nobody = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
        flags = ["--username=kuma", "--auth=trust", "--no-sync", "--no-locale", "--wal-segsize=1"]
        run(*as_nobody, self.programs / "initdb", *flags, "data", cwd=self.home)

        self.launch()
        probe = [self.programs / "pg_isready", *self.connection, "--dbname=postgres"]
        self.wait_while_running(lambda: run(*probe), "PostgreSQL is ready")

    def create_database(self, name: str) -> None:
        run(self.programs / "createdb", *self.connection, name)
