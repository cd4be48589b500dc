"""What the chart installs by default, on a real kubelet, with one member."""

import json
import os
import signal
import time
from pathlib import Path

import pytest

from tests.demo.kubernetes import check_calls_between_pods
from tests.system.harness import (
    ROOT,
    Failure,
    Json,
    Kubernetes,
    attempt,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.kubernetes import ApiClient, manifest

from . import example
from .chart import CHART
from .helm_zone import NAME, ONE_MEMBER, Release, network_of
from .images import EXAMPLE_IMAGE
from .objects import CORE, INJECTED, KUMA, SYSTEM, add_namespace, add_service, custom, pods_of

pytestmark = pytest.mark.sandbox

# The garbage collector would delete a claim within this time.
COLLECTION_SECONDS = 10


def start_caller(kubernetes: Kubernetes, namespace: str) -> None:
    container = {"name": "caller", "image": EXAMPLE_IMAGE, "command": ["sh", "-c", "sleep 9999"]}
    spec = {"containers": [container], "terminationGracePeriodSeconds": 1}
    kubernetes.apply(manifest("v1", "Pod", "caller", namespace, spec=spec))
    flags = ("--for=condition=Ready", "--timeout=5m")
    kubernetes.kubectl("-n", namespace, "wait", "pod/caller", *flags)


def call_web(namespace: str) -> str:
    command = f"kubectl -n {namespace} exec caller -c caller -- wget -qO- http://web.shop:8080"
    done = attempt(*command.split(), timeout=120)
    return done.stdout + done.stderr


def sidecar_status(api: ApiClient, app: str) -> Json:
    (found,) = pods_of(api, app)
    return dict(found["status"]["initContainerStatuses"][-1])


def kill_sidecar(api: ApiClient, app: str) -> None:
    """Ends the container's processes, as the kernel does at its memory limit."""
    container = sidecar_status(api, app)["containerID"].removeprefix("containerd://")
    (group,) = Path("/sys/fs/cgroup").rglob(f"*{container}*")
    for pid in (group / "cgroup.procs").read_text().split():
        os.kill(int(pid), signal.SIGKILL)


def report() -> str:
    """What `ikadactl check` prints, in one line."""
    command = f"kubectl -n {SYSTEM} exec {NAME}-0 -- ikadactl check"
    return " ".join(attempt(*command.split()).stdout.split())


def stored(release: Release, *arguments: str) -> Json:
    return dict(json.loads(release.ctl("get", *arguments, "-ojson")))


@pytest.mark.scenario
class TestProduction:
    """Every step needs the first one."""

    def test_the_example_works(self, kubernetes, api, release):
        release.install(ONE_MEMBER)
        wait_until(lambda: "allow-mesh" in release.ctl("get", "meshtrafficpermissions"))
        kubernetes.kubectl("apply", "-f", ROOT / "deploy/kubernetes/shop.yaml")
        example.wait_until_ready(api)

        check_calls_between_pods()
        wait_until(lambda: "allow-mesh" not in report())

    def test_a_caller_without_a_sidecar_is_rejected(self, kubernetes, api):
        add_namespace(api, "outside")
        start_caller(kubernetes, "outside")

        assert "error getting response" in call_web("outside")

    def test_a_pod_without_a_token_reads_and_changes_nothing(self, release):
        (member,) = release.pods()
        address = member["status"]["podIP"]
        (caller,) = release.api.get(f"{CORE}/namespaces/outside/pods")["items"]
        enter = ("nsenter", f"--net={network_of(caller['status']['podIP'])}")

        def status(method: str, url: str) -> str:
            return attempt(
                *enter, "curl", "-ksm10", "-o/dev/null", "-w%{http_code}", "-X", method, url
            ).stdout

        assert status("GET", f"http://{address}:5680/ready") == "200"
        for method, url in [
            ("GET", f"https://{address}:5682/meshes"),
            ("GET", f"https://{address}:5682/config"),
            ("DELETE", f"https://{address}:5682/meshes/default"),
            ("GET", f"http://{address}:5680/metrics"),
        ]:
            assert status(method, url) in ("401", "403"), url
        for port in (5676, 5681):
            assert status("GET", f"http://{address}:{port}/") == "000", port

    def test_a_caller_with_a_sidecar_in_another_namespace_is_allowed(self, kubernetes, api):
        add_namespace(api, "inside", INJECTED)
        start_caller(kubernetes, "inside")

        wait_until(lambda: "answers spiffe://default/" in call_web("inside"), interval=1)
        kubernetes.kubectl("-n", "inside", "delete", "pod/caller")

    def test_a_new_user_cannot_write_and_the_attempt_is_recorded(self, release):
        token = release.ctl("generate", "user-token", "--name=ann", "--valid-for=1h")
        flags = ("--address=http://127.0.0.1:5681", "--token-file=/dev/stdin")
        policy = f"allow-mesh.{SYSTEM}"
        command = ("exec", "-i", f"{NAME}-0", "--", "ikadactl", *flags, "delete")

        with pytest.raises(Failure, match="Access Denied"):
            release.kubectl(*command, "meshtrafficpermission", policy, stdin=token)

        wait_until(lambda: '"result":"denied"' in release.kubectl("logs", f"{NAME}-0"))

    def test_a_mesh_from_git_has_ikadas_mode(self, kubernetes, api, release):
        kubernetes.apply(custom("Mesh", "second", {}))
        retry = f"{KUMA}/namespaces/{SYSTEM}/meshretries/mesh-retry-all-second"
        policy = wait_until(lambda: api.get(retry))

        labels = wait_until(lambda: stored(release, "mesh", "second"))["labels"]
        assert labels["ikada.io/defaults"] == "ikada"
        assert labels["ikada.io/plain-text"] == "forbidden"
        assert policy["metadata"]["labels"]["ikada.io/precedence"] == "lowest"
        api.delete(f"{KUMA}/meshes/second")

    def test_check_names_a_service_that_evades_the_mesh(self, kubernetes, api):
        kubernetes.kubectl("label", "namespace", "outside", "kuma.io/sidecar-injection=disabled")
        kubernetes.kubectl("-n", "outside", "label", "pod/caller", "app=bare")
        spec = {"selector": {"app": "bare"}, "ports": [{"port": 80}]}
        metadata = {"name": "bare", "annotations": {"kuma.io/ignore": "true"}}
        api.post(f"{CORE}/namespaces/outside/services", {"metadata": metadata, "spec": spec})

        wait_until(lambda: "kuma.io/ignore: service/bare in outside" in report(), interval=2)
        api.delete(f"{CORE}/namespaces/outside/services/bare")

    def test_check_reports_a_service_without_pods_once(self, api):
        add_service(api, "shop", "idle")

        wait_until(lambda: "Scale its workload up" in report(), interval=2)

        assert report().count("idle.shop") == 1
        api.delete(f"{CORE}/namespaces/shop/services/idle")

    def test_a_restarted_sidecar_serves_without_a_control_plane(self, api, release):
        release.uninstall()

        for app in ("web", "client"):
            kill_sidecar(api, app)
        wait_until_equal(
            lambda: [sidecar_status(api, app)["restartCount"] for app in ("web", "client")], [1, 1]
        )

        check_calls_between_pods()
        assert not release.pods()

    def test_a_passive_release_leaves_the_volumes_of_an_earlier_one(self, api, release):
        claims = f"{release.path}/persistentvolumeclaims"
        values = f"--set={ONE_MEMBER},takeover.enabled=true,takeover.passive=true"
        release.helm("install", "ikada", CHART, values)
        wait_until(release.pods, "the StatefulSet has taken the claim")

        release.uninstall()
        time.sleep(COLLECTION_SECONDS)

        (claim,) = api.get(claims)["items"]
        assert "deletionTimestamp" not in claim["metadata"]

    def test_a_new_release_keeps_the_mesh_and_a_deleted_permission(self, api, release):
        permissions = f"{KUMA}/namespaces/{SYSTEM}/meshtrafficpermissions"
        api.delete(f"{permissions}/allow-mesh")
        mesh = api.get(f"{KUMA}/meshes/default")

        release.install(ONE_MEMBER, "production=true")

        wait_until(lambda: "allow-mesh" not in release.ctl("get", "meshtrafficpermissions"))
        assert not api.names(permissions)
        assert api.get(f"{KUMA}/meshes/default")["spec"] == mesh["spec"]
        check_calls_between_pods()
