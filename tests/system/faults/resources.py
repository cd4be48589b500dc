"""The resources that the rows of several modules use."""

from tests.system.harness import Json, mesh_gateway, plain_mesh, resource


def external_service(name: str, **more: object) -> Json:
    spec = {
        "match": {"type": "HostnameGenerator", "port": 80, "protocol": "tcp"},
        "endpoints": [{"address": "127.0.0.1", "port": 9}],
    }
    return resource("MeshExternalService", name, spec | {"direct": True} | more, mesh="secure")


def gateway(listener: Json) -> Json:
    return mesh_gateway("edge", {"port": 8443} | listener, mesh="secure")


def provided_ca(name: str, **more: object) -> Json:
    """A mesh whose CA is in the Secrets of `KeyPair.secrets("ca")`."""
    backend = {
        "name": "ca",
        "type": "provided",
        "conf": {"cert": {"secret": "ca-cert"}, "key": {"secret": "ca-key"}},
    } | more
    return plain_mesh(name, mtls={"enabledBackend": "ca", "backends": [backend]})
