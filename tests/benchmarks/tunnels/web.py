"""An nginx that answers each request with two bytes, and a client that controls its connections."""

import asyncio
import time
from pathlib import Path

from tests.system.harness import Process

from .sites import Site

TIMEOUT_SECONDS = 30
# What a call can fail with.
CALL_ERRORS = (OSError, EOFError)
CONFIGURATION = """
daemon off;
master_process off;
pid nginx.pid;
events {{ worker_connections {connections}; }}
http {{
  access_log off;
  client_body_temp_path .;
  fastcgi_temp_path .;
  proxy_temp_path .;
  scgi_temp_path .;
  uwsgi_temp_path .;
  keepalive_requests 1000000000;
  keepalive_timeout 1h;
  server {{
    listen {address}:{port} backlog=4096;
    return 200 ok;
  }}
}}
"""


def start_nginx(folder: Path, site: Site, address: str, port: int, connections: int = 4096) -> None:
    nginx = Process(folder, f"{site.name}-nginx")
    text = CONFIGURATION.format(address=address, port=port, connections=connections)
    (nginx.home / "nginx.conf").write_text(text)
    nginx.command = ["nginx", "-e", "stderr", "-p", nginx.home, "-c", "nginx.conf"]
    with site.network():
        nginx.launch()


class Connection:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    @staticmethod
    async def answered(address: str, port: int) -> Connection:
        """Returns a new connection once its first request has an answer."""
        async with asyncio.timeout(TIMEOUT_SECONDS):
            connection = Connection(*await asyncio.open_connection(address, port))
        try:
            await connection.request()
        except CALL_ERRORS:
            connection.close()
            raise
        return connection

    async def request(self) -> None:
        self.writer.write(b"GET / HTTP/1.1\r\nhost: web\r\n\r\n")
        async with asyncio.timeout(TIMEOUT_SECONDS):
            await self.reader.readuntil(b"\r\n\r\nok")

    def close(self) -> None:
        self.writer.close()


async def time_call(address: str, port: int) -> float:
    """Returns the seconds from the opening of a connection to its first answer."""
    began = time.perf_counter()
    connection = await Connection.answered(address, port)
    seconds = time.perf_counter() - began
    connection.close()
    return seconds
