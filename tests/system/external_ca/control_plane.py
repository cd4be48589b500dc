"""Sets the CA of a mesh, and reads what the control plane reports about it."""

import base64
import json
import time
from pathlib import Path

from tests.system.harness import Json, Node, plain_mesh, request, wait_until, wait_until_equal
from tests.system.harness.vault import Vault

TOKEN_IN_SECRET = {"token": {"secret": "vault-token"}}
# The name of each kind of CA contains one of these texts.
BUILTIN = "Kuma"
INTERMEDIATE = "Ikada"
VAULT_ROOT = "Vault root"


def new_node(folder: Path, name: str = "cp", /, **settings: object) -> Node:
    node = Node(folder, name, XDS_SERVER_DATAPLANE_STATUS_FLUSH_INTERVAL="1s", **settings)
    node.use_memory_disk()
    return node


def mesh_with(backend: Json, name: str = "default", lifetime: str = "1h") -> Json:
    backend = {"name": "ca", "dpCert": {"rotation": {"expiration": lifetime}}} | backend
    mtls = {"enabledBackend": "ca", "backends": [backend]}
    return plain_mesh(name, skipCreatingInitialPolicies=["*"], mtls=mtls)


def rejection(node: Node, backend: Json) -> str:
    """Returns why a Mesh with this backend is rejected."""
    response = request(f"{node.api}/meshes/rejected", "PUT", mesh_with(backend, "rejected"))
    assert not response.ok, "a backend that cannot issue was accepted"
    return response.text


def rotate(node: Node, backend: Json | None = None) -> None:
    """Rotates the mesh's CA, by default to a builtin one."""
    file = node.home / "backend.json"
    file.write_text(json.dumps(backend))
    node.ctl("ca", "rotate", "--mesh=default", *(["--backend", file] if backend else []))


def ca_failures(node: Node) -> list[str]:
    return [one["message"] for one in node.findings() if one["id"] == "external-ca-failing"]


def wait_for_ca_failure(node: Node, *texts: str) -> None:
    def is_reported() -> bool:
        return any(all(text in message for text in texts) for message in ca_failures(node))

    wait_until(is_reported, f"check reports a failing CA with {texts}")


def wait_until_ca_works(node: Node) -> None:
    wait_until_equal(lambda: ca_failures(node), [], "check reports no failing CA")


def assert_calls_back_off(vault: Vault, node: Node) -> None:
    """Counts the calls to a sealed Vault for at least 20 seconds. A slow machine makes fewer."""
    began = time.monotonic()
    before = vault.count_calls()
    wait_for_ca_failure(node, "sealed")
    time.sleep(max(0, began + 20 - time.monotonic()))
    calls = vault.count_calls() - before
    seconds = time.monotonic() - began
    assert calls <= 10 + seconds


def leaks(nodes: list[Node], credentials: list[str]) -> list[str]:
    """Searches the logs, the history, and what a user is shown who may not read Secrets."""
    logs = [log for log in nodes[0].folder.glob("*.log") if log.stem not in ("vault", "moto")]
    texts = {log.name: log.read_text() for log in logs}
    for node in nodes:
        user = ["--name=viewer", "--group=viewers", "--valid-for=1h"]
        token = node.ctl("generate", "user-token", *user).strip()
        texts |= {
            f"{node.name}: Mesh": node.ctl(
                "get", "mesh", "default", "-o", "json", "--token", token
            ),
            f"{node.name}: check": node.ctl("check", "-o", "json", check=False),
            f"{node.name}: CA status": node.ctl("ca", "status", "-o", "json"),
            f"{node.name}: metrics": node.metrics(),
            f"{node.name}: history": node.fetch("/_history?size=1000"),
        }
    forms = credentials + [base64.b64encode(one.encode()).decode() for one in credentials]
    return [place for place, text in texts.items() if any(form in text for form in forms)]
