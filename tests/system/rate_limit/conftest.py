"""The tests of a module share one mesh."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.harness import Process

from .mesh import REDIS_ADDRESS, REDIS_PASSWORD, Mesh


@pytest.fixture(scope="module")
def mesh(folder: Path) -> Mesh:
    return Mesh(folder, instances=3, limiters=2)


@pytest.fixture
def redis(folder: Path) -> Iterator[Process]:
    server = Process(folder, "redis", os.environ.get("IKADA_REDIS") or "redis-server", "redis.conf")
    host, port = REDIS_ADDRESS.split(":")
    config = f'bind {host}\nport {port}\nsave ""\nrequirepass {REDIS_PASSWORD}\n'
    (server.home / "redis.conf").write_text(config)
    server.log.unlink(missing_ok=True)
    server.launch()
    server.wait_while_running(lambda: "Ready to accept" in server.log.read_text(), "Redis is ready")
    yield server
    server.kill()
