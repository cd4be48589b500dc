"""A node starts, serves and stops with each setting of `diagnostics`."""

import contextlib
import re
import socket
import ssl
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.system.harness import IS_NOT_CA, ROOT, Node, fetch, free_port, new_certificate, request

pytestmark = pytest.mark.short

# The variable of each setting. The page is generated from the code, and `make test` checks that.
VARIABLES: dict[str, str] = dict(
    re.findall(
        r"^\| `diagnostics\.([^`]+)` \| `?(\w*)",
        (ROOT / "docs/reference/settings.md").read_text(),
        re.MULTILINE,
    )
)
PORT = free_port()
CIPHER_SUITE = "TLS_AES_128_GCM_SHA256"


def tls_client() -> ssl.SSLContext:
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.verify_mode = ssl.CERT_NONE
    return client


def handshake(client: ssl.SSLContext) -> ssl.SSLSocket:
    return client.wrap_socket(socket.create_connection(("127.0.0.1", PORT), timeout=60))


def serves_metrics(node: Node) -> None:
    assert "# TYPE " in fetch(f"{node.diagnostics}/metrics", tls=tls_client())


def serves_metrics_to_a_forwarded_request(node: Node) -> None:
    assert request(f"{node.diagnostics}/metrics", headers={"via": "1.1 proxy"}).ok


def serves_the_profile_index(node: Node) -> None:
    assert "goroutine" in fetch(f"{node.diagnostics}/debug/pprof/")


def samples_the_heap(node: Node) -> None:
    assert "heap profiling is on" in node.log.read_text()


def presents_the_certificate(node: Node) -> None:
    expected = ssl.PEM_cert_to_DER_cert((node.home / "diagnostics.crt").read_text())
    with handshake(tls_client()) as stream:
        assert stream.getpeercert(binary_form=True) == expected


def rejects_tls_1_2(_: Node) -> None:
    client = tls_client()
    client.maximum_version = ssl.TLSVersion.TLSv1_2
    with pytest.raises(ssl.SSLError):
        handshake(client)


def negotiates_tls_1_2(_: Node) -> None:
    with handshake(tls_client()) as stream:
        assert stream.version() == "TLSv1.2"


def negotiates_the_cipher_suite(_: Node) -> None:
    with handshake(tls_client()) as stream:
        assert stream.cipher() == (CIPHER_SUITE, "TLSv1.3", 128)


@dataclass(frozen=True)
class Row:
    # A value other than the default.
    value: object
    check: Callable[[Node], None]
    # The settings without which this one has no effect.
    needs: tuple[str, ...] = ()


ROWS = {
    "serverPort": Row(PORT, serves_metrics),
    "publicMetrics": Row("true", serves_metrics_to_a_forwarded_request),
    "debugEndpoints": Row("true", serves_the_profile_index),
    "debugPeers": Row("192.0.2.0/24", serves_the_profile_index, ("debugEndpoints",)),
    "coreDumps": Row("true", serves_metrics),
    "heapProfiling": Row("true", samples_the_heap, ("debugEndpoints",)),
    "tlsEnabled": Row("true", serves_metrics),
    "tlsCertFile": Row("diagnostics.crt", presents_the_certificate, ("tlsEnabled", "tlsKeyFile")),
    "tlsKeyFile": Row("diagnostics.key", presents_the_certificate, ("tlsEnabled", "tlsCertFile")),
    "tlsMinVersion": Row("TLSv1_3", rejects_tls_1_2, ("tlsEnabled",)),
    "tlsMaxVersion": Row("TLSv1_2", negotiates_tls_1_2, ("tlsEnabled",)),
    "tlsCipherSuites": Row(CIPHER_SUITE, negotiates_the_cipher_suite, ("tlsEnabled",)),
}


@pytest.fixture(scope="module")
def node(folder: Path) -> Node:
    """A stopped node. The tests share its data, so that its keys are generated only once."""
    stopped = Node(folder)
    new_certificate(stopped.home, "diagnostics", IS_NOT_CA)
    return stopped


@contextlib.contextmanager
def running_with(node: Node, *settings: str) -> Iterator[None]:
    node.set(**dict.fromkeys(VARIABLES.values(), ""))
    node.set(**{VARIABLES[name]: ROWS[name].value for name in ("serverPort", *settings)})
    scheme = "https" if "tlsEnabled" in settings else "http"
    node.diagnostics = f"{scheme}://127.0.0.1:{PORT}"
    node.launch()
    child = node.child
    try:
        node.wait_while_running(
            lambda: request(f"{node.diagnostics}/ready", tls=tls_client()).ok, "the node is ready"
        )
        yield
    finally:
        node.stop()
    assert child and child.returncode == 0


def test_every_setting_has_a_row() -> None:
    assert set(ROWS) == set(VARIABLES)


@pytest.mark.parametrize("setting", ROWS)
def test_a_node_runs_with(node: Node, setting: str) -> None:
    row = ROWS[setting]
    with running_with(node, setting, *row.needs):
        row.check(node)
