"""Writes the two files beside it from the `FileDescriptorSet` of the locked envoy-types. Run it
after an upgrade of that crate.

envoy-types-VERSION.bin.zst The descriptors without their comments and source positions, which are
most of their size.
maps.txt                     Where the map fields of each message are. src/wire/encode.rs
                             describes the format.
"""

import json
import subprocess
from collections.abc import Iterator
from compression import zstd
from pathlib import Path

HERE = Path(__file__).resolve().parent
# Field numbers of descriptor.proto.
FILE = 1
PACKAGE = 2
MESSAGES = 4
SOURCE_INFO = 9
NAME = 1
FIELDS = 2
NESTED = 3
OPTIONS = 7
NUMBER = 3
TYPE_NAME = 6
MAP_ENTRY = 7
HAS_LENGTH = 2


def read_varint(data: bytes, at: int = 0) -> tuple[int, int]:
    value = 0
    shift = 0
    while True:
        value = value | (data[at] & 0x7F) << shift
        shift = shift + 7
        at = at + 1
        if data[at - 1] < 0x80:
            return value, at


def varint(value: int) -> bytes:
    return bytes([value]) if value < 0x80 else bytes([value & 0x7F | 0x80]) + varint(value >> 7)


def fields(message: bytes) -> Iterator[tuple[int, bytes, bytes]]:
    """Yields the number, the content and the whole encoding of each field."""
    end = 0
    while (start := end) < len(message):
        tag, content = read_varint(message, start)
        if tag & 7 == HAS_LENGTH:
            length, content = read_varint(message, content)
            end = content + length
        else:
            end = (
                read_varint(message, content)[1]
                if tag & 7 == 0
                else content + {1: 8, 5: 4}[tag & 7]
            )
        yield tag >> 3, message[content:end], message[start:end]


def every(message: bytes, number: int) -> list[bytes]:
    return [content for found, content, _ in fields(message) if found == number]


def single(message: bytes, number: int) -> bytes:
    return b"".join(every(message, number))


def named(scope: str, messages: list[bytes]) -> Iterator[tuple[str, bytes]]:
    for message in messages:
        name = f"{scope}.{single(message, NAME).decode()}".lstrip(".")
        yield name, message
        yield from named(name, every(message, NESTED))


def maps(files: list[bytes]) -> Iterator[str]:
    messages = dict(
        pair
        for file in files
        for pair in named(single(file, PACKAGE).decode(), every(file, MESSAGES))
    )
    types = {
        name: {
            read_varint(single(field, NUMBER))[0]: single(field, TYPE_NAME).decode().lstrip(".")
            for field in every(message, FIELDS)
        }
        for name, message in messages.items()
    }
    entries = {
        name
        for name, message in messages.items()
        if single(single(message, OPTIONS), MAP_ENTRY) == b"\x01"
    }
    reaching: set[str] = set()
    while (
        more := {
            name
            for name, own in types.items()
            if any(child in entries or child in reaching for child in own.values())
        }
        - reaching
    ):
        reaching |= more
    lines = {name: line for line, name in enumerate(sorted(reaching))}
    for name in lines:
        kept = [
            (number, child)
            for number, child in sorted(types[name].items())
            if child in entries or child in lines
        ]
        yield (
            " ".join(
                [
                    name,
                    *(
                        f"{number}{'*' if child in entries else ''}={lines.get(child, '')}"
                        for number, child in kept
                    ),
                ]
            )
            + "\n"
        )


def main() -> None:
    metadata = json.loads(
        subprocess.check_output(["cargo", "metadata", "--locked", "--format-version=1"], cwd=HERE)
    )
    [package] = [package for package in metadata["packages"] if package["name"] == "envoy-types"]
    files = every(
        Path(package["manifest_path"])
        .with_name("src")
        .joinpath("generated/types.bin")
        .read_bytes(),
        FILE,
    )
    files = [
        b"".join(whole for number, _, whole in fields(file) if number != SOURCE_INFO)
        for file in files
    ]
    descriptors = b"".join(
        varint(FILE << 3 | HAS_LENGTH) + varint(len(file)) + file for file in files
    )
    compressed = zstd.compress(descriptors, level=19)
    for old in HERE.glob("envoy-types-*.bin.zst"):
        old.unlink()
    (HERE / f"envoy-types-{package['version']}.bin.zst").write_bytes(compressed)
    (HERE / "maps.txt").write_text("".join(maps(files)))


if __name__ == "__main__":
    main()
