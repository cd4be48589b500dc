"""An HTTP server in the test's own process, for applications and mocks."""

import contextlib
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from .ports import free_port


@dataclass(frozen=True)
class Request:
    method: str
    # The path includes the query.
    path: str
    headers: Message
    body: bytes


class Server(ThreadingHTTPServer):
    """Listens on 127.0.0.1. `respond` returns the status and the body for a request."""

    request_queue_size = 128
    # The response for this path ends before the length that it declares.
    cut_path = ""

    def __init__(self, respond: Callable[[Request], tuple[int, str]], port: int = 0) -> None:
        self.respond = respond
        self.port = port or free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        super().__init__(("127.0.0.1", self.port), _Handler)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def stop(self) -> None:
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    server: Server

    def do_GET(self) -> None:
        received = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, text = self.server.respond(Request(self.command, self.path, self.headers, received))
        body = text.encode()
        missing = 1 if self.path == self.server.cut_path else 0
        # The client may have given up.
        with contextlib.suppress(OSError):
            self.send_response_only(status)
            self.send_header("Content-Length", str(len(body) + missing))
            self.end_headers()
            self.wfile.write(body)
        # A proxy drops the headers that it has not sent when the connection ends.
        time.sleep(missing)

    do_POST = do_GET
    do_PUT = do_GET

    def log_message(self, *_: object) -> None:
        """Logs nothing, because some tests send it HTTP/2 on purpose."""
