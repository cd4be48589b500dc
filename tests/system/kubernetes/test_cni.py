"""The CNI plugin on a real kubelet."""

import json
import subprocess
from pathlib import Path

import pytest

from tests.demo.kubernetes import check_calls_between_pods
from tests.system.harness import (
    Failure,
    Json,
    Kubelet,
    Kubernetes,
    attempt,
    ip,
    run,
    wait_until,
    wait_until_equal,
)

from . import example
from .helm_zone import ONE_MEMBER
from .images import EXAMPLE_IMAGE
from .objects import CORE, SYSTEM, pods_of

pytestmark = pytest.mark.sandbox

INSTALLER = ("-n", "kube-system", "daemonset/ikada-cni")
CREDENTIALS = "ikada-cni.credentials"
RESTRICTED = {
    "runAsUser": 1000,
    "runAsNonRoot": True,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}
# These are exit codes of curl.
CONNECTION_REFUSED = 7
EMPTY_REPLY = 52
CONNECTION_RESET = 56


@pytest.fixture(scope="module")
def conflist(kubelet: Kubelet) -> Path:
    return kubelet.cni_conf / "pods.conflist"


@pytest.fixture(scope="module", autouse=True)
def original(conflist: Path) -> str:
    """The node's CNI configuration before the chart is installed."""
    return conflist.read_text()


def restricted_example(kubernetes: Kubernetes) -> str:
    """Only the containers get a security context, so that the injected ones inherit none."""
    objects = example.objects(kubernetes)
    for one in objects:
        if one["kind"] == "Namespace":
            one["metadata"]["labels"]["pod-security.kubernetes.io/enforce"] = "restricted"
        if one["kind"] == "Deployment":
            spec = one["spec"]["template"]["spec"]
            spec["volumes"] = [{"name": "www", "emptyDir": {}}]
            spec["containers"][0] |= {
                "securityContext": RESTRICTED,
                "volumeMounts": [{"name": "www", "mountPath": "/www"}],
            }
    return json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})


def call_without_mtls(pod: Json) -> int:
    """Returns curl's exit code."""
    command = ["curl", "-s", "-m30", f"http://{pod['status']['podIP']}:8080"]
    return attempt(*command).returncode


def set_installer(kubernetes: Kubernetes, is_running: bool) -> None:
    selector = {"kubernetes.io/os": "linux" if is_running else "none"}
    patch = {"spec": {"template": {"spec": {"nodeSelector": selector}}}}
    kubernetes.kubectl("patch", *INSTALLER, "--patch", json.dumps(patch))
    wait_until_equal(lambda: bool(pods_of(kubernetes.api, "ikada-cni", "kube-system")), is_running)
    kubernetes.kubectl("rollout", "status", *INSTALLER, "--timeout=5m")


def installs_rules_by_lookup(kubelet: Kubelet, credentials: Path) -> bool:
    """Runs the plugin for the Pod `web`, as a runtime that passes no annotations does."""
    name = pods_of(kubelet.kubernetes.api, "web")[0]["metadata"]["name"]
    previous = {"cniVersion": "1.0.0", "ips": [{"address": "192.0.2.1/24"}]}
    request = {"cniVersion": "1.0.0", "credentials": str(credentials), "prevResult": previous}
    env = {
        "CNI_NETNS": "/run/netns/trial",
        "CNI_ARGS": f"IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME={name}",
    }

    def call(command: str) -> subprocess.CompletedProcess[str]:
        variables = env | {"CNI_COMMAND": command}
        return attempt(kubelet.cni_bin / "ikada-cni", env=variables, stdin=json.dumps(request))

    ip("netns add trial")
    try:
        before = call("CHECK")
        assert json.loads(call("ADD").stdout) == previous
        assert call("CHECK").returncode == 0
        assert "is not known" in call("REPAIR").stdout
        tables = run("nsenter", "--net=/run/netns/trial", "nft", "list", "tables")
        has_rules = "table ip ikada" in tables
        assert ("is not redirected" in before.stdout) == has_rules
        return has_rules
    finally:
        ip("netns delete trial")


def assert_never_starts(kubernetes: Kubernetes, app: str, container: str) -> None:
    """The Pod's first container keeps failing and says what to do. The application never runs."""

    def has_restarted(pod: Json) -> bool:
        return bool(pod["status"].get("initContainerStatuses", [{}])[0].get("restartCount"))

    (pod,) = wait_until(lambda: list(filter(has_restarted, pods_of(kubernetes.api, app))))
    logs = ("-n", "shop", "logs", pod["metadata"]["name"], "-c", container)
    wait_until(lambda: "Delete the Pod" in kubernetes.kubectl(*logs))
    application = pod["status"]["containerStatuses"][0]
    assert pod["status"]["phase"] == "Pending"
    assert "waiting" in application["state"]
    assert not application["lastState"]
    assert call_without_mtls(pod) == CONNECTION_REFUSED


