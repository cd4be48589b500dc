"""Compares two JSON values."""

import json
from collections.abc import Iterator

from tests.system.harness import Json

ABSENT = object()
IDENTIFYING_FIELDS = ("id", "mesh", "name", "subject", "from", "destination")
# These lists are sets of names.
SETS = ("/capabilities",)


def by_identity(items: list[object]) -> Json:
    """Names the items of a list, so that a new item does not shift the others."""
    named: Json = {}
    for position, item in enumerate(items):
        fields = item if isinstance(item, dict) else {}
        words = [str(fields[key]) for key in IDENTIFYING_FIELDS if fields.get(key)]
        name = " ".join(words) or str(position)
        while name in named:
            name += "+"
        named[name] = item
    return named


def shown(value: object) -> str:
    return "absent" if value is ABSENT else json.dumps(value, sort_keys=True)


def differences(old: object, new: object, path: str = "") -> Iterator[str]:
    """Yields lines of the form `/PATH: OLD -> NEW`."""
    if old == new:
        return

    if isinstance(old, dict) and isinstance(new, dict):
        for key in old | new:
            yield from differences(old.get(key, ABSENT), new.get(key, ABSENT), f"{path}/{key}")
    elif isinstance(old, list) and isinstance(new, list) and path.endswith(SETS):
        yield from differences(dict.fromkeys(old, True), dict.fromkeys(new, True), path)
    elif isinstance(old, list) and isinstance(new, list):
        before = by_identity(old)
        after = by_identity(new)
        if [key for key in before if key in after] != [key for key in after if key in before]:
            yield f"{path}: the order has changed"
        yield from differences(before, after, path)
    else:
        yield f"{path}: {shown(old)} -> {shown(new)}"
