"""Runs one row, and reads its costs.

A command's standard error is a terminal, and its output goes to a file. A route is asked with curl,
whose own costs do not count.
"""

import contextlib
import os
import re
import select
import shlex
import signal
import subprocess
import tempfile
import termios
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.system.harness import Failure, cpu_seconds, memory_bytes

from ..measured_nodes import MIB
from .answers import Answer, IncompleteAnswer
from .feature import Feature
from .load import READ_REST_SECONDS, WALL_FACTOR, WRITE_REST_SECONDS, WorkLimit
from .setups import Setup

POLL_SECONDS = 0.01
# An answer that continues where it was cut short gets this many requests.
MAX_REQUESTS = 10
# A client is abandoned once the servers have worked this long for it.
ABANDON_AFTER_CPU_SECONDS = 0.15
# How long the servers may work after a client has ended, as a share of the row's limit.
AFTERMATH_SHARE = 0.5
# Variables that would send a client elsewhere.
FOREIGN_PREFIXES = ("IKADA_API", "IKADACTL", "KUMA")
# A progress line is followed by the code that erases it.
ERASED_LINE = re.compile(r"[^\r\n]*\r\x1b\[2K")


@dataclass
class Costs:
    """Times are in seconds."""

    wall: float = 0
    server_cpu: float = 0
    client_cpu: float = 0
    # The part of `server_cpu` after the client has ended.
    leftover_cpu: float = 0
    server_mib: float = 0
    client_mib: float = 0
    # The longest time in which the client has shown nothing.
    silence: float = 0
    requests: int = 0
    failure: str = ""
    has_timed_out: bool = False

    @property
    def cpu(self) -> float:
        return self.server_cpu + self.client_cpu


def client_command(feature: Feature, setup: Setup) -> list[str]:
    call = feature.kuma_call if setup.is_kuma and feature.kuma_call else feature.call
    words = [word.format_map(setup.names) for word in shlex.split(call)]
    if not feature.is_route:
        return [str(setup.ctl), *filter(None, words)]

    method, path, *options = words
    command = ["curl", "--silent", "--show-error", "--fail-with-body", "--compressed", "--globoff"]
    command += ["--noproxy", "*", "--request", method, "--header", "X-Requested-With: ikada-gui"]
    if feature.body:
        command += ["--json", feature.body.format_map(setup.names)]
    return [*command, *options, setup.api + path]


def without_progress(shown: str) -> str:
    return ERASED_LINE.sub("", shown)


def one_line(text: str) -> str:
    return " ".join(text.split())[-240:]


