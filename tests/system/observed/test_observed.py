"""Commands that decide by the traffic that proxies have seen. The tests share one mesh."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.harness import (
    ROOT,
    Json,
    Process,
    mesh_gateway,
    resource,
    wait_until,
    wait_until_equal,
)

from .mesh import EDGE, JOB_TO_API, JOB_TO_DB, WEB_TO_API, WEB_TO_DB, Mesh, call, load

pytestmark = pytest.mark.sandbox

# These are the commands of the manual. An Envoy before 1.40 cannot confirm a denial on a TCP port.
REPORT, SHADOW, ENFORCE, ROLLBACK = dict.fromkeys(
    line.strip().removeprefix("ikadactl ").partition(" |")[0].removesuffix(" --require-all")
    for line in (ROOT / "docs/security/denials.md").read_text().splitlines()
    if line.strip().startswith("ikadactl tune permissions")
)
ENFORCE_WITHOUT_RISKS = "tune permissions --enforce --min-observed 0s"
WEB = {"kind": "Dataplane", "name": "web"}
API = {"kind": "MeshService", "name": "api"}


@pytest.fixture(scope="module")
def mesh(hub: None, folder: Path) -> Mesh:
    return Mesh(folder)


@pytest.fixture(scope="class")
def legitimate_calls(mesh: Mesh) -> Iterator[None]:
    """Makes the calls that must stay allowed, and fails at its end if one of them has failed."""
    with load(WEB_TO_API, WEB_TO_DB, EDGE) as answers:
        yield
    assert set(answers) == {"ok"}


@pytest.mark.short
@pytest.mark.scenario
@pytest.mark.usefixtures("legitimate_calls")
class TestLeastPrivilege:
    """These steps run in order, and before any other test has made `job` call a service."""

    def test_the_report_lists_the_observed_calls(self, mesh: Mesh) -> None:
        report = mesh.ctl(REPORT, exit_code=3)
        for pair in ("edge api", "web api", "web db"):
            assert pair in report
        assert "from: * MeshTrafficPermission default/all" in report
        assert "observed for less than 1h" in report
        assert "Nothing is stored yet" in mesh.ctl(f"{REPORT} --min-observed 0s")

    def test_permissions_must_be_in_shadow_first(self, mesh: Mesh) -> None:
        assert "Store them in shadow first" in mesh.ctl(ENFORCE, exit_code=1)
        output = mesh.ctl(SHADOW)
        assert '"observed-api" Created' in output
        assert '"observed-db" Created' in output

    def test_a_new_call_passes_the_shadow_and_blocks_enforcement(self, mesh: Mesh) -> None:
        assert call(JOB_TO_API) == "ok"
        assert "job api 1 would be denied; --shadow adds it" in mesh.ctl(REPORT, exit_code=2)
        output = mesh.ctl(ENFORCE_WITHOUT_RISKS, exit_code=1)
        assert "would be denied: job to api" in output
        assert "--accept-risks" in output

    def test_another_shadow_run_adds_the_new_call(self, mesh: Mesh) -> None:
        output = mesh.ctl(SHADOW)
        assert '"observed-api" Updated' in output
        assert '"observed-db" Unchanged' in output

    def test_an_offline_proxy_is_a_risk(self, mesh: Mesh) -> None:
        mesh.proxies["job"].stop()
        unknown = "their calls are unknown: job"
        assert f"not observed, so {unknown}" in mesh.ctl(ENFORCE_WITHOUT_RISKS, exit_code=1)
        assert unknown in mesh.ctl(f"{REPORT} --min-observed 0s", exit_code=3)
        mesh.proxies["job"].start()
        mesh.wait_until_all_are_observed()

    def test_the_permissions_can_be_written_to_files(self, mesh: Mesh) -> None:
        folder = mesh.cp.home / "permissions"
        command = f"{ENFORCE.removesuffix(' --wait')} --output-dir {folder}"
        assert f"Would write {folder}/" in mesh.ctl(f"{command} --dry-run")
        assert not folder.exists()

        output = mesh.ctl(command)
        assert "Delete MeshTrafficPermission default/all" in output
        assert (folder / "meshtrafficpermission_default_observed-api.yaml").exists()
        assert "2 resources would change" in mesh.ctl(f"apply -f {folder} --atomic --dry-run")

    def test_enforcement_denies_only_calls_that_were_never_seen(self, mesh: Mesh) -> None:
        output = mesh.ctl(ENFORCE)
        assert '"all" Deleted' in output
        assert "All affected proxies" in output
        wait_until_equal(lambda: call(JOB_TO_DB), "closed")
        # The restart has reset the statistics of `job`, and its call stays allowed.
        assert call(JOB_TO_API) == "ok"
        report = mesh.ctl(REPORT, exit_code=3)
        for text in ("job db", "denied now", "is enforced"):
            assert text in report

    def test_a_rollback_allows_every_client_again(self, mesh: Mesh) -> None:
        assert '"all" Created' in mesh.ctl(ROLLBACK)
        wait_until_equal(lambda: call(JOB_TO_DB), "ok")

    def test_the_api_proposes_a_batch_that_allows_a_denied_call(self, mesh: Mesh) -> None:
        assert "would be denied: job to db" in mesh.ctl(ENFORCE)
        wait_until_equal(lambda: call(JOB_TO_DB), "closed")
        mesh.cp.fetch("/_batch", "POST", mesh.get("_allow?client=job&service=db")["batch"])
        wait_until_equal(lambda: call(JOB_TO_DB), "ok")


def timeout(value: str) -> Json:
    to_api = {"targetRef": API, "default": {"http": {"requestTimeout": value}}}
    return resource("MeshTimeout", "to-api", {"targetRef": WEB, "to": [to_api]})


def watch(mesh: Mesh, change: Json, seconds: int, exit_code: int) -> str:
    return mesh.ctl(f"apply -f - --watch {seconds}s --rollback-on-error", exit_code, change)


def watch_a_bad_timeout(mesh: Mesh, name: str, printed: str) -> Process:
    """Starts a watch, and waits until it has printed a text. It makes no calls that could fail."""
    file = mesh.cp.write_resources(timeout("1ms"))
    command = mesh.cp.ctl_command("apply", "-f", file, "--watch=11s", "--rollback-on-error")
    client = Process(mesh.cp.folder, name, *command)
    client.launch()
    client.wait_while_running(lambda: printed in client.log.read_text(), f"it prints {printed!r}")
    return client


@pytest.fixture
def harmless_timeout(mesh: Mesh) -> None:
    """Replaces the timeout that an earlier test has left."""
    mesh.cp.apply_and_wait(timeout("9s"))


@pytest.mark.parametrize(
    "timeouts",
    [
        pytest.param([20], id="once", marks=pytest.mark.short),
        pytest.param(list(range(21, 40)), id="19 more times"),
    ],
)
def test_a_harmless_timeout_stays_and_a_bad_one_is_undone(mesh: Mesh, timeouts: list[int]) -> None:
    with load(WEB_TO_API, WEB_TO_API, WEB_TO_API):
        for seconds in timeouts:
            harmless = f"{seconds}s"
            output = watch(mesh, timeout(harmless), seconds=3, exit_code=0)
            for text in ("web api", "not worse", "stays"):
                assert text in output
            assert "undid revision" in watch(mesh, timeout("1ms"), seconds=10, exit_code=2)
            assert "the failed calls from web to api rose" in mesh.last_message()
            assert mesh.request_timeout() == harmless
            wait_until_equal(lambda: call(WEB_TO_API), "ok")


@pytest.mark.usefixtures("harmless_timeout")
class TestWatchedWrite:
    @pytest.mark.short
    def test_a_change_that_envoy_rejects_is_undone(self, mesh: Mesh) -> None:
        # Only Envoy knows that the file is missing.
        package = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3"
        context = {
            "@type": f"{package}.UpstreamTlsContext",
            "commonTlsContext": {"validationContext": {"trustedCa": {"filename": "/missing"}}},
        }
        tls = {"name": "tls", "typedConfig": context}
        cluster = {"name": "extra", "connectTimeout": "1s", "transportSocket": tls}
        patch = {"cluster": {"operation": "Add", "value": json.dumps(cluster)}}
        spec = {"targetRef": WEB, "default": {"appendModifications": [patch]}}
        output = watch(mesh, resource("MeshProxyPatch", "broken", spec), seconds=1, exit_code=2)
        assert "undid revision" in output
        assert "the proxy web rejected it" in output
        assert mesh.get("meshproxypatches")["total"] == 0

    def test_traffic_that_the_change_does_not_affect_gives_no_verdict(self, mesh: Mesh) -> None:
        with load(WEB_TO_DB, EDGE):
            output = watch(mesh, timeout("1ms"), seconds=3, exit_code=3)
        assert "too little traffic to judge" in output

    def test_a_predicted_denial_is_not_an_error(self, mesh: Mesh) -> None:
        job = {"spiffeID": {"type": "Exact", "value": "spiffe://default/job"}}
        spec = {"rules": [{"default": {"deny": [job]}}]}
        deny = resource("MeshTrafficPermission", "no-job", spec)
        # The denial selects every server, so all pairs of services need traffic.
        with load(WEB_TO_API, WEB_TO_DB, EDGE), load(JOB_TO_API) as answers:
            assert "denied as predicted" in watch(mesh, deny, seconds=6, exit_code=0)
        assert answers[-1].startswith("403")
        mesh.cp.delete_batch(deny)

    def test_a_write_that_takes_a_listener_away_is_undone(self, mesh: Mesh) -> None:
        gateway = mesh_gateway("edge", {"port": EDGE + 1, "protocol": "HTTP"})
        preview = mesh.ctl("diff -f -", stdin=gateway)
        assert "would become unreachable: edge in zone default -> api" in preview
        with load(EDGE):
            assert "edge can no longer reach api" in watch(mesh, gateway, seconds=10, exit_code=2)
        wait_until_equal(lambda: call(EDGE), "ok")

    def test_redirected_calls_give_no_verdict(self, mesh: Mesh) -> None:
        redirect = {"type": "RequestRedirect", "requestRedirect": {"hostname": "elsewhere.test"}}
        rule = {
            "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
            "default": {"filters": [redirect]},
        }
        spec = {"targetRef": WEB, "to": [{"targetRef": API, "rules": [rule]}]}
        route = resource("MeshHTTPRoute", "away", spec)
        with load(WEB_TO_API, WEB_TO_API, WEB_TO_API):
            assert "from web to api have become rarer" in watch(mesh, route, seconds=2, exit_code=3)
        mesh.cp.delete_batch(route)
        wait_until_equal(lambda: call(WEB_TO_API), "ok")

    def test_nothing_is_written_if_the_client_leaves_before_the_write(self, mesh: Mesh) -> None:
        watch_a_bad_timeout(mesh, "leaves-early", "Measuring").kill()
        logged = "The client left before the write"
        wait_until(lambda: logged in mesh.cp.log.read_text(), "the watch has ended")
        assert mesh.request_timeout() == "9s"

    def test_the_node_rolls_back_after_the_client_has_left(self, mesh: Mesh) -> None:
        watch_a_bad_timeout(mesh, "leaves-late", "even if you interrupt").kill()
        with load(WEB_TO_API):
            wait_until_equal(mesh.request_timeout, "9s", "the node has rolled back")

    def test_a_rollback_does_not_overwrite_a_later_change(self, mesh: Mesh) -> None:
        client = watch_a_bad_timeout(mesh, "stays", "even if you interrupt")
        mesh.cp.apply_batch(timeout("2ms"))
        with load(WEB_TO_API, WEB_TO_API):
            wait_until(lambda: not client.is_running(), "the watch has ended")
        assert "It was not rolled back" in client.log.read_text()
        assert "to-api has changed since" in client.log.read_text()
        assert client.child and client.child.returncode == 2
        assert mesh.request_timeout() == "2ms"
