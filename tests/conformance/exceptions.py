"""Applies exceptions.yaml, the list of deliberate differences from Kuma, to an expected
result. ikada-testkit does the same in Rust.
"""

import pathlib
import re
import threading
from collections.abc import Callable
from typing import Any

import yaml  # type: ignore[import-untyped]

EXCEPTIONS: list[dict[str, Any]] = yaml.safe_load(
    pathlib.Path(__file__).with_name("exceptions.yaml").read_text()
)
REMARK = "differs from Kuma on purpose"

_current = threading.local()


def matches(pattern: str, text: str) -> bool:
    """`*` in the pattern stands for any text."""
    return re.fullmatch(".*".join(map(re.escape, pattern.split("*"))), text, re.DOTALL) is not None


def expected(case: str, kuma: Any, ikada: Any, used: set[str]) -> Any:
    """Returns Kuma's result with Ikada's value at each place where an exception allows the two to
    differ. Adds the names of those to `used`.
    """
    exceptions = [e for e in EXCEPTIONS if any(matches(pattern, case) for pattern in e["cases"])]

    def accept(path: str, theirs: Any, ours: Any) -> Any:
        if theirs == ours:
            return theirs
        for e in (
            e for e in exceptions if any(matches("*/" + pattern, path) for pattern in e["paths"])
        ):
            if "extra" in e:
                for at, item in enumerate(
                    ours if isinstance(theirs, list) and isinstance(ours, list) else []
                ):
                    if item.get("name") == e["extra"]:
                        theirs = [*theirs[:at], item, *theirs[at:]]
                        used.add(e["name"])
            elif e.get("kuma", theirs) == theirs and e.get("ikada", ours) == ours:
                used.add(e["name"])
                return ours
        if isinstance(theirs, dict) and isinstance(ours, dict):
            result = dict(theirs)
            for key in theirs.keys() | ours.keys():
                value = accept(f"{path}/{key}", theirs.get(key), ours.get(key))
                if value != theirs.get(key):
                    result[key] = value
                    if key not in ours:
                        del result[key]
            return result
        if isinstance(theirs, list) and isinstance(ours, list) and len(theirs) == len(ours):
            return [
                accept(f"{path}/{at}", *pair)
                for at, pair in enumerate(zip(theirs, ours, strict=True))
            ]
        return theirs

    return accept("", kuma, ikada)


def differing_resources(a: dict[str, Any], b: dict[str, Any]) -> list[str]:
    """Returns JSON pointers, each with a slash at its end, to the resources in which two `xds`
    documents differ.
    """

    def escape(key: str) -> str:
        return key.replace("~", "~0").replace("/", "~1")

    types = ((kind, a.get(kind) or {}, b.get(kind) or {}) for kind in a.keys() | b.keys())
    return [
        f"/{escape(kind)}/{escape(name)}/"
        for kind, x, y in types
        for name in x.keys() | y.keys()
        if x.get(name) != y.get(name)
    ]


def install(run: Any) -> None:
    """Makes every comparison of the corpus's run.py apply the exceptions of the case that `begin`
    has named on this thread.
    """
    plain: Callable[[Any, Any, str], str | None] = run.diff

    def compared(operations: list[dict[str, Any]]) -> list[dict[str, Any]]:
        def is_excepted(path: str) -> bool:
            return any(
                path.startswith(resource) or resource.startswith(path)
                for resource in _current.resources
            )

        return [
            operation
            for operation in operations
            if not is_excepted(operation.get("path", "") + "/")
        ]

    def diff(kuma: Any, ikada: Any, path: str = "$") -> str | None:
        # run.diff calls itself through this function; only the outermost call has the whole
        # documents.
        if getattr(_current, "is_comparing", True):
            return plain(kuma, ikada, path)
        if path.endswith(".diff"):
            # The `diff` of a `_config` answer repeats parts of resources, so its operations on a
            # resource with an exception are not compared.
            want = compared(kuma)
            ikada = compared(ikada)
        else:
            want = expected(_current.case, kuma, ikada, _current.used)
            _current.resources = (
                differing_resources(kuma or {}, want or {}) if path.endswith(".xds") else []
            )
        _current.is_comparing = True
        try:
            return plain(want, ikada, path)
        finally:
            _current.is_comparing = False

    run.diff = diff


def begin(case: str) -> None:
    """Names the case that this thread runs next."""
    _current.case = case
    _current.used = set()
    _current.resources = []
    _current.is_comparing = False


def remark() -> str:
    """Names the exceptions that the case of this thread has needed."""
    return f"{REMARK}: {', '.join(sorted(_current.used))}" if _current.used else ""