class RowRun:
    """A row in its own folder, which is also the client's home."""

    def __init__(self, feature: Feature, setup: Setup, folder: Path, limit: float) -> None:
        self.feature = feature
        self.setup = setup
        self.folder = folder
        self.limit = limit
        self.output = folder / "output"
        self.costs = Costs()
        # The servers' work when the last client ended.
        self.work_at_end = 0.0
        self.env = {k: v for k, v in os.environ.items() if not k.startswith(FOREIGN_PREFIXES)}
        self.env |= {"HOME": str(folder), "IKADA_API_URL": setup.api, "TERM": "xterm"}
        self.env |= {"CTL": str(setup.ctl), "VISUAL": "sed -i s/Timeout:\\ 1/Timeout:\\ 4/"}

    def new_limit(self) -> WorkLimit:
        return WorkLimit(self.setup.load, self.limit)

    def prepare(self) -> None:
        if self.setup.is_used:
            self.setup.forget_caches()
        if self.feature.matches_files:
            self.setup.match_files()
        self.setup.is_used = True

        if self.feature.before:
            script = self.feature.before.format_map(self.setup.names)
            code, errors = self.ask(["sh", "-ec", script], self.new_limit())
            if code:
                raise Failure(f"{errors} (its preparation has ended with the code {code})")
            self.costs = Costs()
        self.setup.load.wait_for_rest(self.new_limit())

    def watch(self, client: subprocess.Popen[bytes], terminal: int, limit: WorkLimit) -> str:
        """Waits until the client has ended, and returns what stays on the terminal."""
        work_before = self.setup.load.work_seconds()
        shown = bytearray()
        size = 0
        last_output = time.monotonic()
        while True:
            pid, status, usage = os.wait4(client.pid, os.WNOHANG)
            with contextlib.suppress(OSError):
                while select.select([terminal], [], [], 0 if pid else POLL_SECONDS / 10)[0]:
                    shown += os.read(terminal, 1 << 16)

            now = time.monotonic()
            self.costs.silence = max(self.costs.silence, now - last_output)
            if (new_size := len(shown) + self.output.stat().st_size) > size:
                size = new_size
                last_output = now
            if pid:
                break

            # The peak in `usage` includes the memory of this process, from which the client forked.
            peak = memory_bytes(f"/proc/{client.pid}/status", "VmHWM") / MIB
            self.costs.client_mib = max(self.costs.client_mib, peak)
            worked = self.setup.load.work_seconds() - work_before
            is_abandoned = self.feature.is_abandoned and worked > ABANDON_AFTER_CPU_SECONDS
            self.costs.has_timed_out |= limit.is_reached(cpu_seconds(client.pid))
            if self.costs.has_timed_out or is_abandoned:
                os.killpg(client.pid, signal.SIGKILL)
            time.sleep(POLL_SECONDS)

        client.returncode = os.waitstatus_to_exitcode(status)
        self.costs.client_cpu += usage.ru_utime + usage.ru_stime
        return without_progress(shown.decode(errors="replace"))

    def ask(self, command: list[str], limit: WorkLimit) -> tuple[int, str]:
        """Returns the exit code, and what the client wrote to the terminal."""
        terminal, client_side = os.openpty()
        termios.tcsetwinsize(terminal, (50, 200))
        start = time.monotonic()
        try:
            with self.output.open("wb") as output:
                client = subprocess.Popen(
                    command,
                    cwd=self.folder,
                    env=self.env,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=client_side,
                    process_group=0,
                )
            errors = self.watch(client, terminal, limit)
        finally:
            os.close(terminal)
            os.close(client_side)

        self.costs.wall += time.monotonic() - start
        self.costs.requests += 1
        return client.returncode, errors

    def verify(self, code: int, errors: str) -> None:
        if self.costs.has_timed_out:
            raise Failure(f"timed out after {self.limit:g} CPU s, or {WALL_FACTOR} times as long")
        if self.feature.is_abandoned and code == -signal.SIGKILL:
            return
        if code not in self.feature.exit_codes:
            with self.output.open(errors="replace") as output:
                said = output.read(400) if self.feature.is_route or not errors.strip() else errors
            raise Failure(f"{said} (exit code {code})")
        if self.feature.verify and not self.setup.is_kuma:
            self.feature.verify(Answer(self.setup.company, self.output, errors))

    def ask_until_complete(self, prefix: list[str]) -> None:
        load = self.setup.load
        limit = self.new_limit()
        command = prefix + client_command(self.feature, self.setup)
        while True:
            try:
                code, errors = self.ask(command, limit)
                self.work_at_end = load.work_seconds()
                return self.verify(code, errors)
            except IncompleteAnswer:
                if not self.feature.resumes or self.costs.requests == MAX_REQUESTS:
                    raise

    @contextlib.contextmanager
    def profiled(self, file: Path | None) -> Iterator[list[str]]:
        """Records the servers with perf, and yields the words that record the client."""
        if not file:
            yield []
            return
        record = ["perf", "record", "--quiet", "-g", "-F", "499", "-o"]
        pids = ",".join(str(server.pid) for server in self.setup.servers)
        with subprocess.Popen([*record, f"{file}.node.data", "-p", pids]) as recorder:
            # It needs a moment to attach.
            time.sleep(1)
            try:
                yield [*record, f"{file}.client.data", "--"]
            finally:
                recorder.send_signal(signal.SIGINT)

    def measure(self, profile: Path | None) -> None:
        load = self.setup.load
        with self.profiled(profile) as prefix:
            load.reset_peak()
            work_before = load.work_seconds()
            try:
                self.ask_until_complete(prefix)
            except Failure as error:
                self.costs.failure = one_line(str(error))

            window = WRITE_REST_SECONDS if self.feature.writes else READ_REST_SECONDS
            if not load.wait_for_rest(WorkLimit(load, self.limit * AFTERMATH_SHARE), window):
                self.costs.has_timed_out = True
                self.costs.failure = self.costs.failure or "the node does not come to rest"
            self.costs.server_cpu = max(0, load.work_seconds() - work_before)
            self.costs.leftover_cpu = max(0, load.work_seconds() - self.work_at_end)
            self.costs.server_mib = load.peak_bytes() / MIB

        if self.feature.is_route:
            self.costs.client_cpu = 0
            self.costs.client_mib = 0
            self.costs.silence = 0


def measure(feature: Feature, setup: Setup, limit: float, profile: Path | None) -> Costs:
    with tempfile.TemporaryDirectory(dir=setup.folder) as folder:
        run = RowRun(feature, setup, Path(folder), limit)
        run.prepare()
        run.measure(profile)
        return run.costs
