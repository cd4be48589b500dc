"""Connections that stay open, and the wait after which a drain would have closed them."""

import contextlib
import queue
import socket

from tests.system.harness import HubSidecar, apps, wait_until_equal

ENDLESS = b"content-length: 1000000000\r\n\r\n"
TCP_CLOSE = 7

# The application's ends of the connections that it leaves to the test.
handed_over: queue.Queue[socket.socket] = queue.Queue()


def answer_or_echo(service: str, stream: socket.socket) -> None:
    """Answers a GET with the service's name. The response to a POST echoes its endless body."""
    while (head := read_head(stream)).startswith(b"GET"):
        response = f"HTTP/1.1 200 OK\r\ncontent-length: {len(service)}\r\n\r\n{service}"
        stream.sendall(response.encode())
    if head.startswith(b"POST /hand-over"):
        handed_over.put(stream.dup())
    elif head:
        stream.sendall(b"HTTP/1.1 200 OK\r\n" + ENDLESS)
        while received := stream.recv(4096):
            stream.sendall(received)


def read_head(stream: socket.socket) -> bytes:
    head = b""
    while not head.endswith(b"\r\n\r\n") and (byte := stream.recv(1)):
        head += byte
    return head


def begin_post(stream: socket.socket, path: str) -> None:
    stream.sendall(f"POST {path} HTTP/1.1\r\nhost: service.test\r\n".encode() + ENDLESS)


def http_stream(stream: socket.socket, path: str = "/echo") -> socket.socket:
    begin_post(stream, path)
    assert read_head(stream).startswith(b"HTTP/1.1 200")
    return stream


def tcp_stream(stream: socket.socket) -> socket.socket:
    assert stream.recv(len(apps.GREETING)) == apps.GREETING
    assert is_open(stream)
    return stream


def is_open(stream: socket.socket) -> bool:
    try:
        stream.sendall(b"?")
        return stream.recv(1) == b"?"
    except ConnectionError:
        return False


def fill(stream: socket.socket) -> None:
    """Sends until the buffers on the way are full."""
    stream.settimeout(1)
    with contextlib.suppress(TimeoutError):
        while True:
            stream.send(bytes(1 << 16))


def is_reset(stream: socket.socket) -> bool:
    """It reads nothing, so back pressure lasts."""
    return stream.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] == TCP_CLOSE


def statistic(proxy: HubSidecar, pattern: str) -> int:
    """Returns the sum of the statistics whose names match."""
    lines = proxy.admin(f"/stats?filter={pattern}").splitlines()
    assert lines, f"{proxy.name} has no statistic {pattern}"
    return sum(int(line.rpartition(": ")[2]) for line in lines)


def wait_for_drains(*proxies: HubSidecar) -> None:
    def unfinished() -> int:
        pattern = "^listener_manager.total_.*(draining|warming)$"
        return sum(statistic(proxy, pattern) for proxy in proxies)

    wait_until_equal(unfinished, 0, "no listener drains or warms")
