"""Compares the rows with the shipped alerts and findings. It needs neither root nor a program."""

import importlib
import inspect
import re
from pathlib import Path

from tests.system.harness import ROOT

from .matrix import Row, row_of
from .monitoring import alert_rules

# The faults of these findings cannot be caused with what the repository builds and installs. The
# crate ikada-checks tests them on plain values, and tests/system/kubernetes causes its own.
NOT_CAUSED = {
    "node-versions": "It needs the programs of another release.",
    "envoy-version": "It needs an Envoy older than 1.37.",
    "sidecar-version": "It needs a kuma-dp of a version that Ikada does not know.",
    "zone-version": "It needs a control plane of Kuma of a version that Ikada does not know.",
    "zone-withheld": "It needs a zone of stock Kuma, because Ikada's zones freeze instead.",
    "policies-unknown": "It needs a search that takes ten seconds, which depends on the machine.",
    "proxy-address-unproven": "It needs a transparent proxy behind NAT.",
    "proxy-join-unfinished": "It needs a join that is stuck for three minutes.",
    "sidecar-bypassed": "It needs a connection that is older than its machine's join.",
    "kubernetes-unreachable": "It needs Kubernetes.",
    "gateway-api-problem": "It needs Kubernetes.",
    "kubernetes-held": "It needs Kubernetes.",
    "kubernetes-unknown": "It needs Kubernetes.",
    "object-rejected": "It needs Kubernetes.",
    "service-plain-text": "It needs Kubernetes.",
    "sidecar-missing": "It needs Kubernetes.",
    "sidecar-outdated": "It needs Kubernetes.",
    "takeover-blocked": "It needs Kubernetes.",
    "takeover-unfinished": "It needs Kubernetes.",
}


def rows() -> list[Row]:
    found = []
    for file in Path(__file__).parent.glob("test_*.py"):
        module = importlib.import_module(f".{file.stem}", __package__)
        for name, function in inspect.getmembers(module, inspect.isfunction):
            if row := row_of(function):
                assert name.startswith("test_"), f"pytest does not run {name}"
                assert "fault" in inspect.signature(function).parameters, f"{name} checks nothing"
                found.append(row)
    return found


def raised() -> set[str]:
    return {name for row in rows() for name in row.raises}


def alerts_and_findings() -> set[str]:
    source = (ROOT / "crates/domain/api-types/src/cause.rs").read_text()
    findings = re.findall(r'^ +\w+ = "([a-z-]+)",$', source, re.MULTILINE)
    return {*findings, *(rule["alert"] for rule in alert_rules())}


def test_every_alert_and_finding_has_a_row():
    missing = alerts_and_findings() - raised() - set(NOT_CAUSED)
    assert not missing, "Add a row in tests/system/faults, or a reason to NOT_CAUSED."


def test_every_name_is_an_alert_or_a_finding():
    tolerated = {name for row in rows() for name in row.may_raise}
    assert raised() | tolerated | set(NOT_CAUSED) <= alerts_and_findings()


def test_no_finding_has_both_a_row_and_a_reason_for_none():
    assert not raised() & set(NOT_CAUSED)
