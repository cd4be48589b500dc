"""Real servers fail no more calls through the mesh than for a plain client at the same time.

Each call has its own connection. The three services go through each fault together.
"""

import contextlib
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from .load import Load
from .mesh import Mesh
from .real_servers import Deployment, MariaDb, Nginx, Redis

pytestmark = pytest.mark.sandbox

CALLS_PER_SECOND = 10
# The clients do not call at the same instants, and a sidecar polls its application's port every
# 100 ms. So each stop or start of an instance can cost one of them a call more.
TOLERATED_CALLS = 4
# Once the accept queue of a frozen server is full, Envoy closes its waiting connections. A plain
# client waits on, so it saves the calls of the last two seconds before the repair.
CALLS_SAVED_BY_WAITING = 2 * CALLS_PER_SECOND
OUTAGE_SECONDS = 20


@pytest.fixture(scope="module")
def deployments(shared_mesh: Mesh) -> list[Deployment]:
    return [Nginx(shared_mesh), Redis(shared_mesh), MariaDb(shared_mesh)]


def count_extra_failures(deployment: Deployment, fault: Callable[[Deployment], None]) -> int:
    """Counts from before the fault until both clients use both instances again."""
    meshed = Load(deployment.call_through_mesh, CALLS_PER_SECOND)
    plain = Load(deployment.call_directly, CALLS_PER_SECOND)
    with contextlib.ExitStack() as stack:
        stack.callback(
            lambda: print(f"{deployment.name}\n  mesh:  {meshed.tally()}\n  plain: {plain.tally()}")
        )
        for load in (meshed, plain):
            stack.enter_context(load)
        meshed.wait_for_shares(deployment.instances)

        fault(deployment)

        for load in (meshed, plain):
            load.wait_for_shares(deployment.instances)
    return len(meshed.failures()) - len(plain.failures())


def lose_dependency(deployment: Deployment) -> None:
    with deployment.without_dependency():
        time.sleep(OUTAGE_SECONDS)


def restart_in_turn(deployment: Deployment) -> None:
    deployment.restart_in_turn(pause=6)


def reboot(deployment: Deployment) -> None:
    deployment.reboot_one(silent_seconds=OUTAGE_SECONDS, start_seconds=5)


@pytest.mark.parametrize("fault", [lose_dependency, restart_in_turn, reboot])
def test_the_mesh_fails_no_more_calls_than_a_plain_client(deployments, fault):
    with ThreadPoolExecutor(len(deployments)) as pool:
        runs = {one.name: pool.submit(count_extra_failures, one, fault) for one in deployments}

    extra_failures = {name: run.result() for name, run in runs.items()}
    for one in deployments:
        is_frozen = fault is lose_dependency and isinstance(one, MariaDb)
        tolerance = TOLERATED_CALLS + (CALLS_SAVED_BY_WAITING if is_frozen else 0)
        assert extra_failures[one.name] <= tolerance, extra_failures
