"""Times how simulated proxies connect with the builtin CA and with an intermediate from Vault."""

import argparse
import time
from pathlib import Path

from tests.system.harness import Json, Node, enter_sandbox, plain_mesh, run, wait_until_equal
from tests.system.harness.sandbox import hide_cloud_credentials
from tests.system.harness.vault import Vault

from .load_generator import LoadGenerator, proxies_per_connection

ROUNDS = 2
INSTANCES = 10


def connect(folder: Path, name: str, backend: Json, proxies: int) -> float:
    """Returns the seconds until every proxy has ACKed its configuration and its certificate."""
    node = Node(folder, name)
    node.use_memory_disk()
    node.set(BACKUP_DIRECTORY="")
    run("mount", "-o", "remount,size=2g", node.disk)
    node.start()
    mtls = {"enabledBackend": "ca-1", "backends": [{"name": "ca-1"} | backend]}
    services = proxies // INSTANCES
    scenario = {
        "name": name,
        "services": services,
        "instances": INSTANCES,
        "proxiesPerConnection": proxies_per_connection(proxies),
        "reach": {"services": min(20, services - 1), "transparent": True},
        "mesh": {"resources": [plain_mesh(mtls=mtls)]},
    }
    generator = LoadGenerator([node], scenario)
    generator.launch()
    wait_until_equal(
        lambda: [ca["type"] for ca in node.get("/meshes/default/_ca")["authorities"]],
        [backend["type"]],
        "the CA is ready",
    )
    time.sleep(1)
    report = generator.step("grow", instances=INSTANCES, timeout="5m")
    generator.kill()
    node.kill()
    run("umount", node.disk)
    return float(report["seconds"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--proxies", type=int, default=10_000, help="default: %(default)s")
    proxies = parser.parse_args().proxies
    folder = enter_sandbox()
    hide_cloud_credentials(folder)
    vault = Vault(folder)
    vault.start()
    backends = {
        "builtin": {"type": "builtin"},
        "intermediate": vault.backend(vault.app_role(), intermediate="7d"),
    }
    best: dict[str, float] = {}
    print("| CA | Proxies | Seconds | Calls to Vault |\n|---|---|---|---|")
    for number in range(ROUNDS):
        for name, backend in backends.items():
            before = vault.count_calls()
            seconds = connect(folder, f"{name}-{number}", backend, proxies)
            calls = vault.count_calls() - before
            best[name] = min(seconds, best.get(name, seconds))
            print(f"| {name} | {proxies:,} | {seconds:.2f} | {calls} |", flush=True)
    assert vault.count_calls("sign-intermediate") >= 2 * ROUNDS, "Vault has signed too few"
    ratio = best["intermediate"] / best["builtin"]
    print(f"The intermediate takes {ratio:.2f} times as long as the builtin CA.")


if __name__ == "__main__":
    main()
