"""MeshGlobalRateLimit with real Envoys, rate limit services and Redis. Each case is a function, and
all share one mesh.

The case `envoys_own_service` runs only if it is named. It needs that program in IKADA_RATELIMIT.
"""

import argparse
import itertools
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path

from mesh import GATEWAY_PORT, Headers, Mesh, Proxy, get

# isort: split
from bed import Failure, Json, Process, enter_namespaces, http, resource, run, until

REDIS = os.environ.get("IKADA_REDIS") or "redis-server"
PASSWORD = "never-in-a-log"
# No window of this length ends during a case, unless the case runs at the turn of one.
LONG = "8760h"


def rate(num: int, interval: str = LONG) -> Json:
    return {"requestRate": {"num": num, "interval": interval}}


def expect(found: object, wanted: object) -> None:
    if found != wanted:
        raise Failure(f"expected {wanted}, found {found}")


def passed(mesh: Mesh, count: int, headers: Headers = (), source: str = "") -> int:
    """Sends requests to the instances in turn."""
    statuses = [
        get(web.address, 80, headers, source).status
        for web in itertools.islice(itertools.cycle(mesh.web), count)
    ]
    expect(set(statuses) - {200, 429}, set())
    return statuses.count(200)


def instances_share_a_limit(mesh: Mesh) -> None:
    answer = {"status": 423, "headers": {"set": [{"name": "x-why", "value": "limit"}]}}
    mesh.limit({"http": rate(7) | {"onRateLimit": answer, "rateLimitHeaders": True}})
    responses = [get(web.address, 80) for web in mesh.web * 3]
    expect([response.status for response in responses], [200] * 7 + [423] * 2)
    expect(
        [response.getheader("x-ratelimit-remaining") for response in responses], list("654321000")
    )
    expect(
        [responses[-1].getheader(name) for name in ("x-why", "x-ratelimit-limit")], ["limit", "7"]
    )
    expect(
        (
            responses[0].getheader("retry-after"),
            int(responses[-1].getheader("retry-after", "0")) > 0,
        ),
        (None, True),
    )


def shadow_mode_only_counts(mesh: Mesh) -> None:
    mesh.limit({"mode": "Shadow", "http": rate(2)})
    before = sum(web.stat("ratelimit.over_limit") for web in mesh.web)
    expect((passed(mesh, 6), get(mesh.web[0].address, 80).getheader("retry-after")), (6, None))
    expect(sum(web.stat("ratelimit.over_limit") for web in mesh.web) - before, 5)


def no_form_of_a_header_evades_its_limit(mesh: Mesh) -> None:
    mesh.limit({"http": rate(3) | {"key": {"kind": "Header", "name": "x-key"}}})
    expect([passed(mesh, 5, [("x-key", key)]) for key in ("a", "Bearer b-1.c_2/3=")], [3, 3])
    odd: list[Headers] = [
        [("x-key", "1"), ("x-key", "a")],
        [("x-key", "a"), ("x-key", "2")],
        [],
        [("x-key", b"\xff")],
        [("x-key", "k" * 5000)],
    ]
    expect([passed(mesh, 1, headers) for headers in [*odd, [("x-key", "")]]], [1, 1, 1, 0, 0, 0])
    mesh.limit(
        {
            "http": {
                "ratelimitOnRequest": [
                    {
                        "kind": "OnHeader",
                        "name": "x-plan",
                        "limits": [{"value": "free.50%"} | rate(2)],
                    }
                ]
            }
        }
    )
    free = ("x-plan", "free.50%")
    odd = [
        [free],
        [("x-plan", "paid"), free],
        [free, ("x-plan", b"\xff")],
        [("x-plan", "freeX50%")],
        [],
    ]
    expect([passed(mesh, 3, headers) for headers in odd], [2, 0, 0, 3, 3])


def each_identity_has_its_limit(mesh: Mesh) -> None:
    for name, port in (("a", 9001), ("b", 9002)):
        Proxy(
            mesh,
            name,
            mesh.enroll(name, "--port=80", "--protocol=tcp"),
            f"--outbound={port}:web:80",
        ).join()
        until(f"{name} reaches web", lambda port=port: http(f"http://127.0.0.1:{port}"))  # type: ignore[misc]
    mesh.limit({"http": rate(4) | {"key": {"kind": "Identity"}}})
    forged = [("x-forwarded-client-cert", "URI=spiffe://default/b")]
    expect(
        [
            [get("127.0.0.1", port, forged).status for _ in range(6)].count(200)
            for port in (9001, 9002)
        ],
        [4, 4],
    )
    expect(passed(mesh, 6, forged), 4)


