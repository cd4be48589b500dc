"""CPU and heap profiles have whole stacks, with the names of Ikada's functions."""

import itertools
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.system.harness import Node, request, secret, wait_until
from tests.system.harness.pprof import Profile, read_profile

pytestmark = pytest.mark.short

CPU_TYPES = [["samples", "count"], ["cpu", "nanoseconds"]]
HEAP_TYPES = [["inuse_objects", "count"], ["inuse_space", "bytes"]]
SECRET_NUMBERS = itertools.count()


def start_node(folder: Path, name: str, **settings: object) -> Node:
    node = Node(folder, name, DIAGNOSTICS_DEBUG_ENDPOINTS="true", **settings)
    node.start()
    return node


@pytest.fixture(scope="module")
def sampling_node(folder: Path) -> Node:
    return start_node(folder, "sampling", DIAGNOSTICS_HEAP_PROFILING="true")


def profile_under_load(node: Node, path: str) -> Profile:
    """Writes large Secrets meanwhile. They take CPU time, and their memory stays in use."""
    with ThreadPoolExecutor(1) as pool:
        pending = pool.submit(request, f"{node.diagnostics}/debug/pprof/{path}")
        # A CPU profile loads symbols before it begins, which can take longer than it runs.
        for number in itertools.cycle(itertools.islice(SECRET_NUMBERS, 100)):
            node.apply_batch(secret(f"load-{number}", "x" * 200_000, mesh=None))
            if pending.done():
                break
    response = pending.result()
    assert response.ok, response.text
    return read_profile(response.body)


def wait_for_deep_stacks(node: Node, path: str, types: list[list[str]]) -> None:
    """Profiles are samples, and one second on a busy machine may have none."""

    def deep_stacks() -> list[list[str]]:
        assert node.is_running()
        profile = profile_under_load(node, path)
        assert profile.types == types
        print(*(sample.stack[:12] for sample in profile.samples[:3]), sep="\n")
        return profile.deep_ikada_stacks()

    wait_until(deep_stacks, f"{path} has a deep stack with Ikada's functions", timeout=30)


def test_a_cpu_profile_has_deep_stacks(sampling_node: Node) -> None:
    wait_for_deep_stacks(sampling_node, "profile?seconds=1", CPU_TYPES)


def test_a_heap_profile_since_the_start_has_deep_stacks(sampling_node: Node) -> None:
    wait_for_deep_stacks(sampling_node, "heap", HEAP_TYPES)


def test_a_heap_profile_of_one_second_has_deep_stacks(folder: Path) -> None:
    wait_for_deep_stacks(start_node(folder, "on-demand"), "heap?seconds=1", HEAP_TYPES)
