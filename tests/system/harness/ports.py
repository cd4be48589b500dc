"""Ports that no other test gets.

The range and the claims are those of crates/testing/testkit/src/ports.rs.
"""

import itertools
import os
import socket

FIRST = 24_000
COUNT = 8_000
_offsets = itertools.count(os.getpid() * 7919)
_claims: dict[int, socket.socket] = {}


def free_port() -> int:
    """Returns a port that is free on all addresses, and claims it until `release` is called or the
    process exits.
    """
    for _ in range(COUNT):
        port = FIRST + next(_offsets) % COUNT
        claim = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        try:
            claim.bind(f"\0ikada-test-port-{port}")
            for family, address in ((socket.AF_INET6, "::"), (socket.AF_INET, "0.0.0.0")):
                with socket.socket(family, socket.SOCK_STREAM) as probe:
                    probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                    probe.bind((address, port))
        except OSError:
            claim.close()
            continue
        _claims[port] = claim
        return port
    raise OSError(f"no port between {FIRST} and {FIRST + COUNT} is free")


def release(port: int) -> None:
    """Ends the claim. Each claim is an open file, and a long run would reach the limit of those."""
    _claims.pop(port).close()
