"""`ssh -R` from a site to an sshd in the cloud. Both have OpenSSH's defaults and their own keys."""

import socket
from pathlib import Path
from shutil import which

from tests.system.harness import Process, free_port, run
from tests.system.harness.sandbox import require_sandbox

from .proxies import process_tree
from .sites import CLOUD, Site


def new_key(file: Path) -> Path:
    """Returns the file of the public key."""
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", file)
    return file.with_suffix(".pub")


def as_flags(**options: object) -> list[str]:
    return [f"-o{name}={value}" for name, value in options.items()]


class ReverseForward:
    """Leads from `port` on the cloud's loopback address to a port of the site."""

    def __init__(self, folder: Path, site: Site, site_port: int) -> None:
        require_sandbox()
        self.port = free_port()
        self.server = Process(folder, "sshd")
        self.client = Process(folder, "ssh")
        ssh_port = free_port()
        host_key = new_key(self.server.home / "key")
        user_key = new_key(self.client.home / "key")
        known_hosts = self.client.home / "known_hosts"
        known_hosts.write_text(f"[{CLOUD}]:{ssh_port} {host_key.read_text()}")

        # The sandbox has its own /run.
        Path("/run/sshd").mkdir()
        server_flags = as_flags(
            ListenAddress=f"{CLOUD}:{ssh_port}",
            HostKey=self.server.home / "key",
            AuthorizedKeysFile=user_key,
            AuthenticationMethods="publickey",
            PidFile="none",
            # The keys are below /tmp, to which everybody can write.
            StrictModes="no",
        )
        self.server.command = [which("sshd"), "-D", "-e", "-f", "/dev/null", *server_flags]
        self.server.launch()
        self.server.wait_while_running(lambda: is_listening(CLOUD, ssh_port), "sshd listens")

        client_flags = as_flags(
            Port=ssh_port,
            IdentityFile=self.client.home / "key",
            IdentityAgent="none",
            UserKnownHostsFile=known_hosts,
            BatchMode="yes",
            ExitOnForwardFailure="yes",
        )
        forward = f"{self.port}:{site.address}:{site_port}"
        self.client.command = ["ssh", "-F", "none", "-N", *client_flags, "-R", forward, CLOUD]
        with site.network():
            self.client.launch()
        self.client.wait_while_running(lambda: is_listening("127.0.0.1", self.port), "ssh forwards")

    def pids(self) -> list[int]:
        return [self.client.pid, *process_tree(self.server.pid)]


def is_listening(address: str, port: int) -> bool:
    with socket.create_connection((address, port)):
        return True
