"""An ExternalService without `caCert` is verified with the CAs of the sidecar's machine."""

import socket
import ssl
from pathlib import Path

import pytest

from tests.system.harness import (
    IS_CA,
    IS_NOT_CA,
    Node,
    Server,
    Sidecar,
    dataplane,
    free_port,
    inbound,
    new_certificate,
    plain_mesh,
    request,
    wait_until,
)

pytestmark = pytest.mark.sandbox


class TlsServer(Server):
    def __init__(self, tls: ssl.SSLContext) -> None:
        self.tls = tls
        super().__init__(lambda _: (200, "paid"))

    def get_request(self) -> tuple[socket.socket, object]:
        stream, address = super().get_request()
        return self.tls.wrap_socket(stream, server_side=True), address


@pytest.mark.short
def test_the_server_needs_a_trusted_certificate_for_its_name(node: Node, folder: Path) -> None:
    ca = new_certificate(folder, "public", IS_CA)
    own = new_certificate(folder, "pay", IS_NOT_CA, "subjectAltName=DNS:*.pay.test", issuer=ca)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(own.cert, own.key)
    server = TlsServer(tls)

    port = free_port()
    tags = {"kuma.io/service": "pay", "kuma.io/protocol": "http"}
    outbound = [{"port": port, "tags": {"kuma.io/service": "pay"}}]
    shop = dataplane("shop", "127.0.0.2", [inbound("shop", free_port())], outbound=outbound)
    node.apply(plain_mesh("open", meshServices={"mode": "Disabled"}))
    sidecar = Sidecar(node, shop | {"mesh": "open"})
    sidecar.env["KUMA_DATAPLANE_RUNTIME_DYNAMIC_SYSTEM_CA_PATH"] = str(ca.cert)
    sidecar.start()

    def expect(status: int, **settings: object) -> None:
        networking = {"address": f"127.0.0.1:{server.port}", "tls": {"enabled": True, **settings}}
        service = {"type": "ExternalService", "mesh": "open", "name": "pay", "tags": tags}
        node.apply(service | {"networking": networking})
        wait_until(
            lambda: request(f"http://127.0.0.1:{port}/").status == status,
            f"{settings} gives {status}",
        )

    expect(200, serverName="api.pay.test")
    expect(503, serverName="other.test")
    expect(200, serverName="other.test", skipHostnameVerification=True)
