"""A module overrides these fixtures if it needs other settings."""

from pathlib import Path

import pytest

from tests.system.harness import Node
from tests.system.harness.sandbox import hide_cloud_credentials
from tests.system.harness.vault import Vault

from .control_plane import new_node
from .mesh import Mesh, start_mesh


@pytest.fixture(scope="module", autouse=True)
def without_cloud_credentials(folder: Path) -> None:
    hide_cloud_credentials(folder)


@pytest.fixture(scope="module")
def vault(folder: Path) -> Vault:
    started = Vault(folder)
    started.start()
    return started


@pytest.fixture(scope="module")
def node(folder: Path) -> Node:
    started = new_node(folder)
    started.start()
    return started


@pytest.fixture(scope="module")
def mesh(node: Node) -> Mesh:
    """Traffic with certificates from the builtin CA."""
    return start_mesh(node)
