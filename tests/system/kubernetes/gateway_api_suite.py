"""Builds Gateway API's conformance suite with Go."""

import os
from pathlib import Path

from tests.system.harness import ROOT, run

MODULE = Path(__file__).with_name("conformance")
BUILT = Path(os.environ.get("IKADA_GATEWAY_API_DIR") or ROOT / ".venv/gateway-api")
UPSTREAM = "sigs.k8s.io/gateway-api"


def go(*arguments: object) -> str:
    return run("go", "-C", MODULE, *arguments, env={"CGO_ENABLED": "0"})


def directory_of(module: str) -> Path:
    return Path(go("list", "-m", "-f={{.Dir}}", module).strip())


def build() -> None:
    """Builds the suite and its backend, and copies its manifests, unless they are up to date."""
    base = BUILT / "base.yaml"
    changed_at = max(file.stat().st_mtime for file in MODULE.iterdir())
    if base.exists() and base.stat().st_mtime > changed_at:
        return
    BUILT.mkdir(parents=True, exist_ok=True)
    # Without optimization, the build takes half as long.
    flags = ["-gcflags=all=-N -l -dwarf=false", "-ldflags=-s -w"]
    go("test", "-c", "-vet=off", *flags, "-o", BUILT / "suite", ".")
    go("build", *flags, "-o", BUILT / "echo-basic", f"{UPSTREAM}/conformance/echo-basic")
    crds = sorted((directory_of(UPSTREAM) / "config/crd/standard").glob("*s.yaml"))
    (BUILT / "crds.yaml").write_text("\n---\n".join(file.read_text() for file in crds))
    base.write_text((directory_of(f"{UPSTREAM}/conformance") / "base/manifests.yaml").read_text())
