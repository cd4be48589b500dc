"""A sidecar and a gateway enforce OPA policies."""

import collections
import contextlib
import signal
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.harness import (
    HUB,
    HubSidecar,
    Json,
    apps,
    mesh_gateway,
    resource,
    secret,
    wait_until,
    wait_until_equal,
)

from .mesh import KEY, MODULE, Mesh, bearer, inline, policy, workers_of

pytestmark = [pytest.mark.short, pytest.mark.sandbox]

VALID = bearer(3600)
EXPIRED = bearer(-3600)
GUEST = bearer(3600, "guest")
GUEST_MODULE = MODULE.replace("admin", "guest")
ORDERS_MODULE = """package orders
default allow := {"allowed": false, "http_status": 402, "body": "pay", "headers": {"x-price": "3"}}
allow := {
  "allowed": true,
  "headers": {"x-caller": input.attributes.source.principal},
  "request_headers_to_remove": ["authorization"]
} if {
  input.parsed_body.coins == 3
  input.parsed_path[0] == "shop"
}"""


@pytest.fixture(scope="module")
def mesh(hub: None, folder: Path) -> Mesh:
    flags = ["--hot-restart", "--dynamic-configuration-interval=100ms"]
    started = Mesh(folder, apps.describe_request, *flags)
    wait_until_equal(started.status, 200, "requests pass without a policy")
    return started


def wait_for_log(mesh: Mesh, text: str) -> None:
    wait_until(lambda: text in mesh.server.log.read_text(), f"the server's log has {text!r}")


def wait_until_ended(pids: set[int]) -> None:
    def runs(pid: int) -> bool:
        with contextlib.suppress(OSError):
            return "zombie" not in Path(f"/proc/{pid}/status").read_text()
        return False

    wait_until(lambda: not any(map(runs, pids)), "the workers end with their parent")


def why(mesh: Mesh, authorization: str, exit_code: int) -> str:
    header = f"authorization:{authorization}"
    return mesh.cp.ctl_exiting(exit_code, "why", "client", "server", "--header", header)


def apply(mesh: Mesh, given: Json, exit_code: int) -> str:
    return mesh.cp.ctl_exiting(exit_code, "apply", "-f", "-", stdin=given)


def with_agent_config(text: str) -> Json:
    return policy(inline(MODULE), agentConfig={"inlineString": text})


