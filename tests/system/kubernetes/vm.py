"""A machine in another network than the Pods, with a route to them."""

import itertools
import json
import os
from pathlib import Path
from typing import Self

from tests.system.harness import ENVOY, PROGRAMS, Process, run
from tests.system.harness.kubelet import BUSYBOX
from tests.system.harness.kubernetes import HOST
from tests.system.harness.process import children

from . import netns

PROXY_USER = 5678
AS_PROXY = (f"--setuid={PROXY_USER}", f"--setgid={PROXY_USER}")
NAMESPACES = ("--net", "--mount", "--pid")
_numbers = itertools.count(1)


class Vm:
    """Serves HTTP on port 8080 until the end of a `with` block."""

    def __init__(self, folder: Path, name: str, programs: Path = PROGRAMS) -> None:
        self.name = name
        # The proxy's user can reach this folder of the sandbox, wherever `folder` is.
        self.home = Path("/run", name)
        (self.home / "www").mkdir(parents=True)
        os.chown(self.home, PROXY_USER, PROXY_USER)
        (self.home / "www/index.html").write_text(f"{name} answers\n")
        (self.home / "resolv.conf").write_text(f"nameserver {HOST}\n")

        # All processes of the machine end with this one.
        unshare = ("unshare", *NAMESPACES, "--fork", "--kill-child", "--mount-proc")
        self.init = Process(folder, name, *unshare, "sleep", "infinity")
        self.init.launch()
        self.init.wait_while_running(
            lambda: any(map(netns.is_sleeping, children(self.init.pid))), f"{name} runs"
        )
        (pid,) = children(self.init.pid)
        self.enter = ["nsenter", f"--target={pid}", *NAMESPACES]
        self.network = Path(f"/proc/{pid}/ns/net")
        self.address = netns.connect(pid, name, f"10.91.{next(_numbers)}")
        run(*self.enter, "mount", "--bind", self.home / "resolv.conf", "/etc/resolv.conf")
        run(*self.enter, "mount", "-t", "tmpfs", "tmpfs", "/dev/shm")
        files = {"ikada-dp": programs / "ikada-dp", "envoy": ENVOY, "busybox": BUSYBOX}
        for program, file in files.items():
            (self.home / program).touch()
            run(*self.enter, "mount", "--bind", file, self.home / program)
        run(*self.enter, self.home / "busybox", "httpd", "-p", "8080", "-h", self.home / "www")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.init.kill()

    def join(self, token: str) -> None:
        """Does what `ikada-dp join --transparent-proxy` does on a machine with systemd."""
        program = self.home / "ikada-dp"
        config = self.home / "redirect.yaml"
        redirect = {"kumaDPUser": str(PROXY_USER), "redirect": {"dns": {"enabled": True}}}
        config.write_text(json.dumps(redirect))
        run(*self.enter, program, "install", "transparent-proxy", f"--config-file={config}")
        self.start_proxy(
            token,
            IKADA_DATAPLANE_RUNTIME_TRANSPARENT_PROXY_CONFIG=str(config),
            # `join` does not know of these rules.
            IKADA_DP_ALLOW_BYPASS="true",
        )

    def start_proxy(self, token: str, **env: str) -> None:
        """Runs `ikada-dp join`, and redirects no traffic."""
        env |= {"KUMA_DATAPLANE_RUNTIME_CONCURRENCY": "1", "TMPDIR": str(self.home)}
        flags = [f"--root={self.home}", f"--name={self.name}", f"--binary-path={self.home}/envoy"]
        run(*self.enter, *AS_PROXY, self.home / "ikada-dp", "join", token, *flags, env=env)

    def reload(self, programs: Path) -> None:
        """Installs another `ikada-dp`, and reloads the proxy as its systemd unit would."""
        program = self.home / "ikada-dp"
        run(*self.enter, "mount", "--bind", programs / "ikada-dp", program)
        (pid_file,) = self.home.glob("run/*/ikada-dp.pid")
        run(*self.enter, *AS_PROXY, program, "reload", f"--work-dir={pid_file.parent}")

    def call(self, url: str) -> str:
        """Returns the answer or the error."""
        wget = ("timeout", "20", self.home / "busybox", "wget", "-qO-", url)
        return run(*self.enter, *wget, check=False, with_stderr=True).strip()
