"""Limiters and Redis fail and return."""

import os
import signal
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.system.harness import Process, wait_until, wait_until_equal

from .mesh import REDIS_ADDRESS, REDIS_PASSWORD, Mesh, Proxy, get, rate

pytestmark = pytest.mark.sandbox(renew_after_failure=True)
# The tests of the rate offer this many requests per second, for this many seconds.
OFFERED = 200
SECONDS = 45
# With this many connections, slow responses do not lower the offered rate.
SENDERS = 24


@dataclass(frozen=True)
class Sample:
    status: int
    # The whole seconds since the start of the load.
    began: int
    ended: int


def set_redis(mesh: Mesh, url_file: Path | None) -> None:
    for limiter in mesh.limiters:
        if limiter.redis_url_file != url_file:
            limiter.redis_url_file = url_file
            limiter.join()


@pytest.fixture
def redis_in_use(mesh: Mesh, redis: Process) -> Iterator[Process]:
    file = mesh.folder / "redis.url"
    file.write_text(f"redis://:{REDIS_PASSWORD}@{REDIS_ADDRESS}\n")
    set_redis(mesh, file)
    wait_until(lambda: all(one.uses_redis() for one in mesh.limiters), "the limiters use Redis")
    yield redis
    set_redis(mesh, None)


def active_limiter(mesh: Mesh) -> Proxy:
    """Sends 60 requests, and returns the limiter that has decided most of them."""

    def calls(limiter: Proxy) -> int:
        return limiter.stat(".upstream_rq_total", containing="cluster.localhost")

    mesh.wait_for_limiters()
    before = {limiter: calls(limiter) for limiter in mesh.limiters}
    mesh.count_allowed(60)
    return max(mesh.limiters, key=lambda limiter: calls(limiter) - before[limiter])


def send_share(mesh: Mesh, start: int, sender: int) -> list[Sample]:
    connection = HTTPConnection(mesh.web[sender % len(mesh.web)].address, 80, timeout=60)
    samples = []
    for number in range(sender, SECONDS * OFFERED, SENDERS):
        time.sleep(max(0, start + number / OFFERED - time.time()))
        began = int(time.time()) - start
        connection.request("GET", "/")
        response = connection.getresponse()
        response.read()
        samples.append(Sample(response.status, began, int(time.time()) - start))
    return samples


def allowed_during_a_failover(mesh: Mesh, algorithm: str) -> list[int]:
    """Returns the allowed requests of each second, with a limit of 100.

    The active limiter is killed in second 4, and is started again in second 9.
    """
    # A request that no limiter decides would get 500.
    mesh.limit(rate(100, "1s") | {"algorithm": algorithm}, limitOnServiceFail=True)
    limiter = active_limiter(mesh)
    start = int(time.time()) + 2
    with ThreadPoolExecutor(SENDERS) as pool:
        shares = pool.map(lambda sender: send_share(mesh, start, sender), range(SENDERS))
        time.sleep(start + 4.4 - time.time())
        limiter.kill()
        time.sleep(5)
        limiter.join()
        samples = [sample for share in shares for sample in share]
    # Only a request that begins and ends in one second was certainly counted in that window.
    by_second = [samples.count(Sample(200, second, second)) for second in range(SECONDS)]
    mean = sum(one.status == 200 and one.began < SECONDS for one in samples) / SECONDS
    print(f"{mean:.1f} per second:", *by_second)
    assert {sample.status for sample in samples} == {200, 429}
    assert 95 <= mean <= 105
    assert active_limiter(mesh).name == limiter.name
    return by_second


def test_the_policy_decides_while_no_limiter_answers(mesh):
    web = mesh.web[0]
    mesh.limit(rate(5))
    assert mesh.count_allowed(6) == 5
    assert mesh.count_findings("rate-limit-unreachable") == 0
    for limiter in mesh.limiters:
        limiter.kill()
    wait_until_equal(lambda: mesh.count_findings("rate-limit-unreachable"), len(mesh.web))
    errors = web.stat("ratelimit.error")
    assert mesh.count_allowed(3) == 3
    assert web.stat("ratelimit.error") == errors + 1
    mesh.limit(rate(5), limitOnServiceFail=True)
    assert get(web.address, 80).status == 500
    for limiter in mesh.limiters:
        limiter.join()
    mesh.wait_for_limiters()
    assert mesh.count_findings("rate-limit-unreachable") == 0


