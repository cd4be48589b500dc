"""A client of the cloud's ingress that has no key. It runs in a site, as a process of its own.

Each connection sends the content of a file, and waits until the ingress closes it. It prints a
`Refusals` as JSON.

Usage: python -m tests.benchmarks.tunnels.stranger FILE CONNECTIONS SECONDS once|repeat
"""

import asyncio
import contextlib
import dataclasses
import json
import sys
import time
from pathlib import Path

from .proxies import INGRESS_PORT
from .sites import CLOUD


@dataclasses.dataclass
class Refusals:
    # From the establishment of each connection to its end.
    seconds: list[float] = dataclasses.field(default_factory=list)
    # The connections that the ingress had not closed at the end.
    still_open: int = 0


async def knock(payload: bytes, refusals: Refusals) -> None:
    with contextlib.ExitStack() as cleanup:
        began = time.perf_counter()
        try:
            reader, writer = await asyncio.open_connection(CLOUD, INGRESS_PORT)
            began = time.perf_counter()
            cleanup.callback(writer.transport.abort)
            refusals.still_open += 1
            writer.write(payload)
            with contextlib.suppress(ConnectionError):
                await reader.read()
            refusals.still_open -= 1
        except ConnectionResetError:
            pass
        refusals.seconds.append(time.perf_counter() - began)


async def visit(payload: bytes, connections: int, seconds: float, repeats: bool) -> Refusals:
    refusals = Refusals()

    async def keep_knocking() -> None:
        await knock(payload, refusals)
        while repeats:
            await knock(payload, refusals)

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds), asyncio.TaskGroup() as tasks:
            for _ in range(connections):
                tasks.create_task(keep_knocking())
    return refusals


def main() -> None:
    file, connections, seconds, mode = sys.argv[1:]
    visiting = visit(Path(file).read_bytes(), int(connections), float(seconds), mode == "repeat")
    print(json.dumps(dataclasses.asdict(asyncio.run(visiting))))


if __name__ == "__main__":
    main()
