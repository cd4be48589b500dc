"""The fixtures that all suites share. Each lasts for a module, or for a sandbox if that is shorter.

docs/contribute/testing.md explains the conventions.
"""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.harness import (
    Cluster,
    Kubelet,
    Kubernetes,
    Machine,
    Node,
    Sidecar,
    Zones,
    dataplane,
    free_port,
    inbound,
    run,
)
from tests.system.harness.cluster import RAFT_TIMING
from tests.system.harness.hub import create_hub
from tests.system.harness.plugin import HAS_FAILED
from tests.system.harness.process import kill_all
from tests.system.harness.releases import last_release_programs
from tests.system.harness.sandbox import new_folder

OLD_PROGRAMS = pytest.StashKey[Path]()


def pytest_collection_finish(session: pytest.Session) -> None:
    """Builds the last release before the sandboxes start, in which nothing can be downloaded."""
    is_needed = any("old_programs" in getattr(item, "fixturenames", ()) for item in session.items)
    if is_needed and not session.config.option.collectonly:
        session.config.stash[OLD_PROGRAMS] = last_release_programs()


@pytest.fixture(scope="module")
def old_programs(pytestconfig: pytest.Config) -> Path:
    """The folder with the programs of the last release."""
    return pytestconfig.stash[OLD_PROGRAMS]


@pytest.fixture(scope="module")
def folder(pytestconfig: pytest.Config) -> Iterator[Path]:
    """A folder for processes, which are killed at the end. It is kept if a test has failed."""
    path = new_folder()
    yield path
    kill_all(path)
    if not pytestconfig.stash.get(HAS_FAILED, False):
        remove_folder(path)


def remove_folder(path: Path) -> None:
    mount_points = [line.split()[1] for line in Path("/proc/self/mounts").read_text().splitlines()]
    inside = [point for point in mount_points if Path(point).is_relative_to(path)]
    for point in reversed(inside):
        run("umount", "--lazy", point)
    # A daemon in a sandbox may still be writing.
    shutil.rmtree(path, ignore_errors=True)


@pytest.fixture(scope="module")
def node(folder: Path) -> Node:
    """A running control plane of one node, with the mesh `default`."""
    started = Node(folder, "cp", XDS_SERVER_DATAPLANE_STATUS_FLUSH_INTERVAL="1s")
    started.start()
    return started


@pytest.fixture(scope="module")
def cluster(folder: Path) -> Cluster[Node]:
    """A running cluster of three voters."""
    started = Cluster.of_size(folder, 3, **RAFT_TIMING)
    started.start()
    return started


@pytest.fixture(scope="module")
def zones(folder: Path) -> Zones:
    """A running global with the zones `east` and `west`, which have the mesh `default`."""
    started = Zones(Node(folder, "global"))
    started.start_global()
    for zone in ("east", "west"):
        started.add(zone)
        started.wait_for_sync(zone, "/meshes/default")
    return started


@pytest.fixture(scope="module")
def hub(folder: Path) -> None:
    """The bridge that a `Machine` and a `HubSidecar` need. It needs root and a sandbox.

    Request it, or `machine`, before `node`: a node's certificate names the addresses at its start.
    """
    create_hub(folder)


@pytest.fixture(scope="module")
def machine(hub: None, node: Node) -> Machine:
    """A machine of the service `client`, whose transparent proxy is ready."""
    started = Machine(node, "machine")
    node.apply_batch(started.dataplane)
    started.start()
    return started


@pytest.fixture(scope="module")
def sidecar(node: Node) -> Sidecar:
    """A ready proxy of the service `web`, connected to `node`."""
    web = inbound("web", free_port(), serviceAddress="127.0.0.1", servicePort=free_port())
    # The node cannot reach the admin API of an Envoy whose address is 127.0.0.1.
    started = Sidecar(node, dataplane("web", "127.0.0.2", [web], admin={"port": free_port()}))
    started.start()
    return started


@pytest.fixture(scope="module")
def kubernetes(folder: Path) -> Kubernetes:
    """A running Kubernetes without a node. It needs a sandbox."""
    started = Kubernetes(folder)
    started.start()
    return started


@pytest.fixture(scope="module")
def kubelet(kubernetes: Kubernetes) -> Iterator[Kubelet]:
    """A node of `kubernetes` that runs real Pods. It needs root."""
    with Kubelet(kubernetes) as started:
        yield started
