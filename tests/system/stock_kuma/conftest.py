import pytest

from .programs import folder_problem


def pytest_runtest_setup() -> None:
    """Without Kuma, tests/runner skips the suite. A direct run of pytest must not pass either."""
    if problem := folder_problem():
        pytest.fail(f"This test did not run. {problem}", pytrace=False)
