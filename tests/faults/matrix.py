"""What a row of the fault matrix is, how it runs, and which alerts and findings have none."""

import contextlib
import re
import shlex
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any, TypeVar

import monitoring
from bed import Bed, Failure, Finding, Node, until
from monitoring import ROOT

# Findings whose fault cannot be caused with what the repository builds and installs.
# `crates/programs/checks` tests them on plain values.
NOT_CAUSED = {
    "node-versions": "It needs the programs of another release.",
    "envoy-version": "It needs an Envoy older than 1.37.",
    "sidecar-version": "It needs a kuma-dp older than 2.12.",
    "zone-version": "It needs a control plane of Kuma that is three minor versions older.",
    "zone-withheld": "Only a zone of stock Kuma is withheld from, because Ikada's zones freeze instead.",
    "policies-unknown": "It needs a search that takes ten seconds, which depends on the speed of the machine.",
}
# These need an API server, so findings.py and api_server.py in tests/kubernetes cause them.
NOT_CAUSED |= dict.fromkeys(
    (
        "kubernetes-unreachable",
        "kubernetes-held",
        "kubernetes-unknown",
        "object-rejected",
        "sidecar-missing",
        "sidecar-outdated",
    ),
    "It needs Kubernetes.",
)


@dataclass(frozen=True)
class Seen:
    """The findings that a row expects, as `ikadactl check` printed them."""

    findings: list[Finding]

    def run_fix(self, node: Node, *more: object) -> None:
        """Runs the first command of ikadactl that changes something in the printed fix."""
        commands = re.findall(r"`ikadactl ((?!inspect|get|check)[^`]*)`", self.findings[0].fix)
        node.ctl(*shlex.split(commands[0]), *more)


# A row causes its fault and yields. It then applies the fix. If it yields again, the rest puts the
# bed back as it was.
Steps = Generator[None, Seen, None]
AnyBed = TypeVar("AnyBed", bound=Bed)


@dataclass(frozen=True)
class Row:
    name: str
    bed: type[Bed]
    steps: Callable[[Any], Steps]
    # The ids of findings and the names of alerts that the fault must raise. It may raise those in
    # `may` too, and no others.
    raises: frozenset[str]
    may: frozenset[str]
    # The words of the advice that the row follows. They must be in the fix of a finding, or without
    # findings in the alert's runbook entry.
    fix: str
    is_short: bool

    def run(self, bed: Bed) -> None:
        steps = self.steps(bed)
        next(steps)
        findings: list[Finding] = []

        def differences() -> list[str]:
            now = bed.observe()
            findings[:] = [finding for finding in now.findings if finding.id in self.raises]
            missing = self.raises - now.firing
            unexpected = now.raised - self.raises - self.may
            return [f"{name} is missing" for name in missing] + [
                f"{name} is unexpected" for name in unexpected
            ]

        until("the fault shows", differences)
        advice = " ".join(
            [finding.fix for finding in findings]
            or [monitoring.runbook_entry(name) for name in self.raises]
        )
        if self.fix not in advice:
            raise Failure(f"the row follows the advice {self.fix!r}, but the advice is: {advice}")
        with contextlib.suppress(StopIteration):
            steps.send(Seen(findings))
            until("the fix clears it", lambda: sorted(bed.observe().raised & self.raises))
            next(steps)
        until("nothing is raised after the fix", lambda: sorted(bed.observe().raised))


ROWS: list[Row] = []


def row(
    bed: type[AnyBed], raises: str, fix: str, may: str = "", short: bool = False
) -> Callable[[Callable[[AnyBed], Steps]], None]:
    def add(steps: Callable[[AnyBed], Steps]) -> None:
        ROWS.append(
            Row(
                steps.__name__.replace("_", "-"),
                bed,
                steps,
                frozenset(raises.split()),
                frozenset(may.split()),
                fix,
                short,
            )
        )

    return add


def gaps() -> list[str]:
    """Compares the rows with the shipped alerts and with the findings that the programs know."""
    causes = set(
        re.findall(
            r'^ +\w+ = "([a-z-]+)",$',
            (ROOT / "crates/base/api-types/src/cause.rs").read_text(),
            re.MULTILINE,
        )
    )
    known = causes | {rule["alert"] for rule in monitoring.rules()}
    raised = {name for one in ROWS for name in one.raises}
    named = raised | {name for one in ROWS for name in one.may} | set(NOT_CAUSED)
    return [
        *(
            f"{name} has no row. Add one in tests/faults, or a reason to NOT_CAUSED."
            for name in sorted(known - raised - set(NOT_CAUSED))
        ),
        *(f"{name} is neither an alert nor a finding." for name in sorted(named - known)),
        *(
            f"{name} has a row, so remove it from NOT_CAUSED."
            for name in sorted(raised & set(NOT_CAUSED))
        ),
    ]
