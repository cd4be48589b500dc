"""The pytest plugin that keeps a test that did not run from looking like a pass.

tests/runner skips a whole suite whose prerequisites are missing, and says so. A test never skips.
"""

from collections.abc import Generator

import pytest

# The name of the first step of a scenario that has failed.
FAILED_STEP = pytest.StashKey[str]()


def fail_if_skipped(report: pytest.TestReport | pytest.CollectReport) -> None:
    if report.skipped:
        report.outcome = "failed"
        report.longrepr = f"A test may neither skip nor expect a failure: {report.longrepr}"
        # pytest does not count a failure that has this attribute.
        vars(report).pop("wasxfail", None)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    fail_if_skipped(report)
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    fail_if_skipped(report)
    if report.failed:
        for scenario, _ in item.iter_markers_with_node("scenario"):
            scenario.stash.setdefault(FAILED_STEP, item.name)
    return report


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Fails the steps that follow a failed one at once, since each would wait for its timeout."""
    for scenario, _ in item.iter_markers_with_node("scenario"):
        if step := scenario.stash.get(FAILED_STEP, None):
            pytest.fail(f"This step did not run, because {step} has failed.", pytrace=False)


class Completeness:
    """Fails a run that would succeed although a selected test has not passed."""

    def __init__(self) -> None:
        self.passed: set[str] = set()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" and report.passed:
            self.passed.add(report.nodeid)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        listings = ("collectonly", "setuponly", "showfixtures", "show_fixtures_per_test")
        if session.exitstatus or any(map(session.config.getoption, listings)):
            return
        if missing := [item.nodeid for item in session.items if item.nodeid not in self.passed]:
            print("\nThese tests did not run:", *missing, sep="\n")
            session.exitstatus = pytest.ExitCode.TESTS_FAILED


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Completeness())
