"""Upgrades a mesh of the last release and goes back, under traffic and by the manual's commands.

`released_mesh.py` describes the mesh. Neither callers nor sidecars retry. One failed request fails
its step, and so does one that passes although no permission allows it.
"""

import json
import os
import re
import secrets
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.system.harness import (
    PROGRAMS,
    ROOT,
    Kubelet,
    attempt,
    resource,
    run,
    wait_until,
    wait_until_equal,
)

from .helm_zone import NAME, Release
from .images import load_images, version
from .objects import CORE, KUMA, SYSTEM, custom
from .released_mesh import BANK, CART, WEB, WEB_FROM_WEST, ReleasedMesh, named, permission
from .traffic import Flow

pytestmark = pytest.mark.sandbox

WORKLOADS = ("client", "web", "guest", "stranger")
# The control planes and the proxies, in the order of their upgrades.
ORDER = ("east", "ingress", "egress", *WORKLOADS, "global", "west", "edge", "cart")


@dataclass(frozen=True)
class Call:
    caller: str
    host: str
    text: str
    status: int = 200
    pause: float = 0.1


CALLS = (
    Call("client", WEB, "answers spiffe://default/client_shop_svc"),
    Call("client", CART, "cart-1 answers"),
    Call("client", BANK, "bank-1 answers", pause=0.2),
    Call("cart", WEB_FROM_WEST, "answers spiffe://default/cart"),
    Call("stranger", WEB, "access denied", 403, pause=0.3),
    Call("stranger", CART, "access denied", 403, pause=0.3),
)


class Load:
    """Repeats each of CALLS, from the first step to the last."""

    def __init__(self, mesh: ReleasedMesh) -> None:
        self.mesh = mesh
        self.running: dict[Call, Flow] = {}
        self.started: list[tuple[Call, Flow]] = []

    def start(self) -> None:
        """Starts the calls that are not running. Their very first requests count."""
        for call in set(CALLS) - self.running.keys():
            network = self.mesh.network(call.caller)
            flow = Flow(network, call.host, call.text, call.pause, call.status)
            flow.start()
            self.running[call] = flow
            self.started.append((call, flow))

    def stop(self, *callers: str) -> None:
        for call in [call for call in self.running if call.caller in callers]:
            self.running.pop(call).stop()

    def check(self) -> None:
        for flow in self.running.values():
            flow.wait_for_answers(5)
        answers = Counter[str]()
        failures = []
        for call, flow in self.started:
            name = f"{call.caller} to {call.host}"
            answers[name] += flow.answers.total()
            failures += [f"{failure} ({name})" for failure in flow.failures]
        print(f"Expected answers so far: {dict(answers)}", *sorted(failures), sep="\n")
        assert not failures


def follow_manual(words: str, namespace: str = SYSTEM, app: str = "web") -> str:
    """Runs the only block of the page that has these words, for another namespace or workload."""
    page = (ROOT / "docs/kubernetes/operate.md").read_text()
    (block,) = (one for one in re.findall(r"```sh\n(.*?)```", page, re.DOTALL) if words in one)
    block = block.replace(SYSTEM, namespace).replace("deployment/web", f"deployment/{app}")
    env = {"PATH": f"{PROGRAMS}:{os.environ['PATH']}"}
    return run("bash", "-e", "-o", "pipefail", "-c", block, env=env, cwd=ROOT, with_stderr=True)


def wait_until_old_pods_are_gone(mesh: ReleasedMesh) -> None:
    def ending() -> list[str]:
        pods = [pod["metadata"] for pod in mesh.api.get(f"{CORE}/pods")["items"]]
        return [pod["name"] for pod in pods if "deletionTimestamp" in pod]

    wait_until_equal(ending, [], "the old Pods are gone", interval=2)


def restart(mesh: ReleasedMesh, load: Load, app: str) -> None:
    """A Pod's own calls pause until its successor is ready. All other calls go on."""
    load.stop(app)
    follow_manual("rollout restart", app=app)
    load.start()
    wait_until_old_pods_are_gone(mesh)


def parts(first: str, last: str = ORDER[-1]) -> tuple[str, ...]:
    return ORDER[ORDER.index(first) : ORDER.index(last) + 1]


