"""Measures the memory and the idle CPU of one open ingress, with its zones and with connections."""

import asyncio
import itertools
import os
import resource
import time
from collections.abc import Awaitable, Callable, Iterable

from tests.system.harness import cpu_seconds, memory_bytes

from .crowd import Crowd
from .report import MIB, Goals, print_header, print_row
from .sites import CLOUD
from .web import CALL_ERRORS, Connection

AT_ONCE = 64
# Envoy and the tunnel process each have two sockets for a call.
FILES_PER_CALL = 2
# The pools of idle tunnels grow while connections are opened.
SPARE_FILES = 740


def open_files(pid: int) -> int:
    return len(os.listdir(f"/proc/{pid}/fd"))


def most_calls(crowd: Crowd) -> int:
    """Returns the number of calls for which this machine's limit of open files has room."""
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    used = max(map(open_files, crowd.pids().values()))
    return (limit - used - SPARE_FILES) // FILES_PER_CALL


async def count_successes[T](items: Iterable[T], action: Callable[[T], Awaitable[None]]) -> int:
    """It gives up after `AT_ONCE` failures, because each may take until a timeout."""
    remaining = iter(items)

    async def work() -> int:
        successes = 0
        for item in remaining:
            try:
                await action(item)
            except CALL_ERRORS:
                break
            successes += 1
        return successes

    return sum(await asyncio.gather(*(work() for _ in range(AT_ONCE))))


def print_idle_use(title: str, crowd: Crowd, seconds: int) -> None:
    pids = crowd.pids()
    before = {name: cpu_seconds(pid) for name, pid in pids.items()}
    time.sleep(seconds)

    print_header(title, "Anonymous memory, MiB", "Open files", "Idle CPU, of one core")
    for name, pid in pids.items():
        print_row(
            name,
            f"{memory_bytes(f'/proc/{pid}/status', 'RssAnon') / MIB:.0f}",
            f"{open_files(pid):,}",
            f"{(cpu_seconds(pid) - before[name]) / seconds:.2%}",
        )


async def measure_scale(crowd: Crowd, wanted: int, idle_seconds: int, goals: Goals) -> None:
    zones = len(crowd.ends)
    print_idle_use(f"{zones} closed zones", crowd, idle_seconds)

    count = min(wanted, most_calls(crowd))
    if count < wanted:
        print(f"\nThe hard limit of open files has room for only {count:,} connections.")
    held: list[Connection] = []

    async def hold(port: int) -> None:
        held.append(await Connection.answered(CLOUD, port))

    began = time.monotonic()
    await count_successes(itertools.islice(itertools.cycle(crowd.ports), count), hold)
    print(f"\n{len(held):,} of {count:,} connections opened in {time.monotonic() - began:.1f} s.")
    print_idle_use(f"With {len(held):,} connections", crowd, idle_seconds)

    answered = await count_successes(held, Connection.request)
    zones_up = crowd.zones_up()
    goals.add(
        f"One ingress holds {zones} closed zones and {wanted:,} connections",
        f"{zones_up} zones are up, and {answered:,} of {count:,} connections answer again",
        zones_up == zones and answered == wanted,
    )
    for connection in held:
        connection.close()
