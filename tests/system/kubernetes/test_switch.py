"""`takeover compare` and `takeover switch` when something is wrong, or the operator interrupts.

One node has Kuma's place, and serves a real sidecar. There is no kubelet, so a wrapper of kubectl
leads `exec` and `port-forward` to the nodes. `test_move.py` runs both commands on a kubelet.
"""

import os
import shutil
import signal
from pathlib import Path

import pytest

from tests.system.harness import PROGRAMS, Json, Kubernetes, Node, Process, run, wait_until
from tests.system.harness.certificates import IS_CA, IS_NOT_CA, new_certificate
from tests.system.harness.kubernetes import HOST, ApiClient, manifest

from . import test_takeover as takeover
from .control_plane import KubernetesNode, install_crds_and_roles, install_webhooks
from .objects import (
    CORE,
    INJECTED,
    SYSTEM,
    add_namespace,
    add_service,
    pod,
    pods_of,
    set_status,
    wait_until_injected,
)
from .simulated_pod import SimulatedPod

pytestmark = pytest.mark.sandbox
kumas_ca = takeover.kumas_ca

KUMA = "kuma-control-plane"
IKADA = "ikada-control-plane"
IN_SYSTEM = f"{CORE}/namespaces/{SYSTEM}"
DEPLOYMENT = f"/apis/apps/v1/namespaces/{SYSTEM}/deployments/{KUMA}"
WRAPPER = """#!/bin/sh
case $2 in
exec) exec {ikadactl} --no-config --address {ikada} takeover relay ;;
port-forward) echo 'Forwarding from 127.0.0.1:{kuma} -> 5681'; exec cat ;;
*) exec {kubectl} "$@" ;;
esac
"""


def add_program(kubernetes: Kubernetes, kind: str, name: str, replicas: int) -> None:
    template = pod(name, name)
    template["spec"]["containers"][0]["name"] = "control-plane"
    spec = {"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template}
    kubernetes.apply(manifest("apps/v1", kind, name, SYSTEM, spec=spec))
    # The controller then lists Pods that have no Node.
    add_service(kubernetes.api, SYSTEM, name, publishNotReadyAddresses=True)
    wait_until(lambda: pods_of(kubernetes.api, name, SYSTEM))


def is_requested(api: ApiClient) -> bool:
    return "ikada.io/switch" in api.get(f"{IN_SYSTEM}/services/{IKADA}")["metadata"]["annotations"]


def assert_unchanged(api: ApiClient) -> None:
    assert not is_requested(api)
    assert takeover.selector(api) == {"app": KUMA}
    assert api.get(DEPLOYMENT)["spec"]["replicas"] == 2


def freeze_kumas_service(kubernetes: Kubernetes) -> None:
    """The API server then rejects the leader's redirection."""
    version = "admissionregistration.k8s.io/v1"
    rule: Json = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["UPDATE"]}
    rule |= {"resources": ["services"], "resourceNames": [KUMA]}
    spec = {"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": "false"}]}
    binding = {"policyName": "frozen", "validationActions": ["Deny"]}
    kubernetes.apply(
        manifest(version, "ValidatingAdmissionPolicy", "frozen", spec=spec),
        manifest(version, "ValidatingAdmissionPolicyBinding", "frozen", spec=binding),
    )


def wait_until_ready(ikada: Node) -> None:
    takeover.wait_for_finding(ikada, "takeover-unfinished", "ready for the switch")


@pytest.fixture(scope="module")
def tls(folder: Path) -> Json:
    """The settings of both nodes, so that the sidecar trusts them."""
    ca = new_certificate(folder, "nodes-ca", IS_CA)
    pair = new_certificate(folder, "nodes", IS_NOT_CA, f"subjectAltName=IP:{HOST}", issuer=ca)
    return {
        "GENERAL_TLS_CERT_FILE": pair.cert,
        "GENERAL_TLS_KEY_FILE": pair.key,
        "RUNTIME_KUBERNETES_INJECTOR_CA_CERT_FILE": ca.cert,
    }


@pytest.fixture(scope="module")
def node(kubernetes: Kubernetes, tls: Json) -> Node:
    install_crds_and_roles(kubernetes)
    install_webhooks(kubernetes)
    started = KubernetesNode(kubernetes, **tls)
    started.start()
    add_namespace(kubernetes.api, "trial", INJECTED)
    wait_until_injected(kubernetes.api, "trial")
    return started


@pytest.fixture(scope="module")
def web(kubernetes: Kubernetes, api: ApiClient, node: Node) -> SimulatedPod:
    """The cluster has the CA of its mesh, as it does with Kuma."""
    started = SimulatedPod(kubernetes, "shop")
    started.start()
    webhooks = "validatingwebhookconfigurations,mutatingwebhookconfigurations"
    kubernetes.kubectl("delete", webhooks, "--all")
    for secret in node.get("/meshes/shop/secrets")["items"]:
        metadata = {"name": secret["name"], "labels": {"kuma.io/mesh": "shop"}}
        copy = {"type": "system.kuma.io/secret", "data": {"value": secret["data"]}}
        api.post(f"{IN_SYSTEM}/secrets", copy | {"metadata": metadata})
    return started


