"""Requests in the background."""

import threading
import time
from http.client import HTTPException

from .http import fetch
from .waiting import Failure, wait_for_success, wait_until


class Traffic:
    """Requests a URL until the sandbox ends, each time on a new connection."""

    def __init__(self, url: str, pause: float) -> None:
        self.url = url
        self.pause = pause
        self.successes = 0
        self.failures: list[str] = []

    def start(self) -> None:
        """Waits for the first success. Failures before it do not count."""
        wait_for_success(self.send_once, f"{self.url} answers")
        threading.Thread(target=self._send, daemon=True).start()

    def send_once(self) -> None:
        """Raises an error unless the request has the right outcome."""
        fetch(self.url)

    def _send(self) -> None:
        while True:
            try:
                self.send_once()
                self.successes += 1
            except (OSError, HTTPException, Failure) as error:
                self.failures.append(f"{time.strftime('%T')} {error}")
            time.sleep(self.pause)

    def failures_after(self, more: int) -> list[str]:
        """Waits for more successes or a failure, and returns all failures since the start."""
        goal = self.successes + more
        wait_until(lambda: self.successes >= goal or self.failures, "more requests succeed")
        return list(self.failures)
