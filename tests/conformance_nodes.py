"""Cases of the conformance corpus against a cluster: other nodes join the one that has loaded a
case's resources.

Each case begins at the next node, and each of its requests to the API goes to the next: what one
node was told has to be true of all."""

import collections
import itertools
import json
import threading
import time

VOTE_TIMEOUT = 60

answered: collections.Counter[int] = collections.Counter()
cases = itertools.count(1)
current = threading.local()  # `turns`: numbers and addresses of the nodes of this thread's case; `api`: the one that the case knows


def invitation(run, api: str, peer: str, nodes: int) -> dict[str, str]:
    """the environment of so many nodes that join"""
    status, body = run.http(
        "POST", api + "/cluster/join-tokens", json.dumps({"uses": nodes}).encode()
    )
    if status != 201:
        raise run.Fail(f"no join token: {status} {body}")
    return {"IKADA_RAFT_JOIN_ADDRESSES": peer, "IKADA_RAFT_JOIN_TOKEN": json.loads(body)["token"]}


def await_votes(run, api: str, nodes: int) -> None:
    end = time.monotonic() + VOTE_TIMEOUT
    while time.monotonic() < end:
        status, body = run.http("GET", api + "/cluster/members")
        if status == 200 and sum(m["voter"] for m in json.loads(body)["items"]) == nodes:
            return
        time.sleep(0.05)
    raise run.Fail(f"after {VOTE_TIMEOUT} s not all {nodes} nodes have a vote")


def begin_case(apis: list[str]) -> int:
    """the number of the node that it begins at"""
    first = next(cases) % len(apis)
    current.api = apis[first]
    current.turns = itertools.islice(itertools.cycle(enumerate(apis)), first, None)
    return first


def end_case() -> None:
    current.api = None


def spread_requests(run) -> None:
    """the corpus's runner takes all nodes for one"""
    plain = run.http

    def http(method, url, *args, **kwargs):
        known = getattr(current, "api", None)
        if not known or not url.startswith(known):
            return plain(method, url, *args, **kwargs)
        number, node = next(current.turns)
        status, body = plain(method, url.replace(known, node, 1), *args, **kwargs)
        answered[number] += 1
        return status, body.replace(node.removeprefix("http://"), known.removeprefix("http://"))

    run.http = http
