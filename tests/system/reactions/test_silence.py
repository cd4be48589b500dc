"""Machines that the node or their clients no longer hear."""

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.system.harness import HUB, request, run, wait_until

from .load import Load
from .mesh import Mesh, assert_holds
from .servers import HttpApp

pytestmark = pytest.mark.sandbox

# With the settings below, the node gives a proxy 6 s to return.
ABSENCE_SECONDS = 15
USER_TIMEOUT_SECONDS = 20


@pytest.fixture(scope="module")
def shared_mesh(hub: None, folder: Path) -> Mesh:
    return Mesh.install(
        folder, XDS_SERVER_DATAPLANE_SILENCE_TIMEOUT="5s", XDS_DATAPLANE_DEREGISTRATION_DELAY="1s"
    )


def test_a_last_instance_that_loses_only_its_node_keeps_its_dataplane_and_its_calls(mesh):
    [instance] = mesh.add("last", 1)
    HttpApp(instance)
    service = mesh.start("last", [instance])
    url = f"{mesh.node.api}/meshes/default/dataplanes/{instance.name}"

    def is_gone_or_offline() -> bool:
        overview = request(f"{url}/_overview")
        if overview.status == 404:
            return True
        return "disconnectTime" in overview.json()["dataplaneInsight"]["subscriptions"][-1]

    with Load(service.answering_instance) as load:
        load.wait_for_shares([instance])
        with instance.network():
            run("iptables", "-A", "OUTPUT", "-d", HUB, "-j", "DROP")
        wait_until(is_gone_or_offline, "the node has lost the proxy", timeout=60)

        assert_holds(lambda: request(url).ok, "the Dataplane exists", ABSENCE_SECONDS)

    assert not load.failures(), load.tally()
    instance.kill()


def test_a_request_to_a_dead_machine_is_retried_within_30_seconds(mesh):
    """Without a control plane and with unacknowledged data, only TCP_USER_TIMEOUT can notice."""
    instances = mesh.add("web", 2)
    for instance in instances:
        HttpApp(instance)
    service = mesh.start("web", instances)
    with Load(service.answering_instance) as load:
        load.wait_for_shares(instances)

    with mesh.without_control_plane(), instances[0].unplugged(), ThreadPoolExecutor(8) as pool:
        start = time.monotonic()
        answers = set(pool.map(lambda _: service.answering_instance(timeout=40), range(8)))
        seconds = time.monotonic() - start

    print(f"the slowest request took {seconds:.1f} s")
    assert answers == {instances[1].name}
    assert seconds > USER_TIMEOUT_SECONDS / 2, "no request went to the dead machine"
    assert seconds < 30