@contextlib.contextmanager
def denied_throughout(mesh: Mesh) -> Iterator[None]:
    """Sends requests with an expired token all the time. None may reach the application."""
    statuses: collections.Counter[int] = collections.Counter()
    done = threading.Event()

    def send() -> None:
        while not done.wait(0.02):
            with contextlib.suppress(OSError):
                statuses[mesh.status(EXPIRED)] += 1

    thread = threading.Thread(target=send, daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
    assert statuses[403]
    assert set(statuses) <= {403, 503}


@pytest.mark.scenario
class TestSidecar:
    """These steps run in order. Each starts with the policy that the previous one has left."""

    def test_diff_cannot_predict_a_policy(self, mesh: Mesh) -> None:
        given = policy(inline(MODULE))
        assert "OPA policy" in mesh.cp.ctl_exiting(3, "diff", "-f", "-", stdin=given)

    def test_only_a_valid_token_passes(self, mesh: Mesh) -> None:
        mesh.cp.apply_batch(with_agent_config("decision_logs: {console: true}"))
        wait_until_equal(mesh.status, 403)
        assert mesh.status(VALID, "/?key=hush") == 200
        for token in (EXPIRED, GUEST, VALID[:-2]):
            assert mesh.status(token, "/?key=hush") == 403

    def test_why_evaluates_the_policy(self, mesh: Mesh) -> None:
        assert "The OPA policy allows the request" in why(mesh, VALID, exit_code=0)
        assert "The package envoy.authz of the OPA policy denies" in why(mesh, EXPIRED, exit_code=2)

    def test_the_decision_log_hides_tokens_and_queries(self, mesh: Mesh) -> None:
        wait_for_log(mesh, "OPA decision")
        log = mesh.server.log.read_text()
        assert VALID.split(".")[1] not in log
        assert "hush" not in log

    def test_an_ignored_agent_setting_is_a_warning(self, mesh: Mesh) -> None:
        given = with_agent_config("status: {console: true}")
        assert "Ikada ignores status" in apply(mesh, given, exit_code=0)

    def test_no_denied_request_passes_during_updates_and_restarts(self, mesh: Mesh) -> None:
        with denied_throughout(mesh):
            mesh.cp.apply_batch(policy(inline(GUEST_MODULE), authConfig={"timeout": "20s"}))
            wait_until_equal(lambda: mesh.status(GUEST), 200)
            mesh.cp.apply_batch(policy(inline(MODULE)))
            wait_until_equal(lambda: mesh.status(VALID), 200)
            workers = workers_of(mesh.server.pid)
            assert workers
            mesh.server.reload()
            assert not workers & workers_of(mesh.server.pid)
            wait_until_equal(lambda: mesh.status(VALID), 200)
            for number in (signal.SIGTERM, signal.SIGKILL):
                workers = workers_of(mesh.server.pid)
                mesh.server.stop(number)
                wait_until_ended(workers)
                mesh.server.start()
                wait_until_equal(lambda: mesh.status(VALID), 200)

    def test_an_allowing_result_edits_the_request(self, mesh: Mesh) -> None:
        shadow = inline("package trial\nallow := false", shadow=True)
        with_body = {"requestBody": {"maxSize": 99}}
        mesh.cp.apply_batch(policy(inline(ORDERS_MODULE), shadow, authConfig=with_body))
        wait_until_equal(lambda: mesh.status(VALID, "/shop", '{"coins": 3}'), 200)
        received = mesh.call(VALID, "/shop", '{"coins": 3}').body.decode()
        assert "x-caller: spiffe://default/client" in received
        assert "authorization" not in received

    def test_a_denying_result_sets_the_response(self, mesh: Mesh) -> None:
        denial = mesh.call(VALID, "/shop/../admin", '{"coins": 3}')
        assert denial.first_line.split()[1] == "402"
        assert denial.headers["x-price"] == "3"
        assert denial.body == b"pay"

    def test_the_denial_of_a_shadow_module_is_logged(self, mesh: Mesh) -> None:
        wait_for_log(mesh, "trial")

    def test_a_failed_evaluation_gets_the_configured_answer(self, mesh: Mesh) -> None:
        copies = f'[concat("", ["{"x" * 20000}", "y"]) | some _ in numbers.range(1, 9999)]'
        module = inline(f"package p\nallow if count({copies}) > 0")
        mesh.cp.apply_batch(policy(module, authConfig={"statusOnError": 502}))
        wait_until_equal(mesh.status, 502)
        mesh.cp.apply_batch(policy(module, authConfig={"onAgentFailure": "allow"}))
        wait_until_equal(mesh.status, 200)
        wait_for_log(mesh, "needs more than")

    def test_a_module_decides_as_soon_as_the_wait_ends(self, mesh: Mesh) -> None:
        for allows, status in (("true", 200), ("false", 403)) * 2:
            given = policy(inline(f"package p\nallow := {allows}"))
            mesh.cp.ctl_exiting(0, "apply", "--wait", "-f", "-", stdin=given)
            assert mesh.status() == status

    def test_the_wait_fails_if_the_proxy_cannot_use_a_module(self, mesh: Mesh) -> None:
        given = policy({"rego": {"secret": "absent"}})
        output = mesh.cp.ctl_exiting(1, "apply", "--wait", "-f", "-", stdin=given)
        assert "ikada-dp cannot use the OPA policy" in output

    def test_a_module_in_a_secret_decides(self, mesh: Mesh) -> None:
        mesh.cp.apply_batch(secret("module", MODULE), policy({"rego": {"secret": "module"}}))
        tokens = (VALID, EXPIRED, "")
        wait_until_equal(lambda: [mesh.status(token) for token in tokens], [200, 403, 403])
        assert "allows" in why(mesh, VALID, exit_code=0)

    def test_the_api_redacts_the_secret(self, mesh: Mesh) -> None:
        assert KEY in mesh.server.admin("/config_dump")
        for page in ("xds", "_config"):
            assert KEY not in mesh.cp.fetch(f"/meshes/default/dataplanes/server/{page}")

    def test_an_invalid_update_of_the_secret_is_rejected(self, mesh: Mesh) -> None:
        assert "line 2" in apply(mesh, secret("module", "package p\nallow if {"), exit_code=1)

    def test_no_denied_request_passes_while_the_secret_is_missing(self, mesh: Mesh) -> None:
        def is_waiting_for_the_policy() -> bool:
            readiness = mesh.server.status_page("/ready")
            return not readiness.ok and "OPA policy" in readiness.text

        with denied_throughout(mesh):
            assert 'read by MeshOPA "jwt"' in mesh.cp.ctl_exiting(0, "delete", "secret", "module")
            wait_for_log(mesh, "the previous one stays in use")
            assert mesh.status(VALID) == 200
            mesh.server.stop()
            mesh.server.launch()
            wait_for_log(mesh, "requests get no decision")
            wait_until(is_waiting_for_the_policy, "the proxy says why it is not ready")
            wait_until_equal(lambda: mesh.status(VALID), 403)
            mesh.cp.apply_batch(secret("module", MODULE))
            mesh.server.wait_until_ready()
        wait_until_equal(lambda: mesh.status(VALID), 200)

    def test_a_legacy_policy_decides_beside_a_shadow_module(self, mesh: Mesh) -> None:
        modules = (GUEST_MODULE, "package library\nunused := 1")
        legacy = {
            "type": "OPAPolicy",
            "mesh": "default",
            "name": "old",
            "selectors": [{"match": {"kuma.io/service": "server"}}],
            "conf": {"policies": [{"inlineString": module} for module in modules]},
        }
        mesh.cp.apply_batch(legacy)
        mesh.cp.apply_batch(policy(inline("package trial\nallow := true", shadow=True)))
        wait_until_equal(lambda: mesh.status(GUEST), 200)
        assert mesh.status(VALID) == 403

    def test_no_denied_request_passes_during_a_conversion(self, mesh: Mesh) -> None:
        mesh.cp.delete_batch(policy())
        with denied_throughout(mesh):
            assert "OPAPolicy" in mesh.cp.ctl_exiting(0, "convert", "--apply")
            assert mesh.cp.get("/meshes/default/opa-policies")["total"] == 0
            assert mesh.cp.get("/meshes/default/meshopas")["total"] == 1
            assert "allows" in why(mesh, GUEST, exit_code=0)


@pytest.mark.parametrize(
    ("given", "reason"),
    [
        (policy(inline("package p\n\nallow if { http.send({}) }")), "line 3: http.send"),
        (with_agent_config("bundles: {a: {service: b}}"), "bundles is not supported"),
        (
            policy({"rego": {"secret": "default.ca-builtin-key-ca-1"}}),
            "does not begin with a package",
        ),
    ],
    ids=["http.send", "bundles", "a Secret that is no module"],
)
def test_an_unsupported_policy_is_rejected(mesh: Mesh, given: Json, reason: str) -> None:
    assert reason in apply(mesh, given, exit_code=1)


def test_a_gateway_enforces_its_policy(mesh: Mesh) -> None:
    tags = {"kuma.io/service": "edge"}
    named = {"mesh": "default", "name": "edge"}
    networking = {
        "address": HUB,
        "admin": {"port": 9921},
        "gateway": {"type": "BUILTIN", "tags": tags},
    }
    edge = HubSidecar(mesh.cp, {"type": "Dataplane", **named, "networking": networking})
    gateway = mesh_gateway("edge", {"port": 8080, "protocol": "HTTP"})
    spec = {
        "targetRef": {"kind": "MeshGateway", "name": "edge"},
        "default": {"appendPolicies": [inline(MODULE)]},
    }
    mesh.cp.apply_batch(edge.dataplane, gateway, resource("MeshOPA", "edge", spec))
    edge.start()
    # The gateway has no route.
    assert mesh.status(VALID, at=(HUB, 8080)) == 404
    assert mesh.status(EXPIRED, at=(HUB, 8080)) == 403
