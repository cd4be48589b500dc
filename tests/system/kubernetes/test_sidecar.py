"""The life of an injected sidecar, from the init container to the termination of its Pod."""

from http.client import HTTPException

import pytest

from tests.system.harness import Failure, Kubernetes, Node, fetch, run, wait_until, wait_until_equal

from .simulated_pod import PROBES, SimulatedPod

pytestmark = pytest.mark.sandbox


@pytest.fixture(scope="module")
def web(kubernetes: Kubernetes, node: Node) -> SimulatedPod:
    return SimulatedPod(kubernetes, "plain")


@pytest.mark.scenario
class TestLifeOfAPod:
    def test_the_validator_fails_until_the_init_container_has_run(self, web):
        arguments = ("install", "transparent-proxy-validator", "--ip-family-mode=ipv4")
        validate = web.command(web.sidecar_spec, *arguments)
        with pytest.raises(Failure, match=r"(?s)exit code 1: .*are not redirected"):
            run(*validate)
        web.run_init_container()
        run(*validate)

    def test_the_rewritten_probes_follow_the_application(self, web):
        def statuses():
            return [web.probe(web.spec["containers"][0][name]) for name in PROBES]

        web.launch_sidecar()
        wait_until_equal(statuses, [503, 503])
        web.start_application()
        assert statuses() == [200, 200]

    def test_the_probe_proxy_serves_only_the_pods_probes(self, web):
        assert web.get(9001, "/8080/other") == 404
        assert web.get(9001, "/tcp/9902") == 404

    def test_the_application_does_not_answer_without_mtls(self, web):
        with pytest.raises((OSError, HTTPException)):
            web.get(8080, "/")

    def test_services_are_loaded_on_first_use(self, web):
        assert '"on-first-use"' in fetch(f"http://{web.address}:9902/services")

    def test_the_sidecar_reloads_its_token(self, node, web):
        web.token.write_text("expired")
        wait_until(lambda: "reloaded the token" in web.sidecar.log.read_text())
        node.kill_and_restart()
        wait_until(lambda: "authentication failed" in web.sidecar.log.read_text())
        web.renew_token()
        address = web.add_service("late")
        wait_until_equal(lambda: web.call(address), 404)

    def test_calls_succeed_while_the_inbounds_drain(self, web):
        pre_stop = web.sidecar_spec["lifecycle"]["preStop"]["exec"]["command"]
        run(*web.command(web.sidecar_spec, *pre_stop[1:]))
        wait_until(lambda: "draining the inbound listeners" in web.sidecar.log.read_text())
        assert web.call(web.cluster_ip) == 404

    def test_the_sidecar_exits_at_once_after_the_application(self, web):
        process = web.sidecar.child
        web.application.kill()
        web.sidecar.stop()
        assert process.returncode == 0
        assert "draining connections" not in web.sidecar.log.read_text()
