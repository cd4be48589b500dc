"""Wrong clocks, and credentials that were issued long ago."""

import base64
import struct
from collections.abc import Callable
from pathlib import Path

from tests.system.harness import (
    IS_CA,
    IS_NOT_CA,
    ROOT,
    KeyPair,
    Node,
    Sidecar,
    new_certificate,
    run,
)


def faketime() -> dict[str, str]:
    library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))
    # Its monotonic fix ends each wait of jemalloc's threads at once, so they would spin.
    return {
        "LD_PRELOAD": str(library),
        "DONT_FAKE_MONOTONIC": "1",
        "FAKETIME_FORCE_MONOTONIC_FIX": "0",
    }


def shifted(offset: str) -> dict[str, str]:
    """Returns the environment of a program whose clock is wrong by an offset such as `-360d`."""
    return faketime() | {"FAKETIME": offset}


def with_adjustable_clock(proxy: Sidecar) -> Callable[[int], None]:
    """Restarts a proxy, and returns what sets its offset. Envoy hangs under libfaketime."""
    library = proxy.home / "clock.so"
    offset = proxy.home / "clock-offset"
    run("cc", "-shared", "-fPIC", "-o", library, ROOT / "jepsen/src/bed/proxy_clock.c")
    offset.write_bytes(struct.pack("q", 0))

    proxy.env |= {"LD_PRELOAD": str(library), "PROXY_CLOCK_OFFSET": str(offset)}
    proxy.restart()

    def set_offset(seconds: int) -> None:
        with offset.open("r+b") as file:
            file.write(struct.pack("q", seconds))

    return set_offset


def expiring_token(node: Node, kind: str, key_path: str, *flags: str) -> str:
    """Returns a token with 20 days of its year left. The secret at `key_path` signs it."""
    return signed_token(node, kind, key_path, "-345d", *flags)


def signed_token(node: Node, kind: str, key_path: str, offset: str, *flags: str) -> str:
    """Returns a token for a year that was issued at an offset from now, such as `-400d`."""
    key = node.home / "signing.key"
    key.write_bytes(base64.b64decode(node.get(key_path)["data"]))
    signing = ["--valid-for=8760h", "--signing-key-path", key, "--kid=1"]
    return node.ctl("generate", kind, *flags, *signing, env=shifted(offset)).strip()


def certificate(
    folder: Path,
    name: str,
    days_left: int = 365,
    is_ca: bool = False,
    issuer: KeyPair | None = None,
) -> KeyPair:
    """Writes a certificate for a year. Its file ends with the chain of its issuer."""
    if is_ca:
        extensions = [IS_CA, "keyUsage=critical,keyCertSign,cRLSign"]
    else:
        extensions = [IS_NOT_CA, "subjectAltName=DNS:localhost,IP:127.0.0.1"]
    clock = shifted(f"-{365 - days_left}d")
    pair = new_certificate(folder, name, *extensions, issuer=issuer, env=clock)
    if issuer:
        pair.cert.write_text(pair.cert.read_text() + issuer.cert.read_text())
    return pair
