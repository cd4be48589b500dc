"""What runs on a machine of the tests of transparent proxying, and knows nothing of a mesh.

HTTP on ports 80, 81 and 2222, answered with the host's name, the client's address and the request's
headers; and DNS, where outside.test is the address that is given as the argument.
"""

import socket
import sys
import threading
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer


class Server(ThreadingTCPServer):
    address_family = socket.AF_INET6


class Echo(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        text = (
            "jobs_total 3\n"
            if self.path == "/metrics"
            else f"{socket.gethostname()} answers {self.client_address[0]}\n{self.headers}"
        )
        self.send_response(200)
        self.send_header("content-length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())


def dns_answer(message: bytes, address: str) -> bytes:
    question = message[12 : message.index(0, 12) + 5]
    known = question.startswith(b"\x07outside\x04test\x00")
    found = known and question.endswith(b"\x00\x01\x00\x01")
    header = message[:2] + bytes([0x81, 0x80 if known else 0x83, 0, 1, 0, found, 0, 0, 0, 0])
    return (
        header
        + question
        + (
            bytes.fromhex("c00c 0001 0001 0000001e 0004") + socket.inet_aton(address)
            if found
            else b""
        )
    )


def main() -> None:
    dns = socket.socket(type=socket.SOCK_DGRAM)
    dns.bind(("", 53))
    for port in (80, 81, 2222):
        threading.Thread(target=Server(("::", port), Echo).serve_forever, daemon=True).start()
    while True:
        message, client = dns.recvfrom(512)
        dns.sendto(dns_answer(message, sys.argv[1]), client)


if __name__ == "__main__":
    main()
