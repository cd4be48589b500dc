"""Echo servers and their clients for TCP, gRPC (grpcio) and WebSockets (aiohttp).

They are programs, because grpcio opens sockets in its own threads, which are on no machine.
Without arguments this runs the servers. A client gets `PROTOCOL=HOST` for each of its connections.
For each number on its input it uses that many connections, in turn, and prints those that were
closed. It opens a connection at its first turn, and at the turn after it was closed.
"""

import asyncio
import itertools
import json
import os
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable

import aiohttp
import grpc  # type: ignore[import-untyped]
from aiohttp import web

TIMEOUT = 120
# A proxy's connect timeout must not expire while a slow host works through the handshakes.
AT_ONCE = 15
PORTS = {"tcp": 7001, "grpc": 7002, "http": 7003}

Echo = Callable[[bytes], Awaitable[object]]


async def serve() -> None:
    async def tcp(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(1000):
            writer.write(data)
        writer.close()

    async def stream(messages: AsyncIterator[bytes], _: object) -> AsyncIterator[bytes]:
        async for message in messages:
            yield message

    async def websocket(request: web.BaseRequest) -> web.WebSocketResponse:
        response = web.WebSocketResponse()
        await response.prepare(request)
        async for message in response:
            await response.send_bytes(message.data)
        return response

    await asyncio.start_server(tcp, port=PORTS["tcp"])
    await asyncio.get_running_loop().create_server(web.Server(websocket), port=PORTS["http"])
    methods = {"Echo": grpc.stream_stream_rpc_method_handler(stream)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("Test", methods)])
    server.add_insecure_port(f"0.0.0.0:{PORTS['grpc']}")
    await server.start()
    print(json.dumps(PORTS), flush=True)
    await server.wait_for_termination()


async def open_tcp(host: str) -> Echo:
    reader, writer = await asyncio.open_connection(host, PORTS["tcp"])

    async def echo(data: bytes) -> object:
        writer.write(data)
        return await reader.readexactly(len(data))

    return echo


async def open_grpc(host: str) -> Echo:
    # Each stream gets its own connection, and the library must not hide that it was closed.
    options = [
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.enable_retries", 0),
        ("grpc.enable_http_proxy", 0),
    ]
    channel = grpc.aio.insecure_channel(f"{host}:{PORTS['grpc']}", options)
    call = channel.stream_stream("/Test/Echo")()

    async def echo(data: bytes) -> object:
        await call.write(data)
        return await call.read()

    return echo


async def open_websocket(session: aiohttp.ClientSession, host: str) -> Echo:
    websocket = await session.ws_connect(f"http://{host}:{PORTS['http']}/echo")

    async def echo(data: bytes) -> object:
        await websocket.send_bytes(data)
        return (await websocket.receive()).data

    return echo


class Connection:
    def __init__(self, session: aiohttp.ClientSession, target: str) -> None:
        self.session = session
        self.protocol, self.host = target.split("=")
        self.echo: Echo | None = None

    async def _open(self) -> Echo:
        if self.protocol == "http":
            return await open_websocket(self.session, self.host)
        return await (open_tcp if self.protocol == "tcp" else open_grpc)(self.host)

    async def works(self, turns: asyncio.Semaphore) -> bool:
        """A connection that hangs is neither open nor closed, so its timeout ends the program."""
        data = os.urandom(16)
        async with turns, asyncio.timeout(TIMEOUT):
            try:
                self.echo = self.echo or await self._open()
                if await self.echo(data) == data:
                    return True
            except (
                OSError,
                EOFError,
                asyncio.InvalidStateError,
                aiohttp.ClientError,
                grpc.RpcError,
            ) as error:
                print(f"{self.protocol}: {error!r}", file=sys.stderr)
        self.echo = None
        return False


async def call(targets: list[str]) -> None:
    turns = asyncio.Semaphore(AT_ONCE)
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:
        connections = itertools.cycle([Connection(session, target) for target in targets])
        while line := await asyncio.to_thread(sys.stdin.readline):
            used = list(itertools.islice(connections, int(line)))
            results = await asyncio.gather(*(one.works(turns) for one in used))
            closed = Counter(one.protocol for one, works in zip(used, results) if not works)
            print(json.dumps(closed), flush=True)


if __name__ == "__main__":
    asyncio.run(call(sys.argv[1:]) if sys.argv[1:] else serve())
