"""Polling for a condition."""

import time
from collections.abc import Callable
from http.client import HTTPException

# This is long because a busy machine must not fail a test. A test of a deadline passes its own.
TIMEOUT = 300.0
FIRST_INTERVAL = 0.05
LONGEST_INTERVAL = 0.7


class Failure(Exception):
    """A command or a request has failed. `wait_until` retries it, unlike an `AssertionError`."""


def wait_until[T](
    condition: Callable[[], T | None],
    what: str = "the condition holds",
    *,
    timeout: float = TIMEOUT,
    interval: float | None = None,
) -> T:
    """Polls until `condition` returns a true value, and returns that value.

    A `Failure` or a connection error counts as false. After `timeout` seconds it raises a `Failure`
    with the last value or error. Without an `interval`, the pauses grow from 50 ms to 700 ms.
    """
    __tracebackhide__ = True
    deadline = time.monotonic() + timeout
    pause = FIRST_INTERVAL
    while True:
        try:
            if value := condition():
                return value
            last = f"the last value was {value!r}"
        except (OSError, HTTPException, Failure) as error:
            last = f"{type(error).__name__}: {error}"
        if time.monotonic() > deadline:
            raise Failure(f"waited {timeout:g} s until {what}: {last}")
        time.sleep(pause if interval is None else interval)
        pause = min(pause * 1.3, LONGEST_INTERVAL)


def wait_until_equal(
    probe: Callable[[], object],
    expected: object,
    what: str = "the value is as expected",
    *,
    timeout: float = TIMEOUT,
    interval: float | None = None,
) -> None:
    """Waits until `probe` returns `expected`. A timeout reports what it returned instead."""
    __tracebackhide__ = True

    def is_equal() -> bool:
        found = probe()
        if found != expected:
            raise Failure(f"expected {expected!r}, found {found!r}")
        return True

    wait_until(is_equal, what, timeout=timeout, interval=interval)


def wait_for_success(action: Callable[[], object], what: str, *, timeout: float = TIMEOUT) -> None:
    """Repeats a command or a request until it does not fail, whatever it returns."""
    __tracebackhide__ = True

    def succeeds() -> bool:
        action()
        return True

    wait_until(succeeds, what, timeout=timeout)
