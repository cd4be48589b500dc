"""The company's name server, on the hub."""

import socket
import threading

from tests.system.harness import HUB
from tests.system.harness.dns import A_RECORD


def serve_dns(records: dict[str, str]) -> None:
    """Serves these A records, which the caller may change later."""
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind((HUB, 53))

    def answer(query: bytes) -> bytes:
        end = query.index(b"\0", 12)
        labels = []
        at = 12
        while at < end:
            labels.append(query[at + 1 : at + 1 + query[at]].decode())
            at += 1 + query[at]
        address = records.get(".".join(labels))

        record = b""
        if address and query[end + 2] == A_RECORD:
            record = bytes.fromhex("c00c 0001 0001 0000001e 0004") + socket.inet_aton(address)
        flags = b"\x81\x80" if address else b"\x81\x83"
        counts = bytes([0, 1, 0, bool(record), 0, 0, 0, 0])
        return query[:2] + flags + counts + query[12 : end + 5] + record

    def run_server() -> None:
        while True:
            query, client = server.recvfrom(512)
            server.sendto(answer(query), client)

    threading.Thread(target=run_server, daemon=True).start()
