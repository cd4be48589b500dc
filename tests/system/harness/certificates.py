"""Certificates from openssl."""

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from .programs import run
from .resources import Json, secret

IS_CA = "basicConstraints=critical,CA:TRUE"
IS_NOT_CA = "basicConstraints=critical,CA:FALSE"


@dataclass(frozen=True)
class KeyPair:
    """The PEM files of a certificate and its key."""

    cert: Path
    key: Path

    def text(self) -> str:
        return self.cert.read_text() + self.key.read_text()

    def secrets(self, name: str, mesh: str = "default") -> list[Json]:
        """Returns the Secrets NAME-cert and NAME-key."""
        return [
            secret(f"{name}-cert", self.cert.read_text(), mesh),
            secret(f"{name}-key", self.key.read_text(), mesh),
        ]


def new_certificate(
    folder: Path,
    name: str,
    *extensions: str,
    issuer: KeyPair | None = None,
    env: Mapping[str, str] | None = None,
) -> KeyPair:
    """Writes NAME.crt and NAME.key: a P-256 certificate for 365 days with the common name NAME."""
    pair = KeyPair(folder / f"{name}.crt", folder / f"{name}.key")
    flags = ["-config", os.devnull, "-x509", "-days=365", f"-subj=/CN={name}", f"-out={pair.cert}"]
    flags += ["-newkey=ec", "-pkeyopt=ec_paramgen_curve:P-256", "-nodes", f"-keyout={pair.key}"]
    flags += [f"-addext={extension}" for extension in extensions]
    if issuer:
        flags += [f"-CA={issuer.cert}", f"-CAkey={issuer.key}"]
    run("openssl", "req", *flags, env=env)
    return pair
