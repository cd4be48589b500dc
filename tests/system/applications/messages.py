"""Unusual HTTP/1 messages, each of which meets a limit or an option of Envoy."""

import asyncio
import contextlib
import re
import socket
from dataclasses import dataclass

from .differences import Difference

INTACT = "intact"
ALTERED = "altered"
MALFORMED = (Difference.MALFORMED, "400")
TOO_LARGE = (Difference.HEADER_LIMITS, "431")
CHUNKED = "transfer-encoding: chunked\r\n"
TRAILED_BODY = "2\r\nok\r\n0\r\nchecksum: 1\r\n\r\n"
HINTS = "HTTP/1.1 103 Early Hints\r\nlink: </a.css>\r\n\r\n"
CONTINUE = "HTTP/1.1 100 Continue\r\n\r\n"


def fields(count: int, size: int = 1) -> str:
    return "".join(f"field-{number}: {'a' * size}\r\n" for number in range(count))


def offer(protocol: str) -> str:
    return f"connection: upgrade\r\nupgrade: {protocol}\r\n"


@dataclass(frozen=True)
class Exchange:
    target: str = "GET /"
    # These must arrive, whereas a proxy may consume `hop_headers`.
    headers: str = ""
    hop_headers: str = ""
    has_trailers: bool = False
    interim: str = ""
    response_headers: str = ""
    # This is the manual's row, with the outcome that it describes.
    difference: tuple[Difference, str] | None = None


EXCHANGES = {
    "LIST": Exchange("LIST /"),
    "BAN": Exchange("BAN /"),
    "QUERY": Exchange("QUERY /", "content-type: text/plain\r\n"),
    "utf-8-header": Exchange(headers="name: é\r\n"),
    "slashes": Exchange("GET //a%2Fb"),
    "underscore": Exchange(headers="api_key: 1\r\n"),
    "many-headers": Exchange(headers=fields(900), response_headers=fields(900)),
    "large-headers": Exchange(headers=fields(1, 58_000), response_headers=fields(1, 58_000)),
    "trailers": Exchange("POST /", has_trailers=True),
    "hints": Exchange(interim=HINTS),
    "continue": Exchange("POST /", "expect: 100-continue\r\n", interim=CONTINUE),
    "offer-of-tls": Exchange(hop_headers=offer("TLS/1.2")),
    "offer-of-h2c": Exchange(hop_headers=offer("h2c")),
    "offer-of-spdy": Exchange(hop_headers=offer("SPDY/3.1")),
    "second-interim": Exchange(interim=HINTS * 2, difference=(Difference.INTERIM, ALTERED)),
    "dots": Exchange("GET /a/../b", difference=(Difference.PATH, ALTERED)),
    "escapes": Exchange("GET /%7Ea", difference=(Difference.PATH, ALTERED)),
    "asterisk": Exchange("OPTIONS *", difference=(Difference.NO_PATH, "404")),
    "connect": Exchange("CONNECT test:80", difference=(Difference.NO_PATH, "404")),
    "utf-8-query": Exchange("GET /?q=é", difference=MALFORMED),
    "utf-8-path": Exchange("GET /é", difference=MALFORMED),
    "fragment": Exchange("GET /a#b", difference=MALFORMED),
    "untyped-query": Exchange("QUERY /", difference=MALFORMED),
    "two-lengths": Exchange(
        "POST /", hop_headers="content-length: 2\r\n", has_trailers=True, difference=MALFORMED
    ),
    "too-many-headers": Exchange(headers=fields(1100), difference=TOO_LARGE),
    "too-large-headers": Exchange(headers=fields(2, 31_000), difference=TOO_LARGE),
    "too-many-in-response": Exchange(
        "POST /", response_headers=fields(1100), difference=(Difference.HEADER_LIMITS, "502")
    ),
}


async def respond(head: str, reader: asyncio.StreamReader) -> str:
    """Returns the server's response, which says whether the request was intact."""
    exchange = EXCHANGES[re.findall(r"exchange: (\S+)", head)[0]]
    is_intact = head.startswith(f"{exchange.target} ") and exchange.headers in head
    ending = "content-length: 0\r\n\r\n"
    if exchange.has_trailers:
        is_intact &= (await reader.readuntil(b"\r\n\r\n")).decode() == TRAILED_BODY
        ending = f"{CHUNKED}\r\n{TRAILED_BODY}"
    return (
        f"{exchange.interim}HTTP/1.1 200 OK\r\nconnection: close\r\n"
        f"request: {INTACT if is_intact else ALTERED}\r\n{exchange.response_headers}{ending}"
    )


def outcome(stream: socket.socket, name: str) -> str:
    """Plays the client. Returns whether both messages were intact, or the status of an error."""
    exchange = EXCHANGES[name]
    ending = f"{CHUNKED}\r\n{TRAILED_BODY}" if exchange.has_trailers else "\r\n"
    request = (
        f"{exchange.target} HTTP/1.1\r\nhost: test\r\nexchange: {name}\r\nconnection: close\r\n"
        f"{exchange.headers}{exchange.hop_headers}{ending}"
    )
    # A proxy may reject a request and close before it has read all of it.
    with contextlib.suppress(ConnectionError):
        stream.sendall(request.encode())
    received = b""
    with contextlib.suppress(ConnectionError):
        while part := stream.recv(1 << 16):
            received += part

    response = received.decode()
    *interim, status = re.findall(r"HTTP/1.1 (\d+)", response) or ["closed"]
    if status != "200":
        return str(status)
    is_intact = (
        f"request: {INTACT}" in response
        and exchange.response_headers in response
        and interim == re.findall(r"HTTP/1.1 (\d+)", exchange.interim)
        and response.endswith(TRAILED_BODY) == exchange.has_trailers
    )
    return INTACT if is_intact else ALTERED
