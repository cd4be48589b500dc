"""An Ikada that replaces a Kuma on VMs by the commands of docs/start/migrate-zones.md."""

import json
import os
import re
import shutil
import signal
import textwrap
from pathlib import Path

from tests.system.harness import HUB, PROGRAMS, ROOT, Json, free_port, run, wait_until
from tests.system.harness.sandbox import require_sandbox
from tests.system.systemd.manual import sections

from .kuma_node import KumaNode

PAGE = ROOT / "docs/start/migrate-zones.md"
EXAMPLE_ADDRESS = "https://kuma.example.org:5682"


def shell_blocks(heading: str) -> list[str]:
    blocks = re.findall(r"```sh\n(.*?) *```", sections(PAGE)[heading], re.DOTALL)
    return [textwrap.dedent(block) for block in blocks]


class MigrationTarget:
    """A machine on which `ikada-cp init` has run, with Kuma's certificate and `settings`."""

    def __init__(self, kuma: KumaNode, *init_flags: str, **settings: object) -> None:
        require_sandbox()
        self.kuma = kuma
        self.root = kuma.folder / f"{kuma.name}-ikada"
        self.dp_port = free_port()
        https_port = free_port()
        self.remote_api = f"https://{HUB}:{https_port}"
        self.redirect: list[str] = []
        self.env = {
            "PATH": f"{PROGRAMS}:{os.environ['PATH']}",
            "HOME": str(self.root),
            "IKADA_ROOT": str(self.root),
        }

        (self.root / "etc/ikada").mkdir(parents=True)
        (self.root / "kuma-admin.token").write_text(kuma.admin_token())
        peer_address = f"{HUB}:{free_port()}"
        config = {
            "general": {
                "tlsCertFile": shutil.copy(kuma.ca, self.root),
                "tlsKeyFile": shutil.copy(kuma.key, self.root),
            },
            "apiServer": {"http": {"port": free_port()}, "https": {"port": https_port}},
            "dpServer": {"port": self.dp_port},
            "diagnostics": {"serverPort": free_port()},
            "monitoringAssignmentServer": {"port": free_port()},
            # New proxies must connect to the address that moves.
            "bootstrapServer": {"params": {"xdsPort": kuma.dp_port}},
            "raft": {"listen": peer_address},
            **settings,
        }
        (self.root / "etc/ikada/cp.yaml").write_text(json.dumps(config))
        self.shell(f"ikada-cp init --advertise={peer_address} {' '.join(init_flags)}")

    def shell(self, commands: str, stdin: str = "") -> str:
        commands = commands.replace(EXAMPLE_ADDRESS, self.kuma.remote_api)
        return run(
            "bash", "-ec", commands, cwd=self.root, env=self.env, stdin=stdin, with_stderr=True
        )

    def apply(self, resource: Json) -> None:
        self.shell("ikadactl apply -f -", stdin=json.dumps(resource))

    def preview(self) -> str:
        return self.shell(shell_blocks("Move a control plane")[0])

    def copy(self) -> str:
        preview, copy = shell_blocks("Move a control plane")
        variable = preview.splitlines()[0]
        return self.shell(f"{variable}\n{copy}")

    def verify(self) -> str:
        (commands,) = shell_blocks("Verify")
        # `check` exits with 1 for a warning, and rightly warns of the denied calls.
        return self.shell(f"{commands.strip()} || [ $? = 1 ]")

    def count_online(self, kind: str) -> int:
        return self.shell(f"ikadactl inspect {kind}").count("Online")

    def replace_kuma(self, kuma_port: int, own_port: int) -> None:
        """Stops Kuma, and moves its address as a load balancer would."""
        self.kuma.stop()
        self.redirect = f"-p tcp --dport {kuma_port} -j REDIRECT --to-ports {own_port}".split()
        self.change_redirect("--append")

    def go_back(self) -> None:
        (pid_file,) = self.root.rglob("*.pid")
        pid = int(pid_file.read_text().split()[0])
        os.kill(pid, signal.SIGTERM)
        wait_until(lambda: not Path(f"/proc/{pid}").exists(), "Ikada has exited")

        self.kuma.start()
        self.change_redirect("--delete")

    def change_redirect(self, action: str) -> None:
        for chain in ("OUTPUT", "PREROUTING"):
            run("iptables", "--table=nat", action, chain, *self.redirect)
