"""Turns what applications have seen without a mesh into what they must see in it.

Each difference is a row of a table in the manual. One that the manual lacks is not tolerated.
"""

import re
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum

from tests.system.harness import HUB, ROOT

from .conversations import (
    CLIENT_ADDRESS,
    COMPLETE,
    END,
    INCOMPLETE,
    RESET,
    Conversation,
    Framing,
    Seen,
    Step,
)
from .policies import ABORT_STATUS, ROUTE_HEADER

PAGE = "docs/mesh/applications.md"
# The text of each row that begins with a bold name.
ROWS = dict(re.findall(r"^\| \*\*(.+?)\*\* \|(.+)$", (ROOT / PAGE).read_text(), re.MULTILINE))


class Difference(StrEnum):
    POLICIES = "Policies"
    EXTERNAL = "External services"
    HEADERS = "Added headers"
    HEADER_CASE = "Header names"
    FRAMING = "Version and framing"
    RETRY = "Failed request"
    HTTP_RESET = "Reset"
    WEBSOCKET_HALF_CLOSE = "Half-close"
    PATH = "Normalized path"
    NO_PATH = "No path"
    MALFORMED = "Malformed request"
    HEADER_LIMITS = "Large headers"
    INTERIM = "Interim responses"
    DENIAL = "New denial"
    DRAIN = "Drained listener"
    RESTART = "Restart"
    RELOAD = "Reload"


# How often each difference has occurred in this process.
occurrences: Counter[str] = Counter()


def tolerate(difference: Difference) -> None:
    assert difference in ROWS, f"{PAGE} does not list the difference '{difference}'"
    occurrences[difference.value] += 1


def quoted(difference: Difference) -> list[str]:
    """Returns the values that the manual's row has in backquotes."""
    return re.findall("`(.+?)`", ROWS[difference])


@dataclass(frozen=True)
class Inbound:
    """What the policies of a service's own proxies do to the clients."""

    is_denied: bool = False
    is_aborted: bool = False


@dataclass(frozen=True)
class Outbound:
    """What a client's proxy knows about a service."""

    instances: tuple[str, ...]
    is_routed: bool = False


@dataclass(frozen=True)
class Situation:
    # This is the conversation without a mesh, after the step.
    direct: Conversation
    # This is the address or name of a server without a sidecar.
    endpoint: str | None
    inbound: Inbound
    outbound: Outbound
    is_on_old_envoy: bool
    # A rule copies a value from this only where the manual leaves it open.
    found: Seen


def header_case(expected: Seen, _: Situation) -> Seen:
    return {fact.lower(): value for fact, value in expected.items()}


def added_headers(expected: Seen, situation: Situation) -> Seen:
    names = quoted(Difference.HEADERS)
    found = situation.found.items()
    added = {fact: value for fact, value in found if fact.partition(" header ")[2] in names}
    return expected | added


def external(expected: Seen, situation: Situation) -> Seen:
    if not situation.endpoint or "request" not in expected:
        return expected
    tags = "request header x-kuma-tags"
    expected = expected | {fact: value for fact, value in situation.found.items() if fact == tags}
    if situation.endpoint != HUB:
        expected["request header x-envoy-original-host"] = expected["request header host"]
        expected["request header host"] = situation.endpoint
    return expected


def framing(expected: Seen, situation: Situation) -> Seen:
    if "version" not in expected:
        return expected
    if situation.direct.version == "HTTP/1.0":
        return expected | {"version": "HTTP/1.1", "response header connection": "close"}
    if situation.direct.framing is Framing.CLOSE:
        expected = expected | {"response header transfer-encoding": "chunked"}
        del expected["response header connection"]
    return expected


def retry(expected: Seen, situation: Situation) -> Seen:
    return {"calls": "1", "status": "503"} if situation.direct.step is Step.CRASH else expected


def http_reset(expected: Seen, situation: Situation) -> Seen:
    direct = situation.direct
    if not direct.application.is_http:
        return expected
    instead = END
    if direct.step is Step.CUT:
        instead = COMPLETE if direct.framing is Framing.CLOSE else INCOMPLETE
    return {fact: instead if value == RESET else value for fact, value in expected.items()}


def reload(expected: Seen, situation: Situation) -> Seen:
    if situation.is_on_old_envoy and situation.direct.step is Step.REQUEST:
        return expected | {"response header connection": "close"}
    return expected


def policies(expected: Seen, situation: Situation) -> Seen:
    step = situation.direct.step
    if step in (Step.REQUEST, Step.CRASH):
        if situation.inbound.is_denied:
            return {"status": "403"}
        if situation.inbound.is_aborted:
            return {"status": str(ABORT_STATUS)}
    if step is Step.REQUEST and situation.outbound.is_routed:
        return expected | {f"request header {ROUTE_HEADER}": CLIENT_ADDRESS}
    return expected


# The differences within a step. Those that end a connection between two steps are in `seeds`.
RULES: dict[Difference, Callable[[Seen, Situation], Seen]] = {
    Difference.HEADER_CASE: header_case,
    Difference.HEADERS: added_headers,
    Difference.EXTERNAL: external,
    Difference.FRAMING: framing,
    Difference.RETRY: retry,
    Difference.HTTP_RESET: http_reset,
    Difference.RELOAD: reload,
    Difference.POLICIES: policies,
}


def unlisted(situation: Situation) -> list[str]:
    """Describes the differences of the last step that the manual does not list."""
    expected = situation.direct.seen
    found = situation.found
    if "instance" in expected:
        instances = situation.outbound.instances
        is_current = found.get("instance") in instances
        expected = expected | {"instance": found["instance"] if is_current else instances[0]}
    for difference, rule in RULES.items():
        if (changed := rule(expected, situation)) != expected:
            tolerate(difference)
            expected = changed
    return [
        f"{fact} is {found.get(fact)!r} instead of {expected.get(fact)!r}"
        for fact in found | expected
        if found.get(fact) != expected.get(fact)
    ]