def check_versions(mesh: ReleasedMesh, old_programs: Path, old: tuple[str, ...]) -> None:
    expected = {name: {version(old_programs if name in old else PROGRAMS)} for name in ORDER}
    wait_until_equal(mesh.versions, expected, "each part reports its release", interval=5)


def check_policies(mesh: ReleasedMesh) -> None:
    """Changes what the clients and the servers of both zones do, on the global and in `east`."""

    def marks() -> list[str | None]:
        calls = (("client", WEB), ("client", CART), ("cart", WEB_FROM_WEST))
        return [mesh.call(caller, host).headers.get("x-mark") for caller, host in calls]

    def statuses() -> list[int]:
        return [mesh.call("guest", host).status for host in (WEB, CART)]

    mark = secrets.token_hex(4)
    header = {"set": [{"name": "x-mark", "value": mark}]}
    filters = [{"type": "ResponseHeaderModifier", "responseHeaderModifier": header}]
    matches = [{"path": {"type": "PathPrefix", "value": "/"}}]
    rules = [{"matches": matches, "default": {"filters": filters}}]
    to = [{"targetRef": named("MeshService", name), "rules": rules} for name in ("web", "cart")]
    mesh.apply(
        resource("MeshHTTPRoute", "mark", {"to": to}),
        resource("MeshTrafficPermission", "guest", permission("allow", "guest_shop_svc")),
    )
    wait_until_equal(marks, [mark] * 3, "the global's route applies")
    wait_until_equal(statuses, [200, 200], "the global's permission applies")

    path = f"{KUMA}/namespaces/shop/meshtrafficpermissions"
    denial = custom("MeshTrafficPermission", "no-guest", permission("deny", "guest_shop_svc"))
    mesh.api.post(path, denial)
    wait_until_equal(statuses, [403, 200], "the custom resource applies")
    mesh.api.delete(f"{path}/no-guest")
    wait_until_equal(statuses, [200, 200], "the custom resource is gone")
    mesh.global_cp.ctl("delete", "meshtrafficpermission", "guest")
    wait_until_equal(statuses, [403, 403], "the global's permission is gone")


def replace_members_of_east(mesh: ReleasedMesh, command: str) -> str:
    """Returns the command's output. Policies change while the members are of two releases."""

    def has_both_releases() -> bool:
        return len({pod["spec"]["containers"][0]["image"] for pod in mesh.east.pods()}) == 2

    members = mesh.east.member_ids()
    with ThreadPoolExecutor() as pool:
        replacing = pool.submit(follow_manual, command)
        wait_until(lambda: has_both_releases() or replacing.done(), "a member is replaced")
        assert not replacing.done(), replacing.exception()
        while has_both_releases() and not replacing.done():
            check_policies(mesh)
        output = replacing.result()

    wait_until_old_pods_are_gone(mesh)
    mesh.east.wait_for_three_voters()
    assert mesh.east.member_ids() == members
    return output


def outdated_workloads() -> set[str]:
    command = f"kubectl -n {SYSTEM} exec {NAME}-0 -- ikadactl check -ojson"
    report = json.loads(attempt(*command.split()).stdout)
    findings = [finding for check in report["checks"] for finding in check["findings"]]
    return {one["subject"] for one in findings if "outdated sidecar" in one["message"]}


@pytest.fixture(scope="module")
def mesh(kubelet: Kubelet, release: Release, old_programs: Path) -> ReleasedMesh:
    assert version(old_programs) != version(), "the images of both releases would have one tag"
    load_images(kubelet, "ikada-cp", "ikada-dp", programs=old_programs)
    kubelet.add_volumes(2)
    installed = ReleasedMesh(release.kubernetes, old_programs)
    installed.install()
    wait_until_equal(
        lambda: [installed.call(call.caller, call.host).status for call in CALLS],
        [call.status for call in CALLS],
        "the zones reach each other",
    )
    return installed


@pytest.fixture(scope="module")
def load(mesh: ReleasedMesh) -> Iterator[Load]:
    started = Load(mesh)
    try:
        started.start()
        yield started
    finally:
        started.stop(*ORDER)


@pytest.fixture(scope="module")
def upgrade_output(mesh: ReleasedMesh) -> str:
    """Upgrades `east` for the first step that asks for it."""
    return replace_members_of_east(mesh, "helm upgrade")


