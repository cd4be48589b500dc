"""When `helm upgrade` checks the installation first. test_upgrade.py runs that Job on a kubelet."""

import json
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import yaml  # type: ignore[import-untyped]

from tests.system.harness import PROGRAMS, Failure, Json, Kubernetes, attempt, wait_until
from tests.system.harness.kubernetes import manifest

from .chart import CHART, render
from .helm_zone import NAME, Release
from .objects import SYSTEM, add_namespace

pytestmark = pytest.mark.sandbox

MEMBERS = f"/apis/apps/v1/namespaces/{SYSTEM}/statefulsets/{NAME}"
JOB = f"/apis/batch/v1/namespaces/{SYSTEM}/jobs/ikada-upgrade-check"
UPGRADE = ("upgrade", "ikada", CHART, "--set=global.image.tag=99.0.0")


@pytest.fixture(scope="module")
def release(kubernetes: Kubernetes) -> Release:
    """No controller runs, so the tests write the status of the StatefulSet and of the Job."""
    add_namespace(kubernetes.api, SYSTEM)
    kubernetes.controllers.kill()
    kubernetes.apply(manifest("v1", "Secret", "admin-user-token", SYSTEM))
    installed = Release(kubernetes)
    installed.helm("install", "ikada", CHART, "--skip-crds", "--set=global.image.tag=98.0.0")
    return installed


@pytest.fixture(autouse=True)
def ready_members(release: Release) -> None:
    release.api.patch(f"{MEMBERS}/status", {"status": {"replicas": 3, "readyReplicas": 3}})


def preview(release: Release, *values: str) -> Json:
    flags = [f"--set={value}" for value in values]
    return dict(json.loads(release.helm(*UPGRADE, "--dry-run=server", "-ojson", *flags)))


def pod_of_hook(previewed: Json) -> Json:
    (hook,) = previewed["hooks"]
    return dict(yaml.safe_load(hook["manifest"])["spec"]["template"])


def try_settings(pod: Json, folder: Path) -> subprocess.CompletedProcess[str]:
    """Runs the command of the container `settings`, with its volumes in a folder."""
    volumes = folder / "hook"
    shutil.rmtree(volumes, ignore_errors=True)
    volumes.mkdir()
    (volumes / "cp.yaml").write_text(pod["metadata"]["annotations"]["config"])

    text = json.dumps(pod["spec"]["containers"][0]).replace("$(POD_NAME)", "ikada-upgrade-check-x")
    for path in ("/etc/ikada", "/var/lib/ikada-cp", "/var/backups/ikada"):
        text = text.replace(path, str(volumes))
    container = json.loads(text)
    env = {one["name"]: one["value"] for one in container["env"] if "value" in one}
    return attempt(PROGRAMS / "ikada-cp", *container["args"], env=env)


def test_the_default_settings_pass(release, folder):
    done = try_settings(pod_of_hook(preview(release)), folder)

    assert done.returncode == 0, done.stderr


def test_the_hook_tries_the_new_values(release, folder):
    pod = pod_of_hook(preview(release, "controlPlane.config.dpServer.port=none"))

    done = try_settings(pod, folder)

    assert done.returncode != 0
    assert "dpServer.port" in done.stderr


def test_a_cluster_that_cannot_be_read_does_not_fail_the_hook(release):
    _, container = pod_of_hook(preview(release))["spec"]["containers"]
    program, *arguments = container["command"] + container["args"]

    done = attempt(PROGRAMS / program, *arguments)

    assert done.returncode == 0, done.stderr


def test_the_hook_ignores_reviewed_notes(release):
    pod = pod_of_hook(preview(release, "upgradeCheck.ignore={role-secrets}"))

    assert "--ignore=role-secrets" in pod["spec"]["containers"][1]["args"]


def test_without_a_token_only_the_settings_are_checked(release):
    previewed = preview(release, "upgradeCheck.tokenSecret=missing")

    assert [one["name"] for one in pod_of_hook(previewed)["spec"]["containers"]] == ["settings"]
    assert "resources were not checked" in previewed["info"]["notes"]


@pytest.mark.parametrize("value", ["upgradeCheck=null", "global.image.tag=main"])
def test_values_of_an_earlier_chart_and_any_tag_get_the_hook(release, value):
    assert pod_of_hook(preview(release, value))


@pytest.mark.parametrize(
    "value",
    [
        "upgradeCheck.enabled=false",
        "global.image.tag=98.0.0",
        "global.image.tag=97.0.0-envoy1",
        "controlPlane.secrets={later}",
    ],
)
def test_some_upgrades_have_no_hook(release, value):
    assert not preview(release, value).get("hooks")


def test_the_repair_of_a_broken_cluster_has_no_hook(release):
    release.api.patch(f"{MEMBERS}/status", {"status": {"readyReplicas": 2}})

    previewed = preview(release)

    assert not previewed.get("hooks")
    assert "a member was not ready" in previewed["info"]["notes"]


def test_the_manifests_for_argo_cd_have_no_hook():
    assert "helm.sh/hook" not in render("--is-upgrade")


def test_a_failed_check_changes_nothing_and_can_be_skipped(release):
    members = release.api.get(MEMBERS)["spec"]
    conditions = [{"type": kind, "status": "True"} for kind in ("FailureTarget", "Failed")]
    failed = {"startTime": "2026-01-01T00:00:00Z", "failed": 1, "conditions": conditions}

    with ThreadPoolExecutor() as pool:
        upgrading = pool.submit(lambda: release.helm(*UPGRADE, "--timeout=1m"))
        wait_until(lambda: release.api.patch(f"{JOB}/status", {"status": failed}), timeout=60)
        with pytest.raises(Failure, match="pre-upgrade hooks failed"):
            upgrading.result()
    assert release.api.get(MEMBERS)["spec"] == members

    release.helm(*UPGRADE, "--no-hooks")
    assert release.api.get(MEMBERS)["spec"] != members


def test_an_unchecked_upgrade_does_not_turn_on_roles(release):
    release.helm(*UPGRADE, "--no-hooks", "--set=global.image.tag=0.6.0")
    unchecked = "upgradeCheck.tokenSecret=missing"
    release.api.patch(f"{MEMBERS}/status", {"status": {"replicas": 3, "readyReplicas": 3}})

    with pytest.raises(Failure, match="would turn on roles"):
        preview(release, unchecked)

    assert pod_of_hook(preview(release))
    for choice in ("production=true", "controlPlane.config.access.type=static"):
        assert pod_of_hook(preview(release, unchecked, choice))
