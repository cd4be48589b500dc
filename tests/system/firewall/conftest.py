from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.harness import run
from tests.system.harness.sandbox import require_sandbox

from .host import STATE, V4, V6, Addresses, Host


@pytest.fixture(scope="module")
def private_state() -> None:
    require_sandbox()
    run("mount", "-t", "tmpfs", "tmpfs", STATE.parent)


@pytest.fixture
def host(folder: Path, private_state: None) -> Iterator[Host]:
    """A new machine, whose guard has not been started."""
    machine = Host(folder)
    yield machine
    machine.guard.stop()


@pytest.fixture(params=[V4, V6], ids=["ipv4", "ipv6"])
def at(request: pytest.FixtureRequest) -> Addresses:
    addresses: Addresses = request.param
    return addresses
