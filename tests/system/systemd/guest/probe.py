"""Prints those of its arguments HOST:PORT at which the application answers.

The first argument is the address from which it calls. It knows each protocol by its port.
"""

import select
import socket
import struct
import sys

MARIADB = 3306
# A strict inbound can answer plain text with such a record.
TLS_ALERT = b"\x15\x03"
HTTP_REQUEST = b"GET / HTTP/1.1\r\nHost: probe\r\nConnection: close\r\n\r\n"
# PostgreSQL answers the question whether it has TLS.
REQUESTS = {MARIADB: b"no handshake", 5432: struct.pack("!II", 8, 80877103), 6379: b"PING\r\n"}


def is_answered(source: str, host: str, port: int) -> bool:
    """A timeout is no rejection, so it ends the program."""
    try:
        with socket.create_connection((host, port), 60, (source, 0)) as connection:
            # MariaDB speaks first, but a strict inbound waits until the client has sent something.
            is_greeted = port == MARIADB and select.select([connection], [], [], 10)[0]
            if not is_greeted:
                connection.sendall(REQUESTS.get(port, HTTP_REQUEST))
            answer = connection.recv(9) if port in REQUESTS else connection.makefile("rb").read()
    except ConnectionError:
        return False
    is_rejection = answer.startswith(TLS_ALERT) or b"RBAC: access denied" in answer
    return bool(answer) and not is_rejection


for target in sys.argv[2:]:
    name, _, number = target.partition(":")
    if is_answered(sys.argv[1], name, int(number)):
        print(target)