@pytest.mark.scenario
class TestUpgrade:
    def test_every_part_runs_the_last_release(self, mesh, load, old_programs):
        check_versions(mesh, old_programs, old=ORDER)
        check_policies(mesh)
        load.check()

    @pytest.mark.usefixtures("upgrade_output")
    def test_helm_replaces_the_members_and_the_zone_proxies(self, mesh, load, old_programs):
        check_versions(mesh, old_programs, old=parts("client"))
        check_policies(mesh)
        load.check()

    def test_the_upgrade_check_has_passed(self, mesh):
        (hook,) = json.loads(mesh.east.helm("status", "ikada", "-ojson"))["hooks"]
        assert "--upgrade" in hook["manifest"]
        assert hook["last_run"]["phase"] == "Succeeded"

    def test_the_backup_exists_and_the_crds_are_new(self, kubernetes, kubelet):
        assert list(kubelet.volumes.glob("*/before-upgrade.ikada"))
        crds = run(PROGRAMS / "ikadactl", "install", "crds")
        assert not kubernetes.kubectl("diff", "--server-side", "-f-", stdin=crds)

    def test_check_names_the_workloads_to_restart(self):
        expected = {f"deployment/{app} in shop" for app in WORKLOADS}
        wait_until_equal(outdated_workloads, expected, interval=3)

    def test_a_new_sidecar_calls_old_ones(self, mesh, load, old_programs):
        restart(mesh, load, "client")
        check_versions(mesh, old_programs, old=parts("web"))
        check_policies(mesh)
        load.check()

    def test_old_sidecars_call_a_new_one(self, mesh, load, old_programs):
        restart(mesh, load, "web")
        check_versions(mesh, old_programs, old=parts("guest"))
        check_policies(mesh)
        load.check()

    def test_no_sidecar_is_outdated_after_the_other_restarts(self, mesh, load):
        restart(mesh, load, "guest")
        restart(mesh, load, "stranger")
        wait_until_equal(outdated_workloads, set(), interval=3)
        load.check()

    def test_a_new_global_serves_a_zone_of_each_release(self, mesh, load, old_programs):
        follow_manual("helm upgrade", namespace="global")
        check_versions(mesh, old_programs, old=parts("west"))
        check_policies(mesh)
        load.check()

    def test_the_zone_on_vms_follows(self, mesh, load, old_programs):
        mesh.restart_node_of_west(PROGRAMS)
        mesh.edge.reload(PROGRAMS)
        mesh.cart.reload(PROGRAMS)
        check_versions(mesh, old_programs, old=())
        check_policies(mesh)
        load.check()

    def test_the_new_zone_proxies_are_replaced_without_any_retry(self, mesh, load):
        mesh.east.kubectl("rollout", "restart", "deployment")
        for name in ("ikada-ingress", "ikada-egress"):
            mesh.east.kubectl("rollout", "status", f"deployment/{name}")
        wait_until_old_pods_are_gone(mesh)
        load.check()

    def test_helm_rolls_back_the_members_and_the_zone_proxies(self, mesh, load, old_programs):
        replace_members_of_east(mesh, "helm rollback")
        check_versions(mesh, old_programs, old=parts("east", "egress"))
        check_policies(mesh)
        load.check()

    def test_the_workloads_get_their_old_sidecars_back(self, mesh, load, old_programs):
        for app in WORKLOADS:
            restart(mesh, load, app)
        check_versions(mesh, old_programs, old=parts("east", "stranger"))
        check_policies(mesh)
        load.check()

    def test_helm_rolls_back_the_global(self, mesh, load, old_programs):
        follow_manual("helm rollback", namespace="global")
        check_versions(mesh, old_programs, old=parts("east", "global"))
        check_policies(mesh)
        load.check()

    def test_the_zone_on_vms_goes_back(self, mesh, load, old_programs):
        mesh.cart.reload(old_programs)
        mesh.edge.reload(old_programs)
        mesh.restart_node_of_west(old_programs)
        check_versions(mesh, old_programs, old=ORDER)
        check_policies(mesh)
        load.check()

    def test_the_upgrade_check_had_read_the_old_cluster(self, upgrade_output, old_programs):
        """Its Job also succeeds if it cannot read the cluster."""
        assert f"needs a step for the upgrade from {version(old_programs)}" in upgrade_output
