"""A zone from the Helm chart on a real kubelet, from its installation to its removal."""

import base64
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.demo.kubernetes import check_calls_between_pods, check_calls_with_a_vm
from tests.system.harness import (
    ROOT,
    Failure,
    Kubernetes,
    request,
    run,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.kubernetes import manifest

from . import example
from .chart import CHART
from .helm_zone import NAME, Release, follow_manual
from .images import EXAMPLE_IMAGE
from .objects import SYSTEM, custom, is_ready, pods_of
from .traffic import lossless_traffic
from .vm import Vm

pytestmark = pytest.mark.sandbox


def dry_run_pod(kubernetes: Kubernetes) -> str:
    flags = (f"--image={EXAMPLE_IMAGE}", "--dry-run=server", "-oyaml")
    return kubernetes.kubectl("-n", "shop", "run", "trial", *flags)


def check_job(kubernetes: Kubernetes, release: Release) -> None:
    """Runs a Job whose init container and main container each call `web` once."""
    release.allow("once_shop_svc", "from-once", {"app": "web", "k8s.kuma.io/namespace": "shop"})
    container = {"image": EXAMPLE_IMAGE, "command": ["wget", "-qO-", example.WEB]}
    pod_spec = {
        "restartPolicy": "Never",
        "initContainers": [container | {"name": "first"}],
        "containers": [container | {"name": "main"}],
    }
    template = {"metadata": {"labels": {"app": "client"}}, "spec": pod_spec}
    spec = {"backoffLimit": 0, "template": template}
    kubernetes.apply(manifest("batch/v1", "Job", "once", "shop", spec=spec))
    job = "/apis/batch/v1/namespaces/shop/jobs/once"
    wait_until(lambda: kubernetes.api.get(job)["status"].keys() & {"succeeded", "failed"})
    for name in ("first", "main"):
        log = kubernetes.kubectl("-n", "shop", "logs", "job/once", "-c", name)
        assert " answers spiffe://" in log
    assert kubernetes.api.get(job)["status"].get("succeeded") == 1
    wait_until(lambda: "once-" not in release.ctl("get", "dataplanes"), interval=1)
    kubernetes.kubectl("-n", "shop", "delete", "job", "once", "--cascade=foreground")


def check_uninstall(release: Release) -> None:
    release.uninstall()
    webhooks = "mutatingwebhookconfigurations,validatingwebhookconfigurations"
    assert not release.kubectl("get", webhooks, "-oname")


@pytest.mark.scenario
class TestLifeOfAZone:
    """Every step needs the first one."""

    def test_the_manuals_commands_lead_to_a_request_through_the_mesh(self, release):
        outputs = follow_manual()
        assert len(outputs) == 5
        assert " answers spiffe://default/" in outputs[3]
        assert "web-" in outputs[4]
        release.wait_for_three_voters()
        check_calls_between_pods()

    def test_the_api_needs_a_token(self, folder, api, release):
        ca = folder / "cp.crt"
        ca.write_text(release.ca())
        secret = api.get(f"{release.path}/secrets/admin-user-token")
        token = base64.b64decode(secret["data"]["value"]).decode()
        server = f"{NAME}.{SYSTEM}.svc:5682"
        address = api.get(f"{release.path}/services/{NAME}")["spec"]["clusterIP"]
        curl = ["curl", "-so/dev/null", "-w%{http_code}", "--cacert", ca]
        curl += ["--resolve", f"{server}:{address}", f"https://{server}/meshes"]
        assert run(*curl) == "403"
        assert run(*curl, "-H", f"Authorization: Bearer {token}") == "200"
        with pytest.raises(Failure, match="token"):
            release.ctl("--address=http://127.0.0.1:5681", "get", "meshes")

    def test_the_control_plane_cannot_read_the_secrets_of_other_namespaces(self, kubernetes):
        account = f"--as=system:serviceaccount:{SYSTEM}:{NAME}"
        with pytest.raises(Failure, match="forbidden"):
            kubernetes.kubectl(account, "-n", "shop", "get", "secrets")

    def test_a_policy_is_validated_in_a_namespace_without_labels(self, kubernetes):
        with pytest.raises(Failure, match="is invalid"):
            kubernetes.apply(custom("MeshTimeout", "wrong", {}, namespace="default"))

    def test_a_rollout_and_a_scale_down_lose_no_request(self, kubernetes, api):
        """The application exits as soon as it gets SIGTERM."""

        def names():
            return [pod["metadata"]["name"] for pod in pods_of(api, "web")]

        def change(replicas, *command):
            kubernetes.kubectl("-n", "shop", *command, "deployment/web")
            kubernetes.kubectl("-n", "shop", "rollout", "status", "deployment/web", "--timeout=10m")
            wait_until_equal(lambda: len(names()), replicas, "the old Pods are gone")
            wait_until(lambda: all(name in answers for name in names()), "each Pod answers")

        with lossless_traffic(api) as answers:
            change(2, "scale", "--replicas=2")
            change(2, "rollout", "restart")
            change(1, "scale", "--replicas=1")
        assert len(answers) == 4

    def test_an_init_container_calls_a_service_and_a_job_completes(self, kubernetes, release):
        check_job(kubernetes, release)

    def test_a_vm_and_a_pod_call_each_other(self, release):
        check_calls_with_a_vm(release)

    def test_a_vm_joins_while_the_api_server_is_down(self, folder, kubernetes, api, release):
        release.open_to_vms()
        token = release.enroll("stock")
        release.allow("stock", "within-stock", {"team": "stock"})
        web = "http://web.shop.svc.mesh.local:8080"
        stock = "http://stock.svc.mesh.local:8080"
        with Vm(folder, "stock-1") as first, Vm(folder, "stock-2") as second:
            first.join(token)
            with lossless_traffic(api):
                kubernetes.api_server.kill()
                second.join(token)
                wait_until(lambda: "answers spiffe://default/stock" in second.call(web))
                wait_until_equal(lambda: first.call(stock), "stock-2 answers")
                kubernetes.start_api_server()
                wait_until(lambda: "web-" in release.ctl("get", "dataplanes"))
        check_job(kubernetes, release)

    def test_a_member_that_lost_its_volume_and_join_token_is_replaced(self, api, kubelet, release):
        cluster_id = release.status()["cluster"]
        members = release.member_ids()
        kubelet.add_volumes(1)
        with lossless_traffic(api):
            api.patch(f"{release.path}/secrets/{NAME}-join", {"data": None})
            release.kubectl("delete", f"pvc/data-{NAME}-0", f"pod/{NAME}-0")
            release.wait_for_three_voters()
        assert release.status()["cluster"] == cluster_id
        assert len(set(members) & set(release.member_ids())) == 2

    def test_traffic_and_webhooks_work_during_an_upgrade(self, kubernetes, api, release):
        stopping = threading.Event()

        def create_pods():
            while not stopping.wait(1):
                dry_run_pod(kubernetes)

        def uids():
            return {pod["metadata"]["uid"] for pod in release.pods()}

        members = release.member_ids()
        old_uids = uids()
        with lossless_traffic(api), ThreadPoolExecutor() as pool:
            creating = pool.submit(create_pods)
            try:
                release.upgrade("controlPlane.config.backup.keep=99")
            finally:
                stopping.set()
        assert creating.exception() is None
        assert not old_uids & uids()
        release.wait_for_three_voters()
        assert release.member_ids() == members

    def test_each_member_writes_backups(self, kubelet):
        wait_until(lambda: len({file.parent for file in kubelet.volumes.glob("*/*.ikada")}) >= 3)

    def test_injection_needs_no_quorum_and_fails_closed(self, kubernetes, api, release):
        def scale(replicas):
            release.kubectl("scale", f"statefulset/{NAME}", f"--replicas={replicas}")
            wait_until_equal(lambda: len(release.pods()), replicas)

        with lossless_traffic(api):
            with release.cut_off(1, 2):
                address = release.pods()[0]["status"]["podIP"]
                wait_until_equal(lambda: request(f"http://{address}:5680/ready").status, 503)
                assert "kuma-sidecar" in dry_run_pod(kubernetes)
            scale(0)
            with pytest.raises(Failure, match="failed calling webhook"):
                dry_run_pod(kubernetes)
            scale(3)
            release.wait_for_three_voters()

    def test_a_running_sidecar_calls_a_new_pod_after_a_restore(self, kubernetes, kubelet, release):
        cluster_id = release.status()["cluster"]
        began = time.time()
        image = release.pods()[0]["spec"]["containers"][0]["image"]
        release.upgrade("controlPlane.config.backup.interval=1m")
        claim = kubernetes.get("-n", SYSTEM, f"pvc/backups-{NAME}-0")
        backups = kubelet.volumes / claim["spec"]["volumeName"]
        wait_until(lambda: any(file.stat().st_mtime > began for file in backups.glob("*.ikada")))
        check_uninstall(release)
        release.kubectl("delete", "pvc", *(f"data-{NAME}-{number}" for number in range(3)))
        kubelet.add_volumes(3)

        job = (ROOT / "deploy/kubernetes/restore.yaml").read_text()
        release.kubectl("apply", "-f-", stdin=job.replace("ikada-cp:VERSION", image))
        release.kubectl("wait", "--for=condition=Complete", "--timeout=2m", "job/ikada-restore")
        release.kubectl("delete", "job/ikada-restore")
        release.helm("install", "ikada", CHART, "--set=controlPlane.config.access.type=static")
        wait_until(lambda: "access.type" in release.kubectl("logs", f"{NAME}-0"), interval=1)
        assert not any(map(is_ready, release.pods()))

        release.upgrade("controlPlane.config.access.type=rbac")
        release.wait_for_three_voters()
        assert release.status()["cluster"] != cluster_id
        kubernetes.kubectl("-n", "shop", "delete", "pods", "-l", "app=web")
        check_calls_between_pods()

    def test_a_reinstallation_continues_without_the_first_volume(self, kubelet, release):
        cluster_id = release.status()["cluster"]
        check_uninstall(release)
        release.kubectl("delete", f"pvc/data-{NAME}-0")
        kubelet.add_volumes(1)
        release.install()
        release.wait_for_three_voters()
        assert release.status()["cluster"] == cluster_id
        check_calls_between_pods()

    def test_uninstall_leaves_nothing_that_blocks_deletions(self, kubernetes, release):
        check_uninstall(release)
        kubernetes.kubectl("delete", "namespace", "shop", SYSTEM, "--timeout=5m")
        kubernetes.kubectl("delete", "meshes", "--all")
