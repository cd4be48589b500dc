"""The application on the machines. It answers with its host name, on port 8080 or on the one that
its argument names. GET /slow/N sends one byte a second for N seconds, and GET /client
the client's address.
"""

import socket
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        seconds = int(self.path.removeprefix("/slow/")) if self.path.startswith("/slow/") else 0
        body = f"hello from {socket.gethostname()}\n".encode()
        if self.path == "/client":
            body = self.client_address[0].encode()
        self.send_response(200)
        self.send_header("Content-Length", str(seconds + len(body)))
        self.end_headers()
        for _ in range(seconds):
            self.wfile.write(b".")
            time.sleep(1)
        self.wfile.write(body)

    def do_POST(self) -> None:
        """It takes long enough for some to be in flight when the application stops."""
        time.sleep(0.3)
        self.do_GET()

    def log_message(self, format: str, *args: object) -> None:
        pass


ThreadingHTTPServer(("", int(sys.argv[1]) if sys.argv[1:] else 8080), Handler).serve_forever()
