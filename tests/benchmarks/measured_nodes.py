"""A cluster whose CPU time, memory and profiles a benchmark reads. It needs no ikadactl."""

import contextlib
import json
import math
import sys
import threading
import time
from collections.abc import Iterator
from http.client import HTTPException
from pathlib import Path

from tests.system.harness import (
    Failure,
    Node,
    Process,
    cpu_seconds,
    fetch,
    memory_bytes,
    request,
    wait_until_equal,
)

MIB = 1 << 20
# The nodes are quiet when they use less than this share of a core together.
QUIET = 0.25
# A CPU profile needs its length in advance, so a step gets several. Each is twice as long as the
# last, up to this many seconds.
LONGEST_PROFILE = 16


def read(url: str) -> str:
    return fetch(url, timeout=120)


def resident_bytes(process: Process, field: str = "VmRSS") -> int:
    if child := process.child:
        with contextlib.suppress(OSError):
            return memory_bytes(f"/proc/{child.pid}/status", field)
    return 0


class CpuMeter:
    """Adds up the CPU time of programs across their restarts."""

    def __init__(self, *processes: Process) -> None:
        self.processes = processes
        self.by_pid: dict[int, float] = {}

    def read(self) -> float:
        for process in self.processes:
            if process.is_running():
                with contextlib.suppress(OSError):
                    self.by_pid[process.pid] = cpu_seconds(process.pid)
        return sum(self.by_pid.values())


class MeasuredNode(Node):
    def __init__(self, programs: Path, folder: Path, name: str) -> None:
        self.programs = programs
        super().__init__(
            folder,
            name,
            MONITORING_ASSIGNMENT_SERVER_ENABLED="false",
            # The nodes wait for shared cores, which the timeouts of `lan` would take for a failure.
            RAFT_PROFILE="wan",
            # Rebalancing after a restart would add its reconnects to the later steps.
            DP_SERVER_REBALANCE_INTERVAL="0s",
        )

    def proxies(self) -> int:
        return int(json.loads(read(f"{self.diagnostics}/propagation?last=1"))["proxies"])

    def reset_peak_memory(self) -> None:
        Path(f"/proc/{self.pid}/clear_refs").write_text("5")

    def disk_bytes(self) -> int:
        total = 0
        for path in self.data.rglob("*"):
            # The node may delete a file meanwhile.
            with contextlib.suppress(OSError):
                total += path.stat().st_blocks * 512
        return total

    @contextlib.contextmanager
    def timed_writes(self) -> Iterator[list[float]]:
        """Writes a resource that no proxy uses once a second, and collects the seconds of each
        write. One that fails counts as endless.
        """
        seconds: list[float] = []
        done = threading.Event()

        def write() -> None:
            while not seconds or not done.wait(1):
                secret = {"type": "GlobalSecret", "name": "timed", "data": f"{len(seconds):08}"}
                start = time.monotonic()
                try:
                    self.fetch("/globalsecrets/timed", "PUT", secret)
                    seconds.append(time.monotonic() - start)
                except Failure, OSError, HTTPException:
                    seconds.append(math.inf)

        writer = threading.Thread(target=write, daemon=True)
        writer.start()
        try:
            yield seconds
        finally:
            done.set()
        writer.join()

    def save_profile(self, path: str, file: Path) -> bool:
        try:
            response = request(f"{self.diagnostics}/debug/pprof/{path}", timeout=120)
            if response.ok:
                file.write_bytes(response.body)
                return True
            reason = response.text.strip()
        except (OSError, HTTPException) as error:
            reason = str(error)
        print(f"{file.name} is not saved: {reason}", file=sys.stderr)
        return False

    @contextlib.contextmanager
    def profiled(self, prefix: Path) -> Iterator[None]:
        """Saves CPU profiles that cover the block, and then a heap profile."""
        done = threading.Event()

        def record() -> None:
            number = 1
            while not done.is_set():
                path = f"profile?seconds={min(2**number, LONGEST_PROFILE)}"
                if not self.save_profile(path, Path(f"{prefix}.cpu-{number}.pb.gz")):
                    return
                number += 1

        recorder = threading.Thread(target=record, daemon=True)
        recorder.start()
        try:
            yield
        finally:
            done.set()
        recorder.join()
        self.save_profile("heap", Path(f"{prefix}.heap.pb.gz"))


class Nodes(list[MeasuredNode]):
    def __init__(self, programs: Path, folder: Path, count: int) -> None:
        super().__init__(MeasuredNode(programs, folder, f"node-{n}") for n in range(count))
        self.cpu = CpuMeter(*self)

    def start(self) -> None:
        first, *others = self
        if not others:
            # A single node has no peers that it could wait for.
            first.set(RAFT_PROFILE="lan")
        first.start()
        for node in others:
            node.set(
                RAFT_NEW_CLUSTER="",
                RAFT_JOIN_ADDRESSES=f"127.0.0.1:{first.peer_port}",
                RAFT_JOIN_TOKEN=json.loads(first.fetch("/cluster/join-tokens", "POST", {}))[
                    "token"
                ],
            )
            node.launch()
        for node in others:
            node.wait_until_ready()
        wait_until_equal(lambda: first.get("/cluster")["health"]["voters"], len(self), "all vote")

    def proxies(self) -> list[int]:
        """A node that does not answer has none."""
        counts = [0] * len(self)
        for position, node in enumerate(self):
            with contextlib.suppress(Failure, OSError, HTTPException):
                counts[position] = node.proxies() if node.is_running() else 0
        return counts

    def anonymous_bytes(self) -> int:
        return sum(resident_bytes(node, "RssAnon") for node in self)

    def largest_mib(self) -> float:
        return max(map(resident_bytes, self)) / MIB

    def settle(self, seconds: float, background: float = 0) -> None:
        """Waits until the nodes are quiet but for `background` cores, for at most this long."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            before = self.cpu.read()
            time.sleep(0.25)
            if self.cpu.read() - before < (QUIET + background) * 0.25:
                return