def test_the_rate_holds_while_a_limiter_is_killed_and_returns(mesh):
    by_second = allowed_during_a_failover(mesh, "FixedWindow")
    # The counts are lost at the kill and at the return. Each sidecar's own health check notices the
    # return, so the sidecars can switch back on both sides of a window's edge.
    excess = [second for second, count in enumerate(by_second) if count > 105]
    at_kill = [second for second in excess if second < 9]
    at_return = [second for second in excess if second >= 9]
    assert len(at_kill) <= 1
    assert all(second - at_return[0] <= 1 for second in at_return)
    assert max(by_second) <= 200


def test_counters_outlive_a_limiter_or_redis_and_the_password_stays_private(mesh, redis_in_use):
    mesh.limit(rate(70) | {"algorithm": "SlidingWindow"})
    limiter = active_limiter(mesh)
    limiter.kill()
    assert mesh.count_allowed(20) == 10
    limiter.join()
    wait_until(limiter.uses_redis, "the limiter uses Redis")
    mesh.wait_for_limiters()
    assert mesh.count_allowed(3) == 0

    # While Redis hangs, the limiter has the counts in memory.
    mesh.limit(rate(9))
    assert mesh.count_allowed(5) == 5
    os.kill(redis_in_use.pid, signal.SIGSTOP)
    assert mesh.count_allowed(9) == 4
    redis_in_use.kill()
    redis_in_use.launch()
    wait_until(limiter.uses_redis, "the limiter uses Redis again")

    visible = [
        *mesh.folder.glob("ratelimit-*/var/log/*"),
        *mesh.folder.glob("ratelimit-*/etc/ikada/dp/*.env"),
        *(Path(f"/proc/{pid}/{file}") for pid in limiter.pids() for file in ("cmdline", "environ")),
    ]
    assert [file for file in visible if REDIS_PASSWORD.encode() in file.read_bytes()] == []
    stored = limiter.root / "etc/ikada/dp/ratelimit.redis"
    assert stored.stat().st_mode & 0o777 == 0o600
    set_redis(mesh, None)
    assert not stored.exists()
    assert b"REDIS_URL" not in Path(f"/proc/{limiter.pid()}/environ").read_bytes()


@pytest.mark.usefixtures("redis_in_use")
@pytest.mark.parametrize("algorithm", ["FixedWindow", "SlidingWindow"])
def test_with_redis_no_second_exceeds_the_rate_during_a_failover(mesh, algorithm):
    assert max(allowed_during_a_failover(mesh, algorithm)) <= 105
    assert all(limiter.uses_redis() for limiter in mesh.limiters)


def test_redis_cluster_is_reported_and_not_used(mesh):
    program = os.environ.get("IKADA_REDIS") or "redis-server"
    flags = ["--bind", "127.0.0.1", "--port", "7001", "--cluster-enabled", "yes"]
    server = Process(mesh.folder, "cluster", program, *flags)
    server.launch()
    server.wait_while_running(lambda: "Ready to accept" in server.log.read_text(), "Redis is ready")
    with socket.create_connection(("127.0.0.1", 7001)) as connection:
        connection.sendall(b"CLUSTER ADDSLOTSRANGE 0 16383\r\n")
        assert connection.recv(100) == b"+OK\r\n"
    wait_until(lambda: "state changed: ok" in server.log.read_text(), "the cluster has its slots")
    file = mesh.folder / "cluster.url"
    file.write_text("redis://127.0.0.1:7001\n")
    set_redis(mesh, file)
    log = mesh.limiters[0].root / "var/log/ikada-dp@ratelimit.service.log"
    wait_until(lambda: "Redis Cluster is not supported" in log.read_text(), "the limiter says so")
    assert not mesh.limiters[0].uses_redis()
    set_redis(mesh, None)
    server.kill()
