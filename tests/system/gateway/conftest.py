from pathlib import Path

import pytest

from .edge import Edge


@pytest.fixture(scope="module")
def edge(folder: Path) -> Edge:
    return Edge(folder)
