"""Tells whether an answer is complete. One that leaves something out must not count as fast."""

import json
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.system.harness import Failure

from ..company import Company
from .adoption import CALLERS, adopted_services

# How `apply` says that a part of its preview is missing.
UNKNOWN_WARNING = re.compile(r"^.*(unknown|not all \w+ were).*$", re.MULTILINE)
# Why `tune` cannot read the instance of each service that the load generator only stores.
NOT_CONNECTED = "it is not connected"


class IncompleteAnswer(Failure):
    """An answer says that it has left something out."""


@dataclass(frozen=True)
class Answer:
    company: Company
    output: Path
    errors: str

    def json(self) -> Any:
        try:
            return json.loads(self.output.read_bytes())
        except ValueError:
            raise Failure(self.errors or "the answer is no JSON") from None


def ensure_complete(reasons: list[str]) -> None:
    if reasons:
        raise IncompleteAnswer(reasons[0])


def has_whole_impact(answer: Answer) -> None:
    impact = answer.json()["impact"]
    ensure_complete(impact["incomplete"] + impact["unreachable"]["incomplete"])
    if not impact["proxies"]:
        raise Failure("the change affects no proxy")


def affects_every_sidecar(answer: Answer) -> None:
    has_whole_impact(answer)
    affected = sum(proxy["type"] == "Dataplane" for proxy in answer.json()["impact"]["proxies"])
    if affected < answer.company.sidecars:
        raise Failure(f"every sidecar changes, but the answer lists {affected:,}")


def warns_of_nothing_unknown(answer: Answer) -> None:
    ensure_complete([line[0] for line in UNKNOWN_WARNING.finditer(answer.errors)])


def allows_the_call(answer: Answer) -> None:
    calls = answer.json()["calls"]
    if not calls:
        raise Failure("the answer has no call")
    ensure_complete([call["reason"] for call in calls if call["verdict"] != "allowed"])


def has_ports(answer: Answer) -> None:
    page = answer.json()
    if not page["ports"]:
        raise IncompleteAnswer(page.get("error", "the page lacks ports"))


def has_checked_all_policies(answer: Answer) -> None:
    checks = {check["topic"]: check for check in answer.json()["checks"]}
    if "policies" not in checks:
        raise Failure("the policies were not checked")
    findings = checks["policies"]["findings"]
    ensure_complete([it["message"] for it in findings if it["id"].endswith("-unknown")])


def has_all_effects(answer: Answer) -> None:
    effects = answer.json()
    if effects["unchecked"]:
        raise IncompleteAnswer(f"{effects['unchecked']:,} policies were not checked")
    found = [it["effect"] for it in effects["items"]]
    ensure_complete([it["unexamined"] for it in found if it.get("unexamined")])


def has_all_policy_health(answer: Answer) -> None:
    reasons = [it["health"].get("reason", "") for it in answer.json()["items"]]
    ensure_complete([reason for reason in reasons if "not checked" in reason])


def has_all_callers(answer: Answer) -> None:
    services = answer.json()["services"]
    if len(services) != answer.company.size:
        raise IncompleteAnswer(f"the status lists {len(services):,} services")

    called = sum(len(it["plainText"]) >= CALLERS for it in services)
    if called != len(adopted_services(answer.company)):
        raise IncompleteAnswer(f"the status has the callers of {called:,} services")


def ensure_all_were_read(reasons: list[str]) -> None:
    ensure_complete([reason for reason in reasons if reason != NOT_CONNECTED])


def observed_workloads(report: Any) -> list[Any]:
    workloads = report.get("workloads", [])
    ensure_all_were_read([proxy["reason"] for it in workloads for proxy in it["notAsked"]])

    observed = [it for it in workloads if it["observedSeconds"]]
    if not observed:
        raise Failure(report.get("error", "no workload was observed"))
    return observed


def has_observed_all_workloads(answer: Answer) -> None:
    observed_workloads(answer.json()["reachableServices"])


def has_all_reachable_lists(answer: Answer) -> None:
    workloads = observed_workloads(answer.json())
    ensure_complete([it["withheld"] for it in workloads if "withheld" in it])


def has_observed_all_proxies(answer: Answer) -> None:
    ensure_all_were_read([it["error"] for it in answer.json()["proxies"] if it.get("error")])


def has_rates(answer: Answer) -> None:
    top = answer.json()
    if not top["services"]:
        raise IncompleteAnswer(f"top has seen no call: {top['silent'][:1]}")
