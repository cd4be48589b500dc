"""An HTTP client that uses no proxy, follows no redirect and opens a connection per request."""

import contextlib
import json
import socket
import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPSConnection
from typing import Any
from urllib.parse import urlsplit

from .waiting import Failure

REQUEST_TIMEOUT = 60.0


@dataclass(frozen=True)
class Response:
    status: int
    # The names are in lower case.
    headers: dict[str, str]
    body: bytes

    @property
    def ok(self) -> bool:
        return 200 <= self.status < 300

    @property
    def text(self) -> str:
        return self.body.decode()

    def json(self) -> Any:
        return json.loads(self.body)


def request(
    url: str,
    method: str = "GET",
    body: object = None,
    *,
    headers: Mapping[str, str] | None = None,
    tls: ssl.SSLContext | None = None,
    stream: socket.socket | None = None,
    timeout: float = REQUEST_TIMEOUT,
) -> Response:
    """Returns the response, whatever its status. A body that is not `bytes` is sent as JSON.

    With `stream`, it uses and closes that connection instead of connecting to the URL's host.
    """
    parts = urlsplit(url)
    if parts.scheme == "https":
        connection: HTTPConnection = HTTPSConnection(parts.netloc, timeout=timeout, context=tls)
    else:
        connection = HTTPConnection(parts.netloc, timeout=timeout)
    if stream:
        connection.sock = stream
    target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    all_headers = dict(headers or {})
    if "content-type" not in map(str.lower, all_headers):
        all_headers["Content-Type"] = "application/json"
    with contextlib.closing(connection):
        connection.request(method, target, data, all_headers)
        response = connection.getresponse()
        received = {name.lower(): value for name, value in response.getheaders()}
        return Response(response.status, received, response.read())


def fetch(
    url: str,
    method: str = "GET",
    body: object = None,
    *,
    headers: Mapping[str, str] | None = None,
    tls: ssl.SSLContext | None = None,
    stream: socket.socket | None = None,
    timeout: float = REQUEST_TIMEOUT,
) -> str:
    """Returns the body, which may be empty. A status other than 2xx raises a `Failure`."""
    response = request(url, method, body, headers=headers, tls=tls, stream=stream, timeout=timeout)
    if not response.ok:
        raise Failure(f"{method} {url}: {response.status} {response.text[:4000]}")
    return response.text


def fetch_json(url: str, method: str = "GET", body: object = None) -> Any:
    return json.loads(fetch(url, method, body))
