"""Envoy's own rate limit service in place of Ikada's.

No suite runs this file, since no package has that program. Name the file, and the program:
IKADA_RATELIMIT=PATH .venv/bin/pytest tests/system/rate_limit/envoys_own_service.py
"""

import os

import pytest

from tests.system.harness import Process, fetch, wait_for_success, wait_until

from .mesh import REDIS_ADDRESS, REDIS_PASSWORD, rate


@pytest.mark.sandbox
@pytest.mark.usefixtures("redis")
def test_envoys_own_service_enforces_the_limits(mesh, folder):
    service = Process(folder, "stock", os.environ["IKADA_RATELIMIT"])
    config = service.home / "ratelimit/config/default.yaml"
    config.parent.mkdir(parents=True)
    config.write_text("domain: default\n")
    service.env = {
        "RUNTIME_ROOT": str(service.home),
        "RUNTIME_SUBDIRECTORY": "ratelimit",
        "RUNTIME_WATCH_ROOT": "false",
        "USE_STATSD": "false",
        "REDIS_SOCKET_TYPE": "tcp",
        "REDIS_URL": REDIS_ADDRESS,
        "REDIS_AUTH": REDIS_PASSWORD,
        "PORT": "7001",
        "GRPC_PORT": "7002",
    }
    url = "http://127.0.0.1:7002"
    service.launch()
    wait_for_success(lambda: fetch("http://127.0.0.1:7001/healthcheck"), "the service is ready")

    limits = [{"value": "free"} | rate(2, "24h")]
    on_header = {"kind": "OnHeader", "name": "x-plan", "limits": limits}
    mesh.limit(rate(8, "24h") | {"ratelimitOnRequest": [on_header]}, url=url)
    assert mesh.count_allowed(3, [("x-plan", "free")]) == 2
    assert mesh.count_allowed(9) == 5
    mesh.limit(rate(2, "12h") | {"key": {"kind": "Header", "name": "x-key"}}, url=url)
    assert mesh.count_allowed(6, [("x-key", "a")]) == 4
    assert mesh.count_allowed(6, [("x-key", "b")]) == 4

    service.kill()
    wait_until(lambda: mesh.count_findings("rate-limit-unreachable"), "check reports the service")