@pytest.mark.scenario
class TestCni:
    def test_the_installer_chains_the_plugin(self, kubernetes, kubelet, release, conflist):
        folders = f"cni.binDir={kubelet.cni_bin},cni.confDir={kubelet.cni_conf}"
        release.install(ONE_MEMBER, "cni.enabled=true", folders)
        kubernetes.kubectl("rollout", "status", *INSTALLER, "--timeout=5m")
        plugins = json.loads(conflist.read_text())["plugins"]
        assert [plugin["type"] for plugin in plugins] == ["bridge", "ikada-cni"]

    def test_the_plugin_is_added_to_a_rewritten_configuration(self, conflist, original):
        chained = conflist.read_text()
        conflist.write_text(original)
        wait_until_equal(conflist.read_text, chained)

    def test_restricted_pods_are_in_the_mesh(self, kubernetes, api):
        manifests = restricted_example(kubernetes)
        wait_until(lambda: kubernetes.kubectl("apply", "-f-", stdin=manifests), interval=2)
        example.wait_until_ready(api)
        unrestricted = ("root", f"--image={EXAMPLE_IMAGE}", "--dry-run=server")
        with pytest.raises(Failure, match="violates PodSecurity"):
            kubernetes.kubectl("-n", "shop", "run", *unrestricted)
        check_calls_between_pods()
        assert call_without_mtls(pods_of(api, "web")[0]) in (EMPTY_REPLY, CONNECTION_RESET)

    def test_the_plugin_looks_pods_up_with_the_installers_token(self, kubelet):
        credentials = kubelet.cni_conf / CREDENTIALS
        credentials.write_text("outdated")
        wait_until(lambda: credentials.read_text() != "outdated")
        assert credentials.stat().st_mode & 0o777 == 0o600
        wait_until(lambda: installs_rules_by_lookup(kubelet, credentials))

    def test_the_plugin_lets_a_pod_start_without_the_api_server(self, folder, kubelet):
        working = json.loads((kubelet.cni_conf / CREDENTIALS).read_text())
        broken = folder / "broken.json"
        broken.write_text(json.dumps(working | {"server": "https://127.0.0.1:1"}))
        assert not installs_rules_by_lookup(kubelet, broken)

    def test_pods_start_while_the_installer_is_down(self, kubernetes, api, conflist):
        chained = conflist.read_text()
        set_installer(kubernetes, is_running=False)
        assert conflist.read_text() == chained
        flags = (f"--image={EXAMPLE_IMAGE}", "--restart=Never")
        kubernetes.kubectl("run", "outside", *flags, "--", "-c", "true")
        kubernetes.kubectl("-n", "shop", "delete", "pods", "-l", "app=web")
        outside = f"{CORE}/namespaces/default/pods/outside"
        wait_until_equal(lambda: api.get(outside)["status"]["phase"], "Succeeded")
        example.wait_until_ready(api)

    def test_a_pod_without_its_rules_never_starts(self, kubernetes, conflist, original):
        conflist.write_text(original)
        kubernetes.kubectl("-n", "shop", "delete", "pods", "-l", "app=web")
        assert_never_starts(kubernetes, "web", "kuma-validation")

    def test_a_gateway_without_its_rules_never_starts(self, kubernetes, api):
        spec = {
            "strategy": {"type": "Recreate", "rollingUpdate": None},
            "template": {"metadata": {"annotations": {"kuma.io/gateway": "enabled"}}},
        }
        api.patch("/apis/apps/v1/namespaces/shop/deployments/client", {"spec": spec})
        assert_never_starts(kubernetes, "client", "kuma-sidecar")

    def test_the_installer_replaces_those_pods_when_it_is_back(self, kubernetes, api):
        set_installer(kubernetes, is_running=True)
        example.wait_until_ready(api)
        check_calls_between_pods()

    def test_uninstall_restores_the_configuration(self, kubernetes, release, conflist, original):
        release.uninstall()
        wait_until_equal(conflist.read_text, original)
        wait_until_equal(lambda: list(conflist.parent.iterdir()), [conflist])
        # Pods that started with the plugin can be deleted without it.
        namespaces = ("namespace/shop", f"namespace/{SYSTEM}")
        kubernetes.kubectl("delete", "pod/outside", *namespaces, "--timeout=5m")
