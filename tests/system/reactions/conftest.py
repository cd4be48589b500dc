from collections.abc import Iterator
from pathlib import Path

import pytest

from .mesh import Mesh


@pytest.fixture(scope="module")
def shared_mesh(hub: None, folder: Path) -> Mesh:
    return Mesh.install(folder)


@pytest.fixture
def mesh(shared_mesh: Mesh) -> Iterator[Mesh]:
    """The module's mesh. The instances that a test adds are stopped after it."""
    yield shared_mesh
    shared_mesh.remove_instances()
