"""First uses follow each other without a pause, so every step of a reload interrupts one."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.system.harness import Machine, Node, apps, wait_until
from tests.system.harness.hub import LOAD_ON_FIRST_USE, start_mtls_node

from .mesh import external

pytestmark = pytest.mark.sandbox

SERVICES = 200
RELOADS = 15


@pytest.fixture(scope="module")
def node(hub: None, folder: Path) -> Node:
    # A retry would hide that a first attempt has failed.
    return start_mtls_node(folder, "Everywhere", skipCreatingInitialPolicies=["MeshRetry"])


@pytest.fixture(scope="module")
def addresses(node: Node) -> list[str]:
    def assigned() -> list[str]:
        services = node.get(f"/meshes/default/meshexternalservices?size={SERVICES}")["items"]
        vips = (service.get("status", {}).get("vip", {}) for service in services)
        return [vip["ip"] for vip in vips if "ip" in vip]

    port = apps.serve("crowd")
    node.apply_batch(*(external(f"crowd{number}", port) for number in range(SERVICES)))
    wait_until(lambda: len(assigned()) == SERVICES, "each service has its virtual IP")
    return assigned()


@pytest.fixture(scope="module")
def client(node: Node) -> Machine:
    machine = Machine(node, "client", "--concurrency=2", "--hot-restart")
    machine.load_services(LOAD_ON_FIRST_USE)
    node.apply_batch(machine.dataplane)
    return machine


@pytest.mark.parametrize("attempt", range(RELOADS))
def test_no_first_use_fails(client: Machine, addresses: list[str], attempt: int) -> None:
    client.start_cold()
    with ThreadPoolExecutor(1) as pool:
        reload = pool.submit(client.reload)
        for address in addresses:
            with client.connect(address, 80) as stream:
                assert "200 crowd answers" in apps.call(stream)
            if reload.done():
                break
        reload.result()
