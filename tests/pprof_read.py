"""Reads a profile of pprof by the published profile.proto, independently of the program that wrote
it, and prints as JSON what it says.

Usage: pprof_read.py FILE
"""

import gzip
import json
import sys


def varint(data, at):
    value = shift = 0
    while True:
        byte = data[at]
        at += 1
        value |= (byte & 0x7F) << shift
        shift += 7
        if byte < 0x80:
            return value, at
        if shift > 63:
            raise ValueError("varint too long")


def fields(data):
    """Field number and value: numbers and bytes."""
    at = 0
    while at < len(data):
        tag, at = varint(data, at)
        kind = tag & 7
        if kind == 0:
            value, at = varint(data, at)
        elif kind == 2:
            size, at = varint(data, at)
            value = data[at : at + size]
            at = at + size
            if len(value) != size:
                raise ValueError("message cut short")
        else:
            raise ValueError(f"wire type {kind}")
        yield tag >> 3, value


def numbers(data, number):
    """A repeated number, packed or not."""
    for field, value in fields(data):
        if field == number:
            if isinstance(value, int):
                yield value
            else:
                at = 0
                while at < len(value):
                    item, at = varint(value, at)
                    yield item


def one(data, number):
    return next(numbers(data, number), 0)


def read(path):
    with open(path, "rb") as file:
        data = file.read()
    if data[:2] != b"\x1f\x8b":
        raise ValueError("not gzipped")
    data = gzip.decompress(data)
    all_fields = list(fields(data))
    of = lambda number: [value for field, value in all_fields if field == number]
    strings = [s.decode() for s in of(6)]
    if strings[0] != "":
        raise ValueError("string 0 is not empty")
    functions = {one(f, 1): strings[one(f, 2)] for f in of(5)}
    locations = {}
    for location in of(4):
        lines = [value for field, value in fields(location) if field == 4]
        locations[one(location, 1)] = [functions[one(line, 1)] for line in lines]
    types = [[strings[one(t, 1)], strings[one(t, 2)]] for t in of(1)]
    samples = []
    for sample in of(2):
        values = list(numbers(sample, 2))
        if len(values) != len(types):
            raise ValueError("a sample without its values")
        samples.append(
            {
                "stack": [name for id in numbers(sample, 1) for name in locations[id]],
                "values": values,
            }
        )
    return {
        "types": types,
        "samples": samples,
        "period": one(data, 12),
        "duration_nanos": one(data, 10),
    }


if __name__ == "__main__":
    json.dump(read(sys.argv[1]), sys.stdout)
