"""The pytest plugin that runs tests with the marker `sandbox` in forked processes.

Each process sends the reports of its tests through a pipe, and the main process prints them.
"""

import os
import signal
import traceback
from collections.abc import Generator
from dataclasses import dataclass, field
from multiprocessing import Pipe
from multiprocessing.connection import Connection, wait
from typing import Any, NoReturn

import pytest
from _pytest.runner import runtestprotocol

from . import process
from .programs import ROOT
from .sandbox import fork_sandbox

pytest_plugins = ["tests.system.harness.verdicts"]

# Whether a test has failed in this process. The fixture `folder` then keeps its files.
HAS_FAILED = pytest.StashKey[bool]()

# A failed `assert` in a suite's helper module shows its values, as one in a test does.
for package in ROOT.glob("tests/system/*/__init__.py"):
    if package.parent.name != "harness":
        pytest.register_assert_rewrite(f"tests.system.{package.parent.name}")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--sandboxes", type=int, default=1, help="how many sandboxes run at a time")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Adds the end of each log to the report of a failure."""
    report = yield
    if report.failed:
        item.config.stash[HAS_FAILED] = True
        logs = {str(one.log): one.last_lines() for one in process.launched}
        report.sections += logs.items()
    return report


@dataclass
class Group:
    """Tests that share a sandbox. A test is removed when it has been reported."""

    items: list[pytest.Item] = field(default_factory=list)
    renew_after_failure: bool = False


def group_by_sandbox(items: list[pytest.Item]) -> list[Group]:
    groups: dict[str, Group] = {}
    for item in items:
        owner, marker = next(item.iter_markers_with_node("sandbox"))
        key = item.nodeid if marker.kwargs.get("each") else owner.nodeid
        renew = marker.kwargs.get("renew_after_failure", False)
        groups.setdefault(key, Group(renew_after_failure=renew)).items.append(item)
    return list(groups.values())


def successors(items: list[pytest.Item]) -> list[tuple[pytest.Item, pytest.Item | None]]:
    return list(zip(items, [*items[1:], None]))


class Worker:
    """Runs a group inside its sandbox."""

    def __init__(self, group: Group, pipe: Connection) -> None:
        self.group = group
        self.pipe = pipe
        self.config = group.items[0].config
        self.has_failed = False

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> bool:
        reports = runtestprotocol(item, log=False, nextitem=nextitem)
        self.has_failed = any(report.failed for report in reports)
        serialize = self.config.hook.pytest_report_to_serializable
        self.pipe.send([serialize(config=self.config, report=report) for report in reports])
        return True

    def run(self) -> NoReturn:
        try:
            # The inherited files of captured output are shared with the other sandboxes.
            capture: Any = self.config.pluginmanager.getplugin("capturemanager")
            capture.suspend_global_capture(in_=True)
            capture._global_capturing = None
            capture.start_global_capturing()
            capture.suspend_global_capture()
            self.config.stash[HAS_FAILED] = False
            self.config.pluginmanager.register(self)
            for item, following in successors(self.group.items):
                item.ihook.pytest_runtest_protocol(item=item, nextitem=following)
                if self.has_failed and self.group.renew_after_failure:
                    break
        except BaseException:  # noqa: BLE001
            traceback.print_exc()
            os._exit(1)
        os._exit(0)


class Sandbox:
    """The main process's side of a running group."""

    def __init__(self, group: Group) -> None:
        self.group = group
        self.has_failed = False
        self.pipe, sender = Pipe(duplex=False)
        self.pid = fork_sandbox()
        if not self.pid:
            Worker(group, sender).run()
        sender.close()

    def receive(self) -> bool:
        """Reports the next test. Returns False when the sandbox has ended."""
        try:
            received = self.pipe.recv()
        except EOFError:
            self.finish()
            return False
        config = self.group.items[0].config
        parse = config.hook.pytest_report_from_serializable
        self.report([parse(config=config, data=data) for data in received])
        return True

    def finish(self) -> None:
        self.pipe.close()
        status = os.waitpid(self.pid, 0)[1]
        is_renewed = self.group.renew_after_failure and self.has_failed
        # Even with the exit code 0, the process must not end before its tests do.
        if self.group.items and (status or not is_renewed):
            item = self.group.items[0]
            reason = "The sandbox could not be created, or its process has died."
            self.report(
                [pytest.TestReport(item.nodeid, item.location, {}, "failed", reason, "call")]
            )

    def report(self, reports: list[pytest.TestReport]) -> None:
        item = self.group.items.pop(0)
        self.has_failed = any(report.failed for report in reports)
        item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
        for report in reports:
            item.ihook.pytest_runtest_logreport(report=report)
        item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)

    def kill(self) -> None:
        os.kill(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)


def run_groups(session: pytest.Session, waiting: list[Group]) -> None:
    most = max(session.config.getoption("sandboxes"), 1)
    running: list[Sandbox] = []
    try:
        while (waiting or running) and not session.shouldfail:
            while waiting and len(running) < most:
                running.append(Sandbox(waiting.pop(0)))
            ready = wait([sandbox.pipe for sandbox in running])
            for sandbox in [one for one in running if one.pipe in ready]:
                if not sandbox.receive():
                    running.remove(sandbox)
                    if sandbox.group.items:
                        waiting.insert(0, sandbox.group)
    finally:
        for sandbox in running:
            sandbox.kill()


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool | None:
    """Runs the sandboxes first, while this process has no threads, and then the other tests."""
    sandboxed = [item for item in session.items if item.get_closest_marker("sandbox")]
    if not sandboxed or session.testsfailed or session.config.option.collectonly:
        return None
    run_groups(session, group_by_sandbox(sandboxed))
    for item, following in successors([item for item in session.items if item not in sandboxed]):
        if not session.shouldfail:
            item.ihook.pytest_runtest_protocol(item=item, nextitem=following)
    return True
