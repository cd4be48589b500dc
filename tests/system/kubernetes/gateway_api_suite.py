"""Builds Gateway API's conformance suite, its backends and Flagger with Go.

Call the functions before a sandbox starts, in which Go cannot download modules.
"""

import json
import os
import shutil
from pathlib import Path

from tests.system.harness import ROOT, run

MODULE = Path(__file__).with_name("conformance")
BUILT = Path(os.environ.get("IKADA_GATEWAY_API_DIR") or ROOT / ".venv/gateway-api")
# Go downloads this version of itself, which Gateway API needs.
TOOLCHAIN = "go1.27.3"
# Without optimization, a build takes half as long.
FLAGS = ("-gcflags=all=-N -l -dwarf=false", "-ldflags=-s -w")
UPSTREAM = "sigs.k8s.io/gateway-api"
OLDEST_VERSION = "v1.5.1"
FLAGGER_MODULE = "github.com/fluxcd/flagger"
FLAGGER_VERSION = "v1.36.1"

CRDS = BUILT / "crds.yaml"
OLDEST_CRDS = BUILT / "oldest-crds.yaml"
ECHO = BUILT / "echo-basic"
SUITE = BUILT / "suite"
MESH_CLIENT = BUILT / "mesh-client"
MESH_SERVER = BUILT / "mesh-server"
FLAGGER = BUILT / "flagger"
FLAGGER_CRDS = BUILT / "flagger-crds.yaml"


def go(*arguments: object) -> str:
    BUILT.mkdir(parents=True, exist_ok=True)
    env = {"CGO_ENABLED": "0", "GOTOOLCHAIN": TOOLCHAIN, "GOBIN": str(BUILT)}
    return run("go", "-C", MODULE, *arguments, env=env)


def download(module: str) -> Path:
    return Path(json.loads(go("mod", "download", "-json", module))["Dir"])


def standard_crds(module: str) -> str:
    files = sorted((download(module) / "config/crd/standard").glob("*.yaml"))
    return "\n---\n".join(file.read_text() for file in files)


def download_oldest_crds() -> None:
    OLDEST_CRDS.write_text(standard_crds(f"{UPSTREAM}@{OLDEST_VERSION}"))


def build_backend_and_crds() -> None:
    go("build", *FLAGS, "-o", ECHO, f"{UPSTREAM}-conformance-images/echo-basic")
    CRDS.write_text(standard_crds(UPSTREAM))
    download_oldest_crds()


def build_suite() -> None:
    build_backend_and_crds()
    go("test", "-c", "-vet=off", *FLAGS, "-o", SUITE, ".")
    # The image of the mesh tests is Istio's test application under another name.
    go("build", *FLAGS, "-o", MESH_CLIENT, "istio.io/istio/pkg/test/echo/cmd/client")
    go("build", *FLAGS, "-o", MESH_SERVER, "istio.io/istio/pkg/test/echo/cmd/server")


def build_flagger() -> None:
    """Flagger is not in go.mod, because it needs older Kubernetes modules than the suite."""
    build_backend_and_crds()
    go("install", *FLAGS, f"{FLAGGER_MODULE}/cmd/flagger@{FLAGGER_VERSION}")
    source = download(f"{FLAGGER_MODULE}@{FLAGGER_VERSION}")
    shutil.copyfile(source / "artifacts/flagger/crd.yaml", FLAGGER_CRDS)
