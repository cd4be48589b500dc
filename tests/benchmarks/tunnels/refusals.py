"""Sends garbage and replays to an open ingress, one at a time and as floods, while calls go on."""

import asyncio
import itertools
import json
import random
import select
import socket
import sys
from collections.abc import Awaitable
from dataclasses import dataclass, field
from statistics import median

from tests.system.harness import ROOT, apps, run, wait_until

from .crowd import Crowd, wait_for_call
from .memory_cap import MemoryCap
from .proxies import INGRESS_PORT
from .report import MIB, Goals, print_header, print_row
from .sites import CLOUD, Site
from .stranger import Refusals
from .web import CALL_ERRORS, time_call

QUICK_SECONDS = 1
# A stranger that only waits cannot be told from a slow ingress, so it is closed by a timeout.
LONGEST_WAIT_SECONDS = 20
CALL_INTERVAL_SECONDS = 0.02
TLS_HEADER_BYTES = 5


@dataclass(frozen=True)
class Payload:
    name: str
    data: bytes
    only_waits: bool = False


@dataclass
class Calls:
    seconds: list[float] = field(default_factory=list)
    failed: int = 0

    def cells(self) -> list[str]:
        return [f"{self.failed} of {self.failed + len(self.seconds)}", milliseconds(self.seconds)]


def milliseconds(seconds: list[float]) -> str:
    return f"{median(seconds) * 1000:,.1f} / {max(seconds) * 1000:,.1f}" if seconds else "none"


def record_handshake(crowd: Crowd) -> bytes:
    """Returns all that a closed ingress has sent on one tunnel, until that was up."""
    recordings: list[bytearray] = []

    def relay(_: str, closed: socket.socket) -> None:
        recordings.append(recording := bytearray())
        with socket.create_connection((CLOUD, INGRESS_PORT)) as ingress:
            other_end = {closed: ingress, ingress: closed}
            while data := (source := select.select(other_end, (), ())[0][0]).recv(65536):
                if source is closed:
                    recording += data
                other_end[source].sendall(data)

    end = crowd.ends[0]

    def restart(port: int) -> None:
        end.kill()
        end.launch()
        end.dial(crowd.open_ingress | {"port": port})
        wait_until(end.is_up, f"{end.name} has a tunnel through port {port}")

    restart(apps.serve_on(socket.create_server((CLOUD, 0)), "recorder", relay))
    restart(INGRESS_PORT)
    wait_for_call(crowd.ingress.published()["ports"][end.name])
    return bytes(max(recordings, key=len))


def payloads(handshake: bytes) -> list[Payload]:
    hello = handshake[: TLS_HEADER_BYTES + int.from_bytes(handshake[3:TLS_HEADER_BYTES])]
    garbage = random.Random(0).randbytes(4096)
    return [
        Payload("Garbage", garbage),
        Payload("A tunnel's ClientHello, then garbage", hello + garbage),
        Payload("A replayed handshake", handshake),
        Payload("A tunnel's ClientHello, then silence", hello, only_waits=True),
        Payload("Silence", b"", only_waits=True),
    ]


async def send(site: Site, payload: Payload, count: int, seconds: int, mode: str) -> Refusals:
    file = site.folder / payload.name
    file.write_bytes(payload.data)
    stranger = (sys.executable, "-m", "tests.benchmarks.tunnels.stranger")
    command = ("ip", "netns", "exec", site.name, *stranger, file, count, seconds, mode)
    return Refusals(**json.loads(await asyncio.to_thread(run, *command, cwd=ROOT)))


async def with_calls[T](crowd: Crowd, work: Awaitable[T]) -> tuple[T, Calls]:
    """Meanwhile calls one zone after the other at a fixed rate, each on a new connection."""
    calls = Calls()

    async def call(port: int) -> None:
        try:
            calls.seconds.append(await time_call(CLOUD, port))
        except CALL_ERRORS:
            calls.failed += 1

    working = asyncio.ensure_future(work)
    ports = itertools.cycle(crowd.ports)
    async with asyncio.TaskGroup() as tasks:
        while not working.done():
            tasks.create_task(call(next(ports)))
            await asyncio.sleep(CALL_INTERVAL_SECONDS)
    return working.result(), calls


async def measure_single(crowd: Crowd, site: Site, kinds: list[Payload], goals: Goals) -> None:
    sending = (send(site, payload, 5, LONGEST_WAIT_SECONDS, "once") for payload in kinds)
    results, calls = await with_calls(crowd, asyncio.gather(*sending))

    print_header("Five connections", "Closed after, median / longest in ms", "Still open")
    for payload, refusals in zip(kinds, results, strict=True):
        print_row(payload.name, milliseconds(refusals.seconds), str(refusals.still_open))
        limit = LONGEST_WAIT_SECONDS if payload.only_waits else QUICK_SECONDS
        is_met = not refusals.still_open and max(refusals.seconds) <= limit
        measured = f"{milliseconds(refusals.seconds)} ms"
        goals.add(f"{payload.name}: closed within {limit} s", measured, is_met)
    goals.add("No call fails meanwhile", calls.cells()[0], not calls.failed)


async def measure_floods(
    crowd: Crowd, site: Site, kinds: list[Payload], connections: int, seconds: int, goals: Goals
) -> None:
    print_header(
        f"Flood of {connections:,} connections for {seconds} s",
        "Closed",
        "After, median / longest in ms",
        "Still open",
        "Failed calls",
        "Calls, median / longest in ms",
    )
    _, calls = await with_calls(crowd, asyncio.sleep(2))
    print_row("No flood", "", "", "", *calls.cells())

    failed = 0
    for payload in kinds:
        flood = send(site, payload, connections, seconds, "repeat")
        refusals, calls = await with_calls(crowd, flood)
        closed = (f"{len(refusals.seconds):,}", milliseconds(refusals.seconds))
        print_row(payload.name, *closed, f"{refusals.still_open:,}", *calls.cells())
        failed += calls.failed
    goals.add("No call fails during a flood", f"{failed} failed", not failed)


def measure_refusals(
    crowd: Crowd, cap: MemoryCap, connections: int, seconds: int, goals: Goals
) -> None:
    site = Site(crowd.folder, "stranger")
    kinds = payloads(record_handshake(crowd))
    pids = crowd.pids()
    peak_before = cap.peak_bytes()

    asyncio.run(measure_single(crowd, site, kinds, goals))
    asyncio.run(measure_floods(crowd, site, kinds, connections, seconds, goals))

    peaks = f"a peak of {cap.peak_bytes() / MIB:.0f} MiB, and {peak_before / MIB:.0f} MiB before"
    goals.add(
        f"The ingress's processes survive in {cap.limit_bytes // MIB} MiB",
        f"{cap.kills()} killed, {peaks}",
        not cap.kills() and crowd.pids() == pids,
    )
