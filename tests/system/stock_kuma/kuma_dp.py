"""Runs the harness's proxies with kuma-dp in place of ikada-dp."""

import os

from tests.system.harness import Machine, Sidecar, run
from tests.system.harness.hub import PROXY_USER

from .programs import KUMA_DP

# Flags that only ikada-dp has.
IKADA_FLAGS = ("--readiness-port=", "--state-dir=", "--dns-upstream=", "--load-services=")
# The port to which a machine's firewall redirects DNS queries.
DNS_PORT = 15053


def use_kuma_dp(proxy: Sidecar) -> None:
    """Applies from the next launch on."""
    # A machine's proxy has its own user, who may be unable to enter KUMA_DIR.
    program = proxy.folder / "kuma-dp"
    if not program.exists():
        program.touch()
        run("mount", "--bind", KUMA_DP, program)

    arguments = [word for word in proxy.command[1:] if not str(word).startswith(IKADA_FLAGS)]
    proxy.command = [program, *arguments]
    proxy.env |= {
        "KUMA_READINESS_PORT": str(proxy.readiness_port),
        "KUMA_DATAPLANE_DRAIN_TIME": "1s",
        # The embedded DNS server needs no CoreDNS.
        "KUMA_DNS_ENABLED": str(isinstance(proxy, Machine)).lower(),
        "KUMA_DNS_PROXY_PORT": str(DNS_PORT),
    }
    if isinstance(proxy, Machine):
        # The harness waits for its readiness port, in place of which 2.13 has a socket by default.
        proxy.env["KUMA_READINESS_UNIX_SOCKET_DISABLED"] = "true"
        # 2.13 may open its other sockets before it has created their folder.
        proxy.work_dir.mkdir(exist_ok=True)
        os.chown(proxy.work_dir, PROXY_USER, PROXY_USER)
