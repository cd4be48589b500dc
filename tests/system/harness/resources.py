"""Builders of Kuma's resources in their REST form."""

import base64
import json
from typing import Any

from .programs import ROOT

Json = dict[str, Any]

# The Mesh that `ikada-cp init` creates.
INSTALLED_MESH = ROOT / "crates/domain/model/assets/installed-mesh.json"


def resource(kind: str, name: str, spec: Json, mesh: str = "default") -> Json:
    return {"type": kind, "mesh": mesh, "name": name, "spec": spec}


def secret(name: str, text: str, mesh: str | None = "default") -> Json:
    """Returns a Secret, or a GlobalSecret if `mesh` is None."""
    scope = {"type": "Secret", "mesh": mesh} if mesh else {"type": "GlobalSecret"}
    return scope | {"name": name, "data": base64.b64encode(text.encode()).decode()}


def installed_mesh(name: str = "default", **fields: object) -> Json:
    """Returns the Mesh of `ikada-cp init`, which has strict mTLS and only MeshServices."""
    mesh: Json = json.loads(INSTALLED_MESH.read_text())
    return mesh | {"name": name, **fields}


def plain_mesh(name: str = "default", **fields: object) -> Json:
    """Returns a Mesh with only these fields."""
    return {"type": "Mesh", "name": name, **fields}


def kuma_mesh(name: str = "default", **fields: object) -> Json:
    """Returns a Mesh with strict mTLS and without labels, as Kuma or an older release has it."""
    mtls = {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]}
    return {"type": "Mesh", "name": name, "mtls": mtls, **fields}


def allow_all(mesh: str = "default", trust_domain: str = "") -> Json:
    """Returns a MeshTrafficPermission that allows every identity of the mesh or trust domain."""
    allow = [{"spiffeID": {"type": "Prefix", "value": f"spiffe://{trust_domain or mesh}"}}]
    return resource(
        "MeshTrafficPermission", "all", {"rules": [{"default": {"allow": allow}}]}, mesh
    )


def inbound(service: str, port: int, protocol: str = "http", **fields: object) -> Json:
    tags = {"kuma.io/service": service, "kuma.io/protocol": protocol}
    return {"port": port, "tags": tags, **fields}


def dataplane(name: str, address: str, inbounds: list[Json], **networking: object) -> Json:
    return {
        "type": "Dataplane",
        "mesh": "default",
        "name": name,
        "networking": {"address": address, "inbound": inbounds, **networking},
    }


def mesh_gateway(name: str, *listeners: Json, mesh: str = "default") -> Json:
    """Returns a MeshGateway for the proxies of the service with the same name."""
    return {
        "type": "MeshGateway",
        "mesh": mesh,
        "name": name,
        "selectors": [{"match": {"kuma.io/service": name}}],
        "conf": {"listeners": listeners},
    }
