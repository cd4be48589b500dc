from pathlib import Path

import pytest

from tests.system.harness.sandbox import hide_cloud_credentials


@pytest.fixture(scope="module", autouse=True)
def without_cloud_credentials(folder: Path) -> None:
    hide_cloud_credentials(folder)
