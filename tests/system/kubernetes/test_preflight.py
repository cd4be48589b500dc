"""The preflight keeps or reports the fields of Kuma's objects, as an API server returns them."""

import json
from pathlib import Path

import pytest

from tests.system.harness import PROGRAMS, Json, Kubernetes, run
from tests.system.harness.kubernetes import manifest

from . import chart
from .control_plane import install_crds_and_roles
from .objects import SYSTEM

pytestmark = pytest.mark.sandbox

BALANCER_ID = "kubernetes.digitalocean.com/load-balancer-id"
RANGES = ["192.0.2.0/24"]
POOL = {"nodeSelectorTerms": [{"matchExpressions": [{"key": "pool", "operator": "Exists"}]}]}
NODE_AFFINITY = {"requiredDuringSchedulingIgnoredDuringExecution": POOL}
PLACEMENT = {
    "nodeSelector": {"pool": "edge"},
    "tolerations": [{"operator": "Exists"}],
    "priorityClassName": "high",
}


def program(role: str, annotations: Json, variables: Json, service: Json) -> list[Json]:
    name = f"kuma-{role}"
    labels = {"app": name}
    env = [{"name": key, "value": value} for key, value in variables.items()]
    pod = {
        "serviceAccountName": name,
        "containers": [{"name": role, "image": "kuma:2.14.3", "env": env}],
        "affinity": {"nodeAffinity": NODE_AFFINITY},
        **PLACEMENT,
    }
    template = {"metadata": {"labels": labels, "annotations": annotations}, "spec": pod}
    deployment = {"selector": {"matchLabels": labels}, "template": template}
    return [
        manifest("v1", "ServiceAccount", name, SYSTEM, imagePullSecrets=[{"name": "company"}]),
        manifest("apps/v1", "Deployment", name, SYSTEM, spec=deployment),
        manifest("v1", "Service", name, SYSTEM, spec={"selector": labels, **service}),
    ]


def preflight(kubernetes: Kubernetes, *, with_report: bool) -> str:
    """This Kuma lacks a certificate, so the command fails after it has printed everything."""
    env = {"KUBECONFIG": str(kubernetes.kubeconfig)}
    command = (PROGRAMS / "ikadactl", "takeover", "preflight")
    return run(*command, env=env, check=False, with_stderr=with_report)


@pytest.fixture(scope="module")
def report(kubernetes: Kubernetes) -> str:
    install_crds_and_roles(kubernetes)
    balancer = {
        "type": "LoadBalancer",
        "loadBalancerIP": "192.0.2.7",
        "loadBalancerSourceRanges": RANGES,
        "ports": [{"port": 443, "targetPort": 10001}],
    }
    kubernetes.apply(
        *program("control-plane", {"vault": "on"}, {}, {"ports": [{"port": 5678}]}),
        *program("ingress", {"kuma.io/ingress": "enabled"}, {"TOKEN": "unprintable"}, balancer),
        manifest("networking.k8s.io/v1", "NetworkPolicy", "only-kuma", SYSTEM, spec={}),
    )
    service = ("-n", SYSTEM, "service/kuma-ingress")
    applied = {"metadata": {"annotations": {"cloud.invalid/size": "large"}}}
    last_applied = f"kubectl.kubernetes.io/last-applied-configuration={json.dumps(applied)}"
    annotations = (last_applied, "cloud.invalid/size=large", f"{BALANCER_ID}=1111")
    kubernetes.kubectl("annotate", "--overwrite", *service, *annotations)
    return preflight(kubernetes, with_report=True)


@pytest.fixture(scope="module")
def installed(kubernetes: Kubernetes, report: str, folder: Path) -> Kubernetes:
    """The cluster with the chart's workloads for the preflight's values."""
    values = folder / "values.yaml"
    values.write_text(preflight(kubernetes, with_report=False))
    files = [f"--show-only=templates/{name}.yaml" for name in ("control-plane", "zone-proxies")]
    objects = chart.render(f"--values={values}", "--set=takeover.enabled=false", *files)
    kubernetes.kubectl("create", "-f-", stdin=objects)
    return kubernetes


def test_exactly_the_unused_fields_are_reported_without_their_values(report):
    section = report.split("these fields of Kuma's objects:\n")[1].split("\n\n")[0]

    assert {line.strip() for line in section.splitlines()} == {
        "deployment/kuma-control-plane: spec.template.metadata.annotations.vault",
        "deployment/kuma-ingress: spec.template.spec.containers[ingress].env[TOKEN]",
        "service/kuma-ingress: spec.loadBalancerIP",
        "service/kuma-ingress: spec.ports[0].nodePort",
        "service/kuma-ingress: spec.ports[0].port",
    }
    assert "unprintable" not in report


def test_the_closed_port_of_mads_is_reported(report):
    assert "port 5676 of service/kuma-control-plane" in report


def test_the_ingress_keeps_its_source_ranges(installed):
    service = installed.get("service/ikada-ingress", "-n", SYSTEM)

    assert service["spec"]["loadBalancerSourceRanges"] == RANGES


def test_the_ingress_does_not_claim_kumas_load_balancer(installed, report):
    service = installed.get("service/ikada-ingress", "-n", SYSTEM)

    assert service["metadata"]["annotations"] == {"cloud.invalid/size": "large"}
    assert f"service/kuma-ingress: {BALANCER_ID}" in report


@pytest.mark.parametrize("name", ["statefulset/ikada-control-plane", "deployment/ikada-ingress"])
def test_pods_keep_their_pull_secrets_and_placement(installed, name):
    pod = installed.get(name, "-n", SYSTEM)["spec"]["template"]["spec"]

    assert pod["imagePullSecrets"] == [{"name": "company"}]
    assert pod["affinity"]["nodeAffinity"] == NODE_AFFINITY
    assert {key: pod[key] for key in PLACEMENT} == PLACEMENT


def test_it_names_the_network_policies(report):
    assert "only-kuma" in report
