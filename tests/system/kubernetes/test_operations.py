"""Scaling, draining, recovering and deleting a control plane on a real kubelet."""

import json
import re
import textwrap
import time

import pytest

from tests.system.harness import ROOT, Failure, run, wait_for_success, wait_until, wait_until_equal

from .helm_zone import NAME, Release
from .objects import CORE, INJECTED, SYSTEM, add_namespace, custom, is_ready

pytestmark = pytest.mark.sandbox

NO_BACKUPS = "controlPlane.backups.enabled=false"
READINESS_PROBE_SECONDS = 5
DEFAULT_RETRY = "meshretry/mesh-retry-all-default"


def try_eviction(release: Release, ordinal: int) -> None:
    """Asks as `kubectl drain` does, but as a dry run."""
    name = f"{NAME}-{ordinal}"
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
    path = f"{release.path}/pods/{name}/eviction?dryRun=All"
    release.kubectl("create", f"--raw={path}", "-f-", stdin=json.dumps(eviction))


def check_writes(release: Release, name: str) -> None:
    spec = {"rules": [{"default": {"idleTimeout": "1h"}}]}
    policy = custom("MeshTimeout", name, spec, namespace=SYSTEM)
    wait_for_success(lambda: release.kubernetes.apply(policy), "the webhook answers")
    wait_until(lambda: name in release.ctl("get", "meshtimeouts"), interval=1)


@pytest.mark.scenario
class TestOperations:
    def test_the_members_follow_replicas_up(self, kubelet, release):
        kubelet.add_volumes(4)
        release.install(NO_BACKUPS, "controlPlane.webhookPort=10250")
        release.wait_for_voters(3)
        release.upgrade("controlPlane.replicas=5")
        release.wait_for_voters(5)

    def test_the_members_follow_a_rollback_down(self, release):
        release.helm("rollback", "ikada", 1)
        release.wait_for_voters(3)
        wait_until_equal(lambda: len(release.pods()), 3)
        check_writes(release, "after-rollback")

    def test_no_eviction_ends_the_quorum_although_all_pods_are_ready(self, release):
        wait_for_success(lambda: try_eviction(release, 0), "one member may go")
        with release.cut_off(2):
            wait_until_equal(lambda: release.status()["health"]["reachableVoters"], 2)
            with pytest.raises(Failure, match="not a quorum"):
                try_eviction(release, 0)
        release.wait_for_voters(3)

    def test_a_member_that_restarts_without_a_quorum_stays_unready(self, release):
        """Otherwise a rollout that cuts members off would go on to the healthy ones."""

        def serves_proxies() -> bool:
            return "from its stored state" in release.kubectl("logs", f"{NAME}-0")

        with release.cut_off(1, 2):
            release.kubectl("delete", f"pod/{NAME}-0")
            wait_until(serves_proxies, "the member has stopped waiting", interval=1)
            time.sleep(READINESS_PROBE_SECONDS * 2)
            assert not is_ready(release.pods()[0])
        release.wait_for_voters(3)

    def test_a_drain_takes_one_member_and_then_waits(self, kubernetes, release):
        (node,) = kubernetes.get("nodes")["items"]
        name = node["metadata"]["name"]
        flags = (f"--pod-selector=app={NAME}", "--delete-emptydir-data", "--timeout=15s")
        with pytest.raises(Failure, match="will retry"):
            kubernetes.kubectl("drain", name, *flags)
        running = [pod for pod in release.pods() if pod["status"]["phase"] == "Running"]
        assert len(running) >= 2
        kubernetes.kubectl("uncordon", name)
        release.kubectl("rollout", "status", f"statefulset/{NAME}", "--timeout=10m")
        release.wait_for_voters(3)

    def test_the_majority_leaves_at_once_and_returns_on_its_old_volumes(self, release):
        cluster_id = release.status()["cluster"]
        release.ctl("cluster", "transfer-leader", f"{NAME}-2")
        release.upgrade("controlPlane.replicas=1")
        release.wait_for_voters(1)
        wait_until_equal(lambda: len(release.pods()), 1)
        check_writes(release, "alone")
        release.upgrade("controlPlane.replicas=3")
        release.wait_for_voters(3)
        assert release.status()["cluster"] == cluster_id

    def test_the_manuals_commands_recover_a_lost_quorum(self, release):
        cluster_id = release.status()["cluster"]
        page = (ROOT / "docs/kubernetes/recovery.md").read_text()
        blocks = re.findall(r"```sh\n(.*?)```", page, re.DOTALL)
        output = run("bash", "-euc", "".join(map(textwrap.dedent, blocks)), cwd=ROOT)
        assert "Last entry:" in output
        assert "is now cluster" in output
        release.wait_for_voters(3)
        assert release.status()["cluster"] != cluster_id
        check_writes(release, "after-recovery")

    def test_uninstalling_says_what_happens_to_running_pods(self, release):
        command = ("helm", "-n", SYSTEM, "uninstall", "ikada", "--wait")
        assert "Running Pods keep their sidecars" in run(*command, with_stderr=True)
        wait_until(lambda: not release.pods(), "the Pods are gone")

    def test_namespaces_can_be_deleted_without_a_control_plane(self, kubernetes, api, release):
        release.install(NO_BACKUPS)
        add_namespace(api, "team", INJECTED)
        spec = {"to": [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": "1h"}}]}
        policy = custom("MeshTimeout", "own", spec, namespace="team")
        wait_for_success(lambda: kubernetes.apply(policy), "the webhook answers")
        for name in (SYSTEM, "team"):
            kubernetes.kubectl("delete", "namespace", name, "--timeout=5m")
        assert not {SYSTEM, "team"} & api.names(f"{CORE}/namespaces")

    def test_a_new_installation_has_the_default_policies_again(self, release):
        release.install(NO_BACKUPS, "controlPlane.replicas=1")
        wait_until(lambda: release.kubectl("get", DEFAULT_RETRY))
