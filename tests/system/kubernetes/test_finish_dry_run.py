"""A dry run of `takeover finish` names what the real command then deletes."""

import json

import pytest

from tests.system.harness import PROGRAMS, Kubernetes, run
from tests.system.harness.kubernetes import manifest

from .control_plane import install_crds_and_roles
from .objects import CORE, KUMA, SYSTEM

pytestmark = pytest.mark.sandbox

CONFIG_MAPS = f"{CORE}/namespaces/{SYSTEM}/configmaps"
INSIGHTS = f"{KUMA}/dataplaneinsights"


def add_stopped_kuma(kubernetes: Kubernetes) -> None:
    name = "kuma-control-plane"
    labels = {"app": name}
    pod = {"containers": [{"name": "control-plane", "image": "kuma:2.14.3"}]}
    template = {"metadata": {"labels": labels}, "spec": pod}
    deployment = {"replicas": 0, "selector": {"matchLabels": labels}, "template": template}
    service = {"selector": {"app": "ikada-control-plane"}, "ports": [{"port": 5678}]}
    kubernetes.apply(
        manifest("apps/v1", "Deployment", name, SYSTEM, spec=deployment),
        manifest("v1", "Service", name, SYSTEM, spec=service),
        manifest("kuma.io/v1alpha1", "DataplaneInsight", "web", "default"),
    )

    catalog = manifest("v1", "ConfigMap", "cp-catalog", SYSTEM, data={"config": "{}"})
    kubernetes.kubectl("create", "--field-manager=kuma-cp", "-f-", stdin=json.dumps(catalog))


def finish(kubernetes: Kubernetes, *flags: str) -> str:
    env = {"KUBECONFIG": str(kubernetes.kubeconfig)}
    return run(PROGRAMS / "ikadactl", "takeover", "finish", *flags, env=env)


def test_only_the_real_command_deletes_kumas_leftovers(kubernetes):
    install_crds_and_roles(kubernetes)
    add_stopped_kuma(kubernetes)

    preview = finish(kubernetes, "--dry-run", "--yes")

    assert "ConfigMap cp-catalog" in preview
    assert "Insights: 1" in preview
    assert "cp-catalog" in kubernetes.api.names(CONFIG_MAPS)
    assert kubernetes.api.names(INSIGHTS) == {"web"}

    finish(kubernetes)

    assert "cp-catalog" not in kubernetes.api.names(CONFIG_MAPS)
    assert not kubernetes.api.names(INSIGHTS)