def a_gateway_limits_each_address(mesh: Mesh) -> None:
    top = {"targetRef": {"kind": "MeshGateway", "name": "edge"}}
    conf = {"listeners": [{"port": GATEWAY_PORT, "protocol": "HTTP"}]}
    rule = {
        "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
        "default": {"backendRefs": [{"kind": "MeshService", "name": "web", "port": 80}]},
    }
    limit = {
        "http": rate(2) | {"key": {"kind": "Address"}},
        "backend": {"rateLimitService": {"timeout": "10s"}},
    }
    mesh.limit({"http": rate(1000)})
    mesh.node.apply(
        {
            "type": "MeshGateway",
            "mesh": "default",
            "name": "edge",
            "selectors": [{"match": {"kuma.io/service": "edge"}}],
            "conf": conf,
        },
        resource(
            "MeshHTTPRoute",
            "edge",
            top | {"to": [{"targetRef": {"kind": "Mesh"}, "rules": [rule]}]},
        ),
        resource(
            "MeshGlobalRateLimit",
            "edge",
            top | {"to": [{"targetRef": {"kind": "Mesh"}, "default": limit}]},
        ),
    )
    edge = Proxy(mesh, "edge", mesh.enroll("edge", "--gateway"))
    edge.join()
    for source in ("127.0.1.1", "127.0.1.2"):
        expect(
            [
                get(edge.address, GATEWAY_PORT, [("x-forwarded-for", f"10.0.0.{n}")], source).status
                for n in range(3)
            ],
            [200, 200, 429],
        )
    # A sidecar takes the address that the gateway has added.
    mesh.limit({"http": rate(2) | {"key": {"kind": "Address"}}})
    expect(
        [
            passed(mesh, 3, [("x-forwarded-for", address)])
            for address in ("2001:db8::1", "2001:db8::2", "2001:db8:0:1::1")
        ],
        [2, 0, 2],
    )


def the_policy_decides_while_no_limiter_answers(mesh: Mesh) -> None:
    def unreachable() -> list[str]:
        return [
            finding["subject"]
            for finding in mesh.findings()
            if finding["id"] == "rate-limit-unreachable" and "web" in finding["subject"]
        ]

    mesh.limit({"http": rate(5)})
    expect((passed(mesh, 6), unreachable()), (5, []))
    for limiter in mesh.limiters:
        limiter.kill()
    until("check names each instance", lambda: len(unreachable()) - len(mesh.web))
    before = mesh.web[0].stat("ratelimit.error")
    expect((passed(mesh, 3), mesh.web[0].stat("ratelimit.error") - before), (3, 1))
    mesh.limit({"http": rate(5), "backend": {"rateLimitService": {"limitOnServiceFail": True}}})
    expect(get(mesh.web[0].address, 80).status, 500)
    for limiter in mesh.limiters:
        limiter.join()
    mesh.wait_for_limiters(len(mesh.limiters))
    expect(unreachable(), [])


def check_and_why_tell_what_happens(mesh: Mesh) -> None:
    def failing() -> list[str]:
        return [
            finding["subject"]
            for finding in mesh.findings()
            if finding["id"] == "rate-limit-failing" and "web" in finding["subject"]
        ]

    # The control plane's API accepts connections, so it passes the health checks.
    mesh.limit({"http": rate(1), "backend": {"rateLimitService": {"url": mesh.node.api}}})
    expect((passed(mesh, 6), len(failing())), (6, 3))
    mesh.limit({"http": rate(1)})
    expect((len(failing()), passed(mesh, 6), failing()), (3, 1, []))
    why = mesh.node.ctl("why", "a", "web")
    if "limits the requests" not in why:
        raise Failure(why)


def counting_limiter(mesh: Mesh) -> Proxy:
    def questions() -> list[int]:
        pages = (
            http(f"{mesh.node.api}/meshes/default/dataplanes/{one.name}/stats")
            for one in mesh.limiters
        )
        return [
            sum(
                int(line.split(": ")[1])
                for line in page.splitlines()
                if line.startswith("cluster.localhost") and ".upstream_rq_total" in line
            )
            for page in pages
        ]

    before = questions()
    passed(mesh, 60)
    added = [now - then for now, then in zip(questions(), before, strict=True)]
    return mesh.limiters[added.index(max(added))]


