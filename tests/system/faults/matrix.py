"""What a row of the fault matrix expects, and how a test waits for that."""

import re
import shlex
from dataclasses import dataclass

import pytest

from tests.system.harness import Json, Node, wait_until_equal

from .monitoring import Monitor, runbook_entry


@dataclass(frozen=True)
class Row:
    raises: frozenset[str]
    may_raise: frozenset[str]
    fix: str


def row(raises: str, *, fix: str, may_raise: str = "") -> pytest.MarkDecorator:
    """Marks a test as a row of the matrix.

    `raises` has the ids of the findings and the names of the alerts that the fault must raise,
    separated by spaces. The fault may also raise those in `may_raise`, and no others. `fix` quotes
    the advice that the test follows: from a finding or, if there is none, from the runbook.
    """
    return pytest.mark.fault_row(Row(frozenset(raises.split()), frozenset(may_raise.split()), fix))


def row_of(test: object) -> Row | None:
    marks = getattr(test, "pytestmark", [])
    return next((mark.args[0] for mark in marks if mark.name == "fault_row"), None)


class Fault:
    def __init__(self, expected: Row, monitor: Monitor) -> None:
        self.row = expected
        self.monitor = monitor
        # The findings that the row expects, as `ikadactl check` has printed them.
        self.findings: list[Json] = []
        self.is_reported = False
        self.is_cleared = False

    def differences(self) -> list[str]:
        now = self.monitor.observe()
        missing = [f"{name} is missing" for name in self.row.raises - now.firing]
        others = now.raised - self.row.raises - self.row.may_raise
        return missing + [f"{name} is unexpected" for name in others]

    def wait_until_reported(self) -> None:
        wait_until_equal(self.differences, [], "the fault is reported")
        self.findings = [one for one in self.monitor.last_findings if one["id"] in self.row.raises]
        fixes = [finding["fix"] for finding in self.findings]
        advice = " ".join(fixes or map(runbook_entry, self.row.raises))
        assert self.row.fix in advice
        self.is_reported = True

    def printed_commands(self) -> list[list[str]]:
        """The arguments of ikadactl in the first fix, apart from inspect, get and check."""
        commands = re.findall(r"`ikadactl ((?!inspect|get|check)[^`]*)`", self.findings[0]["fix"])
        return [shlex.split(command) for command in commands]

    def run_printed_fix(self, node: Node, *flags: object) -> None:
        node.ctl(*self.printed_commands()[0], *flags)

    def wait_until_cleared(self) -> None:
        assert self.is_reported, "the test has not waited for its fault"
        wait_until_equal(
            lambda: self.monitor.observe().raised & self.row.raises, set(), "the fix has worked"
        )
        self.is_cleared = True
