"""Loads the programs that come with Kuma's data, and runs a control plane for its recordings."""

import importlib.util
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self

from tests.system.harness import (
    PROGRAMS,
    ROOT,
    Failure,
    Json,
    Node,
    Response,
    request,
    wait_until,
)


def load_module(file: Path) -> Any:
    spec = importlib.util.spec_from_file_location(f"shared_{file.stem}", file)
    if not spec or not spec.loader:
        raise FileNotFoundError(file)
    module = importlib.util.module_from_spec(spec)
    sys.dont_write_bytecode = True
    spec.loader.exec_module(module)
    return module


def load_checker(recorded: Path) -> Any:
    """Returns the recordings' check.py, which has a client of ADS and makes certificates."""
    check = load_module(recorded / "check.py")
    check.PATHS.update(ZoneEgress="zoneegresses", MeshTLS="meshtlses")
    return check


def holds_within(seconds: float, condition: Callable[[], object]) -> bool:
    """Like `wait_until`, for a caller that reports a difference and goes on."""
    try:
        return bool(wait_until(condition, timeout=seconds))
    except Failure:
        return False


class CompatibleNode(Node):
    """A control plane with Kuma's defaults, which are in a file for users."""

    def __init__(self, folder: Path, name: str, program: Path, /, **settings: object) -> None:
        super().__init__(folder, name, DEFAULTS_SKIP_MESH_CREATION="", **settings)
        config = ROOT / "cluster-configs/kuma-compatible.yaml"
        self.command = [program.absolute(), "run", "--config-file", config]
        self.set(MONITORING_ASSIGNMENT_SERVER_INTERFACE="127.0.0.1")


class ReplayNode(CompatibleNode):
    """A control plane whose errors are answers to compare. A `with` block starts and kills it."""

    def __init__(self, check: Any, folder: Path, program: Path = PROGRAMS / "ikada-cp") -> None:
        super().__init__(folder, "cp", program)
        self.check = check

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.kill()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def start(self) -> None:
        super().start()
        self.wait_while_running(lambda: self.get("/meshes/default"), "the default mesh exists")

    def call(self, path: str, method: str = "GET", body: object = None) -> Response:
        return request(self.api + path, method, body)

    def put_all(self, documents: list[Json]) -> list[str]:
        """Writes the documents in order, and returns a line for each rejection."""
        rejections = []
        for document in documents:
            path = self.check.path_of(document)
            response = self.call(path, "PUT", document)
            if not response.ok:
                reason = " ".join(response.text.split())[:400]
                rejections.append(f"{path} was rejected: {response.status} {reason}")
        return rejections

    def token(self, mesh: str, name: str) -> str:
        claims = {"mesh": mesh, "name": name, "validFor": "1h"}
        return self.call("/tokens/dataplane", "POST", claims).text

    def open_stream(self, mesh: str, name: str, metadata: Json) -> Any:
        """Connects a simulated proxy."""
        return self.check.Stream(self.dp_port, f"{mesh}.{name}", metadata, self.token(mesh, name))