def rate_holds_while_a_limiter_is_killed_and_returns(
    mesh: Mesh, algorithm: str = "FixedWindow"
) -> None:
    """It offers 200 requests per second. A request without an answer of a limiter would get 500."""
    mesh.limit(
        {
            "http": rate(100, "1s") | {"algorithm": algorithm},
            "backend": {"rateLimitService": {"limitOnServiceFail": True}},
        }
    )
    mesh.wait_for_limiters(len(mesh.limiters))
    victim = counting_limiter(mesh)
    seconds = 45
    start = int(time.time()) + 2

    # With this many connections, slow answers do not lower the offered rate.
    senders = 24

    def send(first: int) -> list[tuple[int, int, int]]:
        web = mesh.web[first % len(mesh.web)]
        answers = []
        connection = HTTPConnection(web.address, 80, timeout=60)
        for due in (start + n / 200 for n in range(first, seconds * 200, senders)):
            time.sleep(max(0, due - time.time()))
            began = int(time.time()) - start
            connection.request("GET", "/")
            response = connection.getresponse()
            response.read()
            answers.append((response.status, began, int(time.time()) - start))
        return answers

    with ThreadPoolExecutor(senders) as pool:
        sent = pool.map(send, range(senders))
        time.sleep(start + 4.4 - time.time())
        victim.kill()
        time.sleep(5)
        victim.join()
        answers = [answer for part in sent for answer in part]
    # Only a request that begins and ends in one second was certainly counted in that window.
    by_second = [answers.count((200, second, second)) for second in range(seconds)]
    mean = sum(status == 200 and began < seconds for status, began, _ in answers) / seconds
    print(f"{algorithm}: {mean:.1f} per second:", *by_second)
    expect(({status for status, *_ in answers}, abs(mean - 100) <= 5), ({200, 429}, True))
    # Redis keeps the counts. Without it they are lost at the kill and at the return. Each sidecar's
    # own health check notices the return, so the sidecars can switch back on both sides of a
    # window's edge.
    excess = [second for second, count in enumerate(by_second) if count > 105]
    at_kill = [second for second in excess if second < 9]
    at_return = [second for second in excess if second >= 9]
    expect(
        len(at_kill) <= 1
        and all(second - at_return[0] <= 1 for second in at_return)
        and max(by_second) <= 200,
        True,
    )
    if "--redis" in str(victim.flags):
        expect(excess, [])
    mesh.wait_for_limiters(len(mesh.limiters))
    expect(counting_limiter(mesh).name, victim.name)


def start_redis(mesh: Mesh) -> Process:
    redis = Process(mesh.folder, "redis", REDIS, "redis.conf")
    (redis.home / "redis.conf").write_text(
        f'bind 127.0.0.1\nport 7000\nsave ""\nrequirepass {PASSWORD}\n'
    )
    redis.launch()
    return redis


def join_with_redis(mesh: Mesh, limiter: Proxy) -> None:
    file = mesh.folder / "redis.url"
    file.write_text(f"redis://:{PASSWORD}@127.0.0.1:7000\n")
    limiter.flags = [*dict.fromkeys([*limiter.flags, f"--redis-url-file={file}"])]
    limiter.join()
    until(
        f"{limiter.name} uses Redis",
        lambda: not last_word_on_redis(limiter).endswith("counts in Redis"),
    )


def last_word_on_redis(limiter: Proxy) -> str:
    lines = (limiter.root / "var/log/ikada-dp@ratelimit.service.log").read_text().splitlines()
    return next(
        (
            line.strip()
            for line in reversed(lines)
            if "Redis" in line or "bootstrap configuration" in line
        ),
        "",
    )


def counters_in_redis_outlive_a_limiter(mesh: Mesh) -> None:
    redis = start_redis(mesh)
    for limiter in mesh.limiters:
        join_with_redis(mesh, limiter)
    mesh.limit({"http": rate(70) | {"algorithm": "SlidingWindow"}})
    mesh.wait_for_limiters(len(mesh.limiters))
    victim = counting_limiter(mesh)
    victim.kill()
    expect(passed(mesh, 20), 10)
    join_with_redis(mesh, victim)
    mesh.wait_for_limiters(len(mesh.limiters))
    expect(passed(mesh, 3), 0)

    # While Redis hangs, memory has the counts.
    mesh.limit({"http": rate(9)})
    expect(passed(mesh, 5), 5)
    assert redis.child
    redis.child.send_signal(signal.SIGSTOP)
    expect(passed(mesh, 9), 4)
    redis.kill()
    redis.launch()
    until(
        "the limiter uses Redis again",
        lambda: not last_word_on_redis(victim).endswith("counts in Redis"),
    )

    shown = [
        *mesh.folder.glob("ratelimit-*/var/log/*"),
        *mesh.folder.glob("ratelimit-*/etc/ikada/dp/*.env"),
    ]
    shown += [
        Path(f"/proc/{pid}/{file}") for pid in victim.pids() for file in ("cmdline", "environ")
    ]
    expect([file for file in shown if PASSWORD.encode() in file.read_bytes()], [])
    stored = victim.root / "etc/ikada/dp/ratelimit.redis"
    expect(stored.stat().st_mode & 0o777, 0o600)
    for limiter in mesh.limiters:
        limiter.flags.pop()
        limiter.join()
    expect(
        (stored.exists(), b"REDIS_URL" in Path(f"/proc/{victim.pids()[0]}/environ").read_bytes()),
        (False, False),
    )
    redis.kill()


