"""Makes the calls of /mnt/calls/NAME.json in rounds, and logs each round to /var/lib/calls/NAME.

It never retries, and ends after the round during which it gets SIGTERM. With `--port` it also
serves HTTP, and answers with its name and its client's identity.
"""

import argparse
import contextlib
import itertools
import json
import re
import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypedDict

PAUSE_SECONDS = 0.7
TIMEOUT_SECONDS = 30


class Call(TypedDict):
    host: str
    port: int
    # Without a request, the call only connects.
    request: str
    # The next round uses the same connection.
    is_kept: bool


def answer(name: str, stream: socket.socket) -> None:
    with stream, contextlib.suppress(OSError):
        while request := stream.recv(65536).decode(errors="replace"):
            identity = re.search(r"URI=([\w:/.-]+)", request)
            body = f"{name} serves {identity[1] if identity else 'somebody'}.\n"
            stream.sendall(f"HTTP/1.1 200 OK\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode())


def serve(name: str, listener: socket.socket) -> None:
    while True:
        threading.Thread(target=answer, args=(name, listener.accept()[0]), daemon=True).start()


def exchange(stream: socket.socket, request: str) -> str:
    """Returns the body of a successful HTTP response, or else the first line."""
    if not request:
        return "connected"

    stream.sendall(request.encode())
    received = stream.recv(65536)
    if received.startswith(b"HTTP/1.1 200"):
        received = received.partition(b"\r\n\r\n")[2] or stream.recv(65536)
    if not received:
        raise ConnectionResetError("closed without an answer")
    return received.decode(errors="replace").splitlines()[0][:100]


class Caller:
    def __init__(self) -> None:
        self.kept: dict[str, socket.socket] = {}

    def call(self, name: str, call: Call) -> str:
        stream = self.kept.pop(name, None)
        try:
            stream = stream or socket.create_connection(
                (call["host"], call["port"]), TIMEOUT_SECONDS
            )
            result = exchange(stream, call["request"])
            if call["is_kept"]:
                self.kept[name] = stream
            return result
        except OSError as error:
            return repr(error)
        finally:
            if stream and name not in self.kept:
                stream.close()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("name")
    parser.add_argument("--port", type=int)
    parser.add_argument("--once", action="store_true")
    options = parser.parse_args()

    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    if options.port:
        address = ("", options.port)
        listener = socket.create_server(address, family=socket.AF_INET6, dualstack_ipv6=True)
        threading.Thread(target=serve, args=(options.name, listener), daemon=True).start()

    caller = Caller()
    with ThreadPoolExecutor(4) as pool:
        for number in itertools.count():
            began = time.time()
            calls = json.loads(Path(f"/mnt/calls/{options.name}.json").read_text())
            results = dict(zip(calls, pool.map(caller.call, calls, calls.values()), strict=True))

            with open(f"/var/lib/calls/{options.name}", "a") as log:
                log.write(json.dumps({"number": number, "began": began, "results": results}) + "\n")
            if options.once or stopping.wait(PAUSE_SECONDS):
                return


main()
