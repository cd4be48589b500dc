"""A DNS client for machines on the hub."""

import socket

from .http import REQUEST_TIMEOUT
from .hub import HUB
from .waiting import Failure

A_RECORD = 1
AAAA_RECORD = 28


def resolve(stream: socket.socket, name: str, family: int) -> str:
    """Sends one query to the hub, and returns the first address of the answer."""
    kind = A_RECORD if family == socket.AF_INET else AAAA_RECORD
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    query = bytes.fromhex("0001 0100 0001 0000 0000 0000") + labels + bytes([0, 0, kind, 0, 1])

    stream.settimeout(REQUEST_TIMEOUT)
    stream.sendto(query, (HUB, 53))
    answer = stream.recv(512)
    if answer[6:8] == b"\0\0":
        raise Failure(f"the query gets no address for {name}: response code {answer[3] & 15}")

    # ikada-dp points to the question's name, and kuma-dp repeats it.
    is_pointer = answer[len(query)] >= 0xC0
    name_bytes = 2 if is_pointer else len(labels) + 1
    # The record's type, class, TTL and length follow its name.
    start = len(query) + name_bytes + 10
    return socket.inet_ntop(family, answer[start : start + answer[start - 1]])
