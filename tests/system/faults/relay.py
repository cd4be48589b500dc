"""A TCP relay between two programs, which a test can delay, throttle or cut."""

import contextlib
import queue
import socket
import threading
import time

from tests.system.harness import free_port


class Relay:
    def __init__(self, target_port: int) -> None:
        self.port = free_port()
        self.target_port = target_port
        # Seconds by which the answers of the server arrive late.
        self.delay = 0.0
        # Bytes per second, or 0 for no limit.
        self.rate = 0
        self.is_cut = False
        # New connections get no answer, and open ones go on.
        self.ignores_new = False
        self.sockets: list[socket.socket] = []
        listener = socket.create_server(("127.0.0.1", self.port))
        threading.Thread(target=self.accept, args=(listener,), daemon=True).start()

    def cut(self) -> None:
        self.is_cut = True
        while self.sockets:
            with contextlib.suppress(OSError):
                self.sockets.pop().shutdown(socket.SHUT_RDWR)

    def restore(self) -> None:
        self.is_cut = False

    def accept(self, listener: socket.socket) -> None:
        while True:
            client = listener.accept()[0]
            server = socket.socket()
            if self.ignores_new:
                self.sockets += (client, server)
                continue
            if self.is_cut or server.connect_ex(("127.0.0.1", self.target_port)):
                client.close()
                server.close()
                continue
            self.sockets += (client, server)
            for source, sink in ((client, server), (server, client)):
                sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                chunks: queue.Queue[tuple[float, bytes]] = queue.Queue()
                threading.Thread(
                    target=self.read, args=(source, chunks, source is server), daemon=True
                ).start()
                threading.Thread(target=self.write, args=(sink, chunks), daemon=True).start()

    def read(
        self, source: socket.socket, chunks: queue.Queue[tuple[float, bytes]], is_delayed: bool
    ) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(4096):
                chunks.put((time.monotonic() + (self.delay if is_delayed else 0), data))
        chunks.put((0, b""))

    def write(self, sink: socket.socket, chunks: queue.Queue[tuple[float, bytes]]) -> None:
        with contextlib.suppress(OSError):
            while (chunk := chunks.get())[1]:
                time.sleep(
                    max(0, chunk[0] - time.monotonic())
                    + (len(chunk[1]) / self.rate if self.rate else 0)
                )
                sink.sendall(chunk[1])
            sink.shutdown(socket.SHUT_RDWR)
