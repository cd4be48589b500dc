"""Reads a pprof profile by the published profile.proto, independently of the program that wrote it.

`python3 pprof.py FILE` prints it as JSON, for the end-to-end tests in Rust.
"""

import gzip
import json
import sys
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

VARINT = 0
LENGTH_DELIMITED = 2
# An unwinder that stops early still reports the first frames, which are the profiler's own.
LEAST_DEPTH = 8
PROFILER_FRAMES = ("ikada_profiler::", "ikada_cp::allocator::")


@dataclass(frozen=True)
class Sample:
    # The names of the functions, innermost first.
    stack: list[str]
    values: list[int]


@dataclass(frozen=True)
class Profile:
    # The name and the unit of each value of a sample.
    types: list[list[str]]
    samples: list[Sample]
    period: int
    duration_nanos: int

    def deep_ikada_stacks(self) -> list[list[str]]:
        """Returns the stacks that show that both unwinding and the symbol table work."""
        return [
            sample.stack
            for sample in self.samples
            if sample.values[-1] > 0
            and len(sample.stack) >= LEAST_DEPTH
            and len(set(filter(_is_ikada_function, sample.stack))) >= 2
        ]


def _is_ikada_function(name: str) -> bool:
    return "ikada_" in name and not any(part in name for part in PROFILER_FRAMES)


def _read_varint(data: bytes, offset: int) -> tuple[int, int]:
    """Returns the value and the offset after it."""
    value = 0
    for shift in range(0, 64, 7):
        byte = data[offset]
        offset += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, offset
    raise ValueError("a varint is too long")


def _values(message: bytes, field: int) -> Iterator[int | bytes]:
    offset = 0
    while offset < len(message):
        tag, offset = _read_varint(message, offset)
        number, offset = _read_varint(message, offset)
        value: int | bytes = number
        if tag & 7 == LENGTH_DELIMITED:
            value = message[offset : offset + number]
            offset += number
            if len(value) != number:
                raise ValueError("a message is truncated")
        elif tag & 7 != VARINT:
            raise ValueError(f"profile.proto has no wire type {tag & 7}")
        if tag >> 3 == field:
            yield value


def _messages(message: bytes, field: int) -> Iterator[bytes]:
    for value in _values(message, field):
        if isinstance(value, int):
            raise TypeError(f"field {field} is a number")
        yield value


def _numbers(message: bytes, field: int) -> Iterator[int]:
    """Reads a repeated number, packed or not."""
    for value in _values(message, field):
        if isinstance(value, int):
            yield value
            continue
        offset = 0
        while offset < len(value):
            number, offset = _read_varint(value, offset)
            yield number


def _number(message: bytes, field: int) -> int:
    return next(_numbers(message, field), 0)


def read_profile(gzipped: bytes) -> Profile:
    data = gzip.decompress(gzipped)
    strings = [string.decode() for string in _messages(data, 6)]
    if strings[:1] != [""]:
        raise ValueError("the string table does not begin with the empty string")
    functions = {_number(one, 1): strings[_number(one, 2)] for one in _messages(data, 5)}
    locations = {
        _number(location, 1): [functions[_number(line, 1)] for line in _messages(location, 4)]
        for location in _messages(data, 4)
    }
    types = [[strings[_number(one, 1)], strings[_number(one, 2)]] for one in _messages(data, 1)]
    samples = [
        Sample(
            stack=[name for location in _numbers(sample, 1) for name in locations[location]],
            values=list(_numbers(sample, 2)),
        )
        for sample in _messages(data, 2)
    ]
    if any(len(sample.values) != len(types) for sample in samples):
        raise ValueError("a sample does not have one value for each type")
    return Profile(types, samples, period=_number(data, 12), duration_nanos=_number(data, 10))


if __name__ == "__main__":
    json.dump(asdict(read_profile(Path(sys.argv[1]).read_bytes())), sys.stdout)