@pytest.fixture(scope="module")
def ikada(kubernetes: Kubernetes, node: Node, web: SimulatedPod, kumas_ca: Path, tls: Json) -> Node:
    add_program(kubernetes, "Deployment", KUMA, 2)
    add_program(kubernetes, "StatefulSet", IKADA, 1)
    kubernetes.kubectl("-n", SYSTEM, "annotate", f"service/{IKADA}", "ikada.io/passive=true")
    freeze_kumas_service(kubernetes)
    passive = KubernetesNode(
        kubernetes,
        "ikada",
        RUNTIME_KUBERNETES_ADMISSION_SERVER_URL="",
        RUNTIME_KUBERNETES_CONTROL_PLANE_SERVICE_NAME=IKADA,
        RUNTIME_KUBERNETES_TAKEOVER_SERVICE=KUMA,
        RUNTIME_KUBERNETES_TAKEOVER_CERT_DIR=kumas_ca.parent,
        **tls,
    )
    passive.start()

    wrapper = passive.home / "kubectl"
    programs = {"ikadactl": PROGRAMS / "ikadactl", "kubectl": shutil.which("kubectl")}
    wrapper.write_text(WRAPPER.format(ikada=passive.api, kuma=node.port, **programs))
    wrapper.chmod(0o755)
    os.environ["PATH"] = f"{passive.home}:{os.environ['PATH']}"
    return passive


@pytest.mark.scenario
class TestSwitch:
    def test_a_member_without_its_image_prevents_both_commands(self, api, ikada):
        container = {"name": "control-plane", "state": {"waiting": {"reason": "ImagePullBackOff"}}}
        status = {"containerStatuses": [container]}
        api.patch(f"{IN_SYSTEM}/pods/{IKADA}-0/status", {"status": status})

        for command in ("compare", "switch"):
            output = ikada.ctl_exiting(1, "takeover", command, "--timeout=8s")
            assert "ImagePullBackOff" in output
            assert "Kuma still serves" in output
        assert_unchanged(api)

    def test_the_same_settings_give_no_difference(self, api, ikada):
        set_status(api, SYSTEM, f"{IKADA}-0", "10.90.9.9")
        assert "1 the same, 0 different" in ikada.ctl_exiting(0, "takeover", "compare")

    def test_a_trial_has_no_private_key(self, ikada):
        body = {"proxyType": "dataplane", "mesh": "shop", "name": "web-1.shop", "metadata": {}}
        answer = "".join(ikada.fetch("/_trial-config", "POST", body).split())
        assert "spiffe://shop/web_shop_svc_80" in answer
        assert '"privateKey":{"inlineBytes":"W3JlZGFjdGVkXQ=="}' in answer

    def test_a_proxy_that_does_not_answer_is_not_compared(self, ikada, web):
        rule = ("to", web.address, "dport", 9901, "prohibit")
        run("ip", "rule", "add", *rule)
        output = ikada.ctl_exiting(1, "takeover", "compare")
        run("ip", "rule", "delete", *rule)

        assert "0 different, 1 not compared" in output

    def test_a_dry_run_changes_nothing(self, api, ikada):
        assert "from 2 to 0" in ikada.ctl_exiting(0, "takeover", "switch", "--dry-run")
        assert_unchanged(api)

    def test_a_timeout_withdraws_the_request(self, api, ikada):
        output = ikada.ctl_exiting(1, "takeover", "switch", "--timeout=2s")
        assert "The request is withdrawn. Kuma still serves" in output
        assert_unchanged(api)

    def test_an_interruption_withdraws_the_request(self, folder, api, ikada):
        wait_until_ready(ikada)
        switch = Process(folder, "switch", *ikada.ctl_command("takeover", "switch"))
        switch.launch()
        switch.wait_while_running(lambda: is_requested(api), "the switch is requested")
        switch.stop(signal.SIGINT)

        assert "interrupted" in switch.last_lines()
        assert_unchanged(api)

    def test_a_proxy_that_stays_away_is_named_with_the_way_back(self, kubernetes, api, ikada):
        kubernetes.kubectl("delete", "validatingadmissionpolicybinding", "frozen")
        wait_until_ready(ikada)
        output = ikada.ctl_exiting(1, "takeover", "switch", "--timeout=20s")

        assert "0 of 1 proxies are back web-1.shop: it is not connected" in output
        assert f"scale deployment/{KUMA} --replicas=2" in output
        assert api.get(DEPLOYMENT)["spec"]["replicas"] == 0

    def test_a_second_run_ends_when_the_proxy_is_back(self, api, node, ikada, web):
        node.stop()
        ikada.restart(DP_SERVER_PORT=node.dp_port)

        assert "serves all 1 proxies" in ikada.ctl_exiting(0, "takeover", "switch")
        assert api.get(DEPLOYMENT)["metadata"]["annotations"]["ikada.io/former-replicas"] == "2"
        assert web.call(web.cluster_ip) == 404

    def test_only_a_mesh_of_kuma_gets_the_label_of_its_mode(self, api, ikada):
        meshes = "/apis/kuma.io/v1alpha1/meshes"
        served = {"name": "older", "annotations": {"k8s.kuma.io/mesh-defaults-generated": "true"}}
        api.post(meshes, {"apiVersion": "kuma.io/v1alpha1", "kind": "Mesh", "metadata": served})

        ikada.ctl_exiting(0, "takeover", "switch")

        for name, mode in (("older", "kuma"), ("shop", "ikada")):
            assert api.get(f"{meshes}/{name}")["metadata"]["labels"]["ikada.io/defaults"] == mode
