from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.harness import Node
from tests.system.harness.plugin import HAS_FAILED

from .matrix import Fault, row_of
from .monitoring import Monitor


def pytest_itemcollected(item: pytest.Function) -> None:
    if row := row_of(item.function):
        item.extra_keyword_matches.update(row.raises)


@pytest.fixture(scope="module")
def monitor(folder: Path) -> Monitor:
    """The fixture that creates the nodes starts it."""
    return Monitor(folder)


@pytest.fixture(scope="module")
def node(folder: Path, monitor: Monitor) -> Node:
    """A monitored node about which nothing is reported."""
    started = Node(folder)
    started.use_memory_disk()
    monitor.start([started])
    started.start()
    monitor.wait_until_ready()
    return started


@pytest.fixture
def fault(request: pytest.FixtureRequest, monitor: Monitor) -> Iterator[Fault]:
    """The fault that the test's `@row` describes. After the test, nothing may be reported."""
    row = row_of(request.function)
    assert row, "the test lacks @row"
    described = Fault(row, monitor)
    yield described
    if request.config.stash[HAS_FAILED]:
        print("The last findings:", *monitor.last_findings, sep="\n")
        return
    assert described.is_cleared, "the test has not waited for its fault and its fix"
    monitor.wait_until_silent()