def rate_holds_with_redis(mesh: Mesh) -> None:
    redis = start_redis(mesh)
    for limiter in mesh.limiters:
        join_with_redis(mesh, limiter)
    for algorithm in ("FixedWindow", "SlidingWindow"):
        rate_holds_while_a_limiter_is_killed_and_returns(mesh, algorithm)
    expect(
        [
            one.name
            for one in mesh.limiters
            if not last_word_on_redis(one).endswith("counts in Redis")
        ],
        [],
    )
    for limiter in mesh.limiters:
        limiter.flags.pop()
        limiter.join()
    redis.kill()


def envoys_own_service(mesh: Mesh) -> None:
    redis = start_redis(mesh)
    service = Process(mesh.folder, "stock", os.environ["IKADA_RATELIMIT"])
    run("mkdir", "-p", service.home / "ratelimit/config")
    (service.home / "ratelimit/config/default.yaml").write_text("domain: default\n")
    service.env = {
        "RUNTIME_ROOT": str(service.home),
        "RUNTIME_SUBDIRECTORY": "ratelimit",
        "RUNTIME_WATCH_ROOT": "false",
        "USE_STATSD": "false",
    }
    service.env |= {
        "REDIS_SOCKET_TYPE": "tcp",
        "REDIS_URL": "127.0.0.1:7000",
        "REDIS_AUTH": PASSWORD,
        "PORT": "7001",
        "GRPC_PORT": "7002",
    }
    until(
        "Redis is ready",
        lambda: (
            "Ready to accept"
            not in redis.home.with_suffix(".log").read_text().rstrip().rpartition("\n")[2]
        ),
    )
    service.launch()
    until("the service is ready", lambda: http("http://127.0.0.1:7001/healthcheck") and None)
    by_header = [
        {"kind": "OnHeader", "name": "x-plan", "limits": [{"value": "free"} | rate(2, "24h")]}
    ]
    mesh.limit(
        {
            "http": rate(8, "24h") | {"ratelimitOnRequest": by_header},
            "backend": {"rateLimitService": {"url": "http://127.0.0.1:7002"}},
        }
    )
    expect([passed(mesh, 3, [("x-plan", "free")]), passed(mesh, 9)], [2, 5])
    mesh.limit(
        {
            "http": rate(2, "12h") | {"key": {"kind": "Header", "name": "x-key"}},
            "backend": {"rateLimitService": {"url": "http://127.0.0.1:7002"}},
        }
    )
    expect([passed(mesh, 6, [("x-key", key)]) for key in "ab"], [4, 4])
    service.kill()
    until(
        "check reports it",
        lambda: all(finding["id"] != "rate-limit-unreachable" for finding in mesh.findings()),
    )
    redis.kill()


Case = Callable[[Mesh], None]
SHORT: list[Case] = [
    instances_share_a_limit,
    shadow_mode_only_counts,
    no_form_of_a_header_evades_its_limit,
    a_gateway_limits_each_address,
]
FULL: list[Case] = [
    *SHORT,
    each_identity_has_its_limit,
    check_and_why_tell_what_happens,
    the_policy_decides_while_no_limiter_answers,
    rate_holds_while_a_limiter_is_killed_and_returns,
    counters_in_redis_outlive_a_limiter,
    rate_holds_with_redis,
]


def main() -> None:
    cases = {case.__name__: case for case in [*FULL, envoys_own_service]}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help=f"run only these cases: {', '.join(cases)}")
    parser.add_argument("--short", action="store_true", help="run the cases that CI runs")
    options = parser.parse_args()
    if unknown := set(options.names) - set(cases):
        parser.error(f"there is no case {', '.join(sorted(unknown))}")
    mesh = Mesh(enter_namespaces(), instances=3, limiters=2)
    failed = []
    for case in [cases[name] for name in options.names] or (SHORT if options.short else FULL):
        began = time.monotonic()
        try:
            case(mesh)
            print(f"ok {time.monotonic() - began:5.1f} s  {case.__name__}", flush=True)
        except (Failure, OSError):
            failed.append(case.__name__)
            print(f"FAILED {case.__name__}\n{traceback.format_exc(limit=2)}", flush=True)
    sys.exit(1 if failed else 0)


if __name__ == "__main__":
    main()
