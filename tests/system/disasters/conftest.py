"""Provides the programs of 0.5.0."""

import os
from pathlib import Path

import pytest

from tests.system.harness.releases import RELEASE_0_5, build_release

PROGRAMS_0_5 = pytest.StashKey[Path]()


def pytest_collection_finish(session: pytest.Session) -> None:
    """Builds them before the sandboxes start, in which nothing can be downloaded."""
    is_needed = any("programs_0_5" in getattr(item, "fixturenames", ()) for item in session.items)
    if is_needed and not session.config.option.collectonly:
        folder = os.environ.get("IKADA_RELEASED_DIR") or build_release(RELEASE_0_5)
        session.config.stash[PROGRAMS_0_5] = Path(folder).absolute()


@pytest.fixture(scope="module")
def programs_0_5(pytestconfig: pytest.Config) -> Path:
    return pytestconfig.stash[PROGRAMS_0_5]
