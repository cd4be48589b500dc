"""Connects simulated proxies to one node, with the builtin CA and with an intermediate from Vault
in turn, and prints the times.
"""

import json
import resource
import subprocess
import time
from pathlib import Path

from bed import PROGRAMS, Json, Node, run, until
from mesh import expect
from vault import Vault

ROUNDS = 2


def connect(folder: Path, name: str, backend: Json, proxies: int) -> float:
    """Returns the seconds until every proxy has acknowledged its configuration, which includes its
    certificate.
    """
    node = Node(folder, name, BACKUP_DIRECTORY="")
    instances = 10
    run("mount", "-o", "remount,size=2g", node.disk)
    node.start()
    mesh = {
        "type": "Mesh",
        "name": "default",
        "mtls": {"enabledBackend": "ca-1", "backends": [{"name": "ca-1"} | backend]},
    }
    per_connection = proxies // (resource.getrlimit(resource.RLIMIT_NOFILE)[1] * 9 // 10) + 1
    scenario = {
        "name": name,
        "services": proxies // instances,
        "instances": instances,
        "proxiesPerConnection": per_connection,
    }
    scenario |= {
        "reach": {"services": min(20, proxies // instances - 1), "transparent": True},
        "mesh": {"resources": [mesh]},
    }
    (file := node.home / "scenario.yaml").write_text(json.dumps(scenario))
    flags = [
        "--stdin",
        "--skip-verify",
        "--api",
        node.api,
        "--cp-address",
        f"127.0.0.1:{node.dp_port}",
    ]
    with subprocess.Popen(
        [PROGRAMS / "ikada-loadgen", "run", file, *flags],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as generator:
        assert generator.stdin and generator.stdout
        try:
            until(
                "the CA is ready",
                lambda: (
                    [ca["type"] for ca in node.get("/meshes/default/_ca")["authorities"]]
                    != [backend["type"]]
                ),
            )
            time.sleep(1)
            print(
                json.dumps({"grow": {"instances": instances, "timeout": "5m"}}),
                file=generator.stdin,
                flush=True,
            )
            report = json.loads(generator.stdout.readline())
        finally:
            generator.kill()
    expect("failed" not in report, f"all proxies connect: {report}")
    node.kill()
    run("umount", node.disk)
    return float(report["seconds"])


def compare(folder: Path, proxies: int) -> None:
    vault = Vault(folder)
    vault.set_up()
    backends = {
        "builtin": {"type": "builtin"},
        "intermediate": vault.backend(vault.app_role(), intermediate="7d"),
    }
    best: dict[str, float] = {}
    print("| CA | Proxies | Seconds | Calls to Vault |\n|---|---|---|---|")
    for number in range(ROUNDS):
        for name, backend in backends.items():
            before = vault.relay.count()
            seconds = connect(folder, f"{name}-{number}", backend, proxies)
            best[name] = min(seconds, best.get(name, seconds))
            print(
                f"| {name} | {proxies:,} | {seconds:.2f} | {vault.relay.count() - before} |",
                flush=True,
            )
    expect(
        vault.relay.count("sign-intermediate") >= 2 * ROUNDS, "Vault has signed the intermediates"
    )
    print(
        f"The intermediate takes {best['intermediate'] / best['builtin']:.2f} times as long as the builtin CA."
    )
