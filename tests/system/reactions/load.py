"""Calls at a fixed rate. Unlike with `Traffic`, a call that hangs does not delay the next ones."""

import collections
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from http.client import HTTPException
from typing import Self

from tests.system.harness import Failure, wait_until

from .mesh import RECOVERY_SECONDS, Instance

# A share is measured over this many calls for each instance.
SHARE_WINDOW = 10


@dataclass(frozen=True)
class Call:
    # Seconds from the start of the load to that of the call.
    began: float
    answer: str = ""
    error: str = ""


class Load:
    """Calls `send` within a `with` block. It returns the name of the instance, or raises."""

    def __init__(self, send: Callable[[], str], per_second: float = 10) -> None:
        self.send = send
        self.pause = 1 / per_second
        self.calls: list[Call] = []
        self.start = time.monotonic()
        self._has_ended = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._has_ended.set()
        self._thread.join()

    def _run(self) -> None:
        threads: list[threading.Thread] = []
        while not self._has_ended.wait(self.start + len(threads) * self.pause - time.monotonic()):
            threads.append(threading.Thread(target=self._call, daemon=True))
            threads[-1].start()
        for thread in threads:
            thread.join()

    def _call(self) -> None:
        began = self.elapsed()
        try:
            self.calls.append(Call(began, answer=self.send()))
        except (OSError, HTTPException, Failure) as error:
            self.calls.append(Call(began, error=f"{type(error).__name__}: {error}"))

    def elapsed(self) -> float:
        return time.monotonic() - self.start

    def failures(self, since: float = 0) -> list[Call]:
        return [call for call in self.calls if call.error and call.began >= since]

    def wait_for_calls(self, count: int) -> None:
        goal = len(self.calls) + count
        wait_until(lambda: len(self.calls) >= goal, f"{count} more calls have ended")

    def wait_for_shares(self, instances: list[Instance], since: float | None = None) -> float:
        """Waits until the latest calls all succeed, and each instance has at least half its share.

        It fails `RECOVERY_SECONDS` after `since`, and otherwise returns the time since then.
        """
        start = self.elapsed() if since is None else since
        window = SHARE_WINDOW * len(instances)

        def are_shared() -> bool:
            latest = [call for call in self.calls if call.began >= start][-window:]
            counts = collections.Counter(call.error or call.answer for call in latest)
            least = min(counts[instance.name] for instance in instances)
            if len(latest) < window or any(it.error for it in latest) or least < SHARE_WINDOW / 2:
                raise Failure(f"the latest calls ended with {dict(counts)}")
            return True

        timeout = start + RECOVERY_SECONDS - self.elapsed()
        wait_until(are_shared, "each instance has its share", timeout=timeout, interval=0.1)
        return self.elapsed() - start

    def tally(self) -> str:
        causes = collections.defaultdict(list)
        for call in self.failures():
            causes[call.error].append(call.began)

        lines = [f"{len(self.failures())} of {len(self.calls)} calls failed"]
        for error, times in causes.items():
            lines.append(f"    {len(times)} from {min(times):.1f} to {max(times):.1f} s: {error}")
        return "\n".join(lines)
