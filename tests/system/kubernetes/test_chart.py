"""Helm and `ikadactl install control-plane` print the same manifests.

test_zone.py gives them to an API server, because it has one already.
"""

import re

import pytest

from tests.system.harness import PROGRAMS, Failure, run

from . import chart

pytestmark = pytest.mark.short


def documents(stream: str) -> list[str]:
    """Returns the objects of a YAML stream, without the comments and the order that Helm adds."""
    texts = (
        re.sub(r"(?m)^#.*\n", "", text + "\n").strip() for text in re.split(r"(?m)^---$", stream)
    )
    return sorted(filter(None, texts))


@pytest.mark.parametrize("variant", chart.VARIANTS)
def test_helm_prints_the_same_bytes_twice_and_no_hooks(variant, folder):
    flags = chart.flags_of(variant, folder)
    first = chart.render(*flags)
    assert chart.render(*flags) == first
    assert "helm.sh/hook" not in first


@pytest.mark.parametrize("variant", chart.VARIANTS)
def test_ikadactl_prints_the_same_objects_as_helm(variant, folder):
    flags = chart.flags_of(variant, folder)
    crds = documents(run(PROGRAMS / "ikadactl", "install", "crds"))
    printed = documents(run(PROGRAMS / "ikadactl", "install", "control-plane", *flags))
    own = [text for text in printed if text not in crds and "kind: Namespace" not in text]
    assert own == documents(chart.render(*flags))


@pytest.mark.parametrize(
    "value",
    [
        "controlPlane.replica=3",
        "controlPlane.kdsGlobalAddress=grpcs://global.invalid:5685",
        "ingress.enabled=true,ingress.httpProxySecret=proxy",
        (
            "ingress.enabled=true,ingress.closed=true,"
            r"ingress.annotations.kuma\.io/ingress-public-address=west.invalid"
        ),
    ],
)
def test_helm_rejects_an_unknown_or_incomplete_value(value):
    with pytest.raises(Failure):
        chart.render(f"--set={value}")


def test_a_passive_installation_has_only_the_members_of_an_active_one():
    values = "--set=takeover.enabled=true,ingress.enabled=true"
    passive = chart.render(f"{values},takeover.passive=true")
    printed = run(
        PROGRAMS / "ikadactl", "install", "control-plane", f"{values},takeover.passive=true"
    )
    assert documents(printed) == documents(passive)
    assert not re.search(r"kind: (Deployment|Mutating|Validating)", passive)

    (members,) = (text for text in documents(passive) if "kind: StatefulSet" in text)
    assert "persistentVolumeClaimRetentionPolicy" not in members
    assert members in documents(chart.render(values))


def test_the_service_monitor_has_its_labels_and_the_job_of_the_alerts():
    values = "--set=controlPlane.serviceMonitor.enabled=true,controlPlane.serviceMonitor.labels.a=b"
    printed = documents(run(PROGRAMS / "ikadactl", "install", "control-plane", values))

    (monitor,) = documents(chart.render(values, "--show-only=templates/service-monitor.yaml"))

    assert monitor in printed
    assert '"a": "b"' in monitor
    assert "targetLabel: job, replacement: kuma-control-plane" in monitor
    assert "{action: labeldrop, regex: service}" in monitor
    assert "ServiceMonitor" not in chart.render()


def test_a_closed_ingress_has_no_load_balancer_and_gets_its_http_proxy_from_a_secret():
    values = "--set=ingress.enabled=true,ingress.closed=true,ingress.httpProxySecret=proxy"
    printed = documents(run(PROGRAMS / "ikadactl", "install", "control-plane", values))

    rendered = chart.render(values, "--show-only=templates/zone-proxies.yaml")

    assert set(documents(rendered)) <= set(printed)
    assert "LoadBalancer" not in rendered
    assert 'ikada.io/ingress-closed: "true"' in rendered
    assert 'secretKeyRef: {name: "proxy", key: HTTPS_PROXY}' in rendered


def test_only_a_service_monitor_opens_the_metrics():
    assert "PUBLIC_METRICS" in chart.render("--set=controlPlane.serviceMonitor.enabled=true")
    assert "PUBLIC_METRICS" not in chart.render()
