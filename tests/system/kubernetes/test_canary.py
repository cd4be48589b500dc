"""What canary tools do to an HTTPRoute, and the manual's example with Flagger and Prometheus."""

import json
import re
from functools import partial
from pathlib import Path
from urllib.parse import urlencode

import pytest
import yaml  # type: ignore[import-untyped]

from tests.runner.tools import monitoring_program
from tests.system.harness import (
    ROOT,
    Json,
    Kubelet,
    Kubernetes,
    Node,
    Process,
    fetch,
    fetch_json,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.kubernetes import ApiClient, manifest
from tests.system.harness.load_balancer import LoadBalancer

from .echo_traffic import Caller, EchoTraffic, caller_in_client
from .gateway_api_suite import FLAGGER, FLAGGER_CRDS
from .gateways import (
    ECHO_IMAGE,
    ECHO_PORT,
    MESH,
    add_backend,
    add_client,
    add_gateway,
    http_route,
    remove_default_retries,
    routes_in,
    service_parent,
    start_zone,
)
from .objects import (
    ALLOW_ALL,
    CORE,
    INJECTED,
    SYSTEM,
    add_namespace,
    custom,
    mtls_spec,
    pod,
    wait_until_injected,
)

pytestmark = pytest.mark.sandbox

EDITS = 1000
PROMETHEUS = "127.0.0.1:9090"
CANARY = "/apis/flagger.app/v1beta1/namespaces/shop/canaries/web"
QUERY_INTERVAL = "30s"


@pytest.fixture(scope="module")
def node(kubernetes: Kubernetes, api: ApiClient, kubelet: Kubelet) -> Node:
    """A mesh with strict mTLS, and a client in its namespace `shop`."""
    LoadBalancer(kubernetes).start()
    started = start_zone(kubelet, MONITORING_ASSIGNMENT_SERVER_ENABLED="true")
    add_namespace(api, "shop", INJECTED)
    wait_until_injected(api, "shop")
    kubernetes.apply(custom("MeshTrafficPermission", "all", ALLOW_ALL, namespace=SYSTEM))
    api.patch(MESH, {"spec": mtls_spec()})
    add_client(api, "shop")
    remove_default_retries(api)
    return started


@pytest.fixture(scope="module")
def gateway(api: ApiClient, node: Node) -> Caller:
    return Caller(add_gateway(api, "shop", "edge"))


def cookie_of(edit: int) -> str:
    return f"canary=edit{edit}x"


def edited_route(edit: int) -> Json:
    """Returns the rules of Flagger's session affinity. The weights include 0 and 100."""

    def backends(weight: int, **of_canary: object) -> list[Json]:
        return [
            {"name": "stable", "port": 80, "weight": 100 - weight},
            {"name": "next", "port": 80, "weight": weight, **of_canary},
        ]

    has_cookie = {"type": "RegularExpression", "name": "Cookie", "value": f".*{cookie_of(edit)}.*"}
    modifier = {"add": [{"name": "Set-Cookie", "value": cookie_of(edit)}]}
    sets_cookie = {"type": "ResponseHeaderModifier", "responseHeaderModifier": modifier}
    parents = [{"name": "edge"}, service_parent("shop", "stable")]
    weight = edit % 11 * 10
    # Without the rule for the cookie, the canary leaves the proxies' configuration.
    if weight == 0:
        return http_route("shop", "edited", parents, {"backendRefs": backends(0)})
    sticky = {"matches": [{"headers": [has_cookie]}], "backendRefs": backends(100)}
    weighted = {"backendRefs": backends(weight, filters=[sets_cookie])}
    return http_route("shop", "edited", parents, sticky, weighted)


def accepted_generations(api: ApiClient, route: str) -> list[int]:
    """Returns for each parent of a route the generation that it has accepted."""
    return [
        condition["observedGeneration"]
        for parent in api.get(route).get("status", {}).get("parents", [])
        for condition in parent["conditions"]
        if condition["type"] == "Accepted" and condition["status"] == "True"
    ]


def check_session_affinity(caller: Caller, cookie: str) -> None:
    def sets_cookie() -> bool:
        response = caller.get()
        assert response.ok
        assert ("set-cookie" in response.headers) == (response.json()["pod"] == "next")
        return response.headers.get("set-cookie") == cookie

    wait_until(sets_cookie, "the proxy serves the edit", interval=0.005)
    assert caller.backend(Cookie=f"a=b; {cookie}") == "next"


def test_edits_of_weights_and_matches_fail_no_request_and_close_no_connection(api, gateway):
    for app in ("stable", "next"):
        add_backend(api, "shop", app)
    sidecar = caller_in_client(api, "shop", "stable")
    route = f"{routes_in('shop')}/edited"
    api.post(routes_in("shop"), edited_route(0))
    with EchoTraffic(gateway) as outside, EchoTraffic(sidecar) as inside:
        for edit in range(1, EDITS + 1):
            written = api.patch(route, edited_route(edit))
            assert written["metadata"]["generation"] == edit + 1
            observed = partial(accepted_generations, api, route)
            wait_until_equal(observed, [edit + 1] * 2, "the status follows", interval=0.02)
            if len(written["spec"]["rules"]) > 1:
                check_session_affinity(gateway, cookie_of(edit))
                check_session_affinity(sidecar, cookie_of(edit))
    api.delete(route)
    for traffic in (outside, inside):
        print(traffic.answers)
        assert not traffic.failures
        assert traffic.answers.keys() == {"stable", "next"}


def test_a_switch_of_a_selector_fails_no_request(api, node, gateway):
    def is_switching() -> bool:
        return "switching.ikada.io" in node.fetch("/meshes/default/dataplanes")

    # The Pod `green` keeps its own Service, and the Pod `blue` is left without any.
    for app in ("blue", "green"):
        add_backend(api, "shop", app)
    sidecar = caller_in_client(api, "shop", "blue")
    rule = {"backendRefs": [{"name": "blue", "port": 80}]}
    api.post(routes_in("shop"), http_route("shop", "switched", [{"name": "edge"}], rule))
    wait_until_equal(gateway.backend, "blue")

    with EchoTraffic(gateway) as outside, EchoTraffic(sidecar) as inside:
        for app in ("green", "blue") * 3:
            api.patch(f"{CORE}/namespaces/shop/services/blue", {"spec": {"selector": {"app": app}}})
            wait_until_equal(gateway.backend, app)
            wait_until_equal(sidecar.backend, app)
            wait_until_equal(is_switching, False)

    api.delete(f"{routes_in('shop')}/switched")
    assert not outside.failures
    assert not inside.failures


def example() -> list[Json]:
    """Returns the manual's objects, with this test's Prometheus and shorter intervals."""
    page = (ROOT / "docs/kubernetes/gateways.md").read_text()
    section = page.partition("\n## Canary releases\n")[2].partition("\n## ")[0]
    text = "---\n".join(re.findall(r"```yaml\n(.*?)```", section, re.DOTALL))
    text = text.replace("prometheus.monitoring:9090", PROMETHEUS)
    text = text.replace("interval: 1m", "interval: 10s")
    text = text.replace("interval: 2m", f"interval: {QUERY_INTERVAL}")
    return list(yaml.safe_load_all(text))


def measure(template: str, pod_prefix: str) -> float | None:
    """Runs the query of one of the manual's MetricTemplates on the metrics of one proxy."""
    query = next(one for one in example() if one["metadata"]["name"] == template)["spec"]["query"]
    for name, value in {"target": "web", "namespace": "shop", "interval": QUERY_INTERVAL}.items():
        query = query.replace(f"{{{{ {name} }}}}", value)
    query = query.replace("job=", f'instance=~"{pod_prefix}.*", job=')
    answer = fetch_json(f"http://{PROMETHEUS}/api/v1/query?{urlencode({'query': query})}")
    values = [series["value"][1] for series in answer["data"]["result"]]
    return float(values[0]) if values and values != ["NaN"] else None


def web_deployment(version: str, port: int = ECHO_PORT) -> Json:
    env = [{"name": "POD_NAME", "value": version}, {"name": "HTTP_PORT", "value": str(port)}]
    # Flagger copies the Deployment with types that lack the hook `sleep`.
    template = pod(
        "web",
        "web",
        image=ECHO_IMAGE,
        env=env,
        ports=[],
        readinessProbe={"tcpSocket": {"port": port}},
        lifecycle={"preStop": {"exec": {"command": ["sleep", "5"]}}},
    )
    template["metadata"]["annotations"] = {"kuma.io/sidecar-drain-time": "30s"}
    spec = {"selector": {"matchLabels": {"app": "web"}}, "template": template}
    return manifest("apps/v1", "Deployment", "web", "shop", spec=spec)


def wait_for_cookie(caller: Caller) -> str:
    def cookie() -> str:
        return caller.get().headers.get("set-cookie", "").split(";")[0]

    return wait_until(cookie, "the new version answers", interval=0.1)


def wait_for_phase(api: ApiClient, *phases: str) -> str:
    def reached() -> str | None:
        phase = str(api.get(CANARY).get("status", {}).get("phase"))
        return phase if phase in phases else None

    return wait_until(reached, f"the canary's phase is among {phases}")


@pytest.fixture(scope="module")
def prometheus(folder: Path, node: Node) -> None:
    """A Prometheus with the shipped job for proxies."""
    shipped = yaml.safe_load((ROOT / "deploy/monitoring/prometheus.yml").read_text())
    job = next(one for one in shipped["scrape_configs"] if one["job_name"] == "kuma-dataplanes")
    discovery = f"http://127.0.0.1:{node.mads_port}/http_sd"
    job["http_sd_configs"] = [{"url": discovery, "refresh_interval": "5s"}]
    job["scrape_interval"] = "4s"
    program = monitoring_program("prometheus")
    process = Process(folder, "prometheus", program, "--config.file=config.json")
    process.command += [f"--web.listen-address={PROMETHEUS}", "--storage.tsdb.path=data"]
    (process.home / "config.json").write_text(json.dumps({"scrape_configs": [job]}))
    process.launch()
    process.wait_while_running(lambda: fetch(f"http://{PROMETHEUS}/-/ready"), "Prometheus is ready")


@pytest.fixture(scope="module")
def flagger(kubernetes: Kubernetes, api: ApiClient, prometheus: None) -> Process:
    """Flagger, which has taken over the version `v1` of the Deployment `web`."""
    kubernetes.kubectl("create", "-f", FLAGGER_CRDS)
    kubernetes.kubectl("wait", "--for=condition=Established", "-f", FLAGGER_CRDS, "--timeout=5m")
    kubernetes.apply(web_deployment("v1"), *example())
    flags = [f"-kubeconfig={kubernetes.kubeconfig}", f"-metrics-server=http://{PROMETHEUS}"]
    process = Process(kubernetes.folder, "flagger", FLAGGER, *flags, "-mesh-provider=gatewayapi:v1")
    process.launch()
    wait_for_phase(api, "Initialized")
    return process


@pytest.mark.scenario
class TestFlagger:
    def test_a_good_version_is_promoted(self, kubernetes, api, gateway, flagger):
        sidecar = caller_in_client(api, "shop", "web")
        with EchoTraffic(gateway) as outside, EchoTraffic(sidecar) as inside:
            kubernetes.apply(web_deployment("v2"))
            for caller in (gateway, sidecar):
                cookie = wait_for_cookie(caller)
                assert {caller.backend(Cookie=cookie) for _ in range(20)} == {"v2"}
            for proxy in ("edge", "client"):
                assert wait_until(partial(measure, "success-rate", proxy)) == pytest.approx(100)
                assert wait_until(partial(measure, "latency", proxy)) > 0
            assert wait_for_phase(api, "Succeeded", "Failed") == "Succeeded"
        for traffic in (outside, inside):
            print(traffic.answers)
            assert not traffic.failures
            assert traffic.answers.keys() == {"v1", "v2"}

    def test_a_version_that_fails_is_rolled_back(self, kubernetes, api, gateway, flagger):
        with EchoTraffic(gateway):
            kubernetes.apply(web_deployment("v3", port=ECHO_PORT + 100))
            wait_for_phase(api, "Progressing")
            assert wait_for_phase(api, "Succeeded", "Failed") == "Failed"
        assert "success-rate 0.00 < 99" in flagger.log.read_text()
        wait_until_equal(lambda: {gateway.backend() for _ in range(50)}, {"v2"})
