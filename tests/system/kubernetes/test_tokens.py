"""Which tokens of service accounts let a real sidecar connect, with the API server up and down."""

import contextlib
import re
import time
from collections.abc import Iterator

import pytest

from tests.system.harness import ENVOY, PROGRAMS, Json, Kubernetes, Node, Process, wait_until
from tests.system.harness.kubernetes import HOST, ApiClient

from .control_plane import KubernetesNode, install_crds_and_roles
from .objects import CORE, add_namespace, pod, set_status

pytestmark = pytest.mark.sandbox

PODS = f"{CORE}/namespaces/shop/pods"
# A rejected sidecar tries several times within this time.
REJECTION_SECONDS = 6
DATAPLANE = "/meshes/default/dataplanes/web.shop"


def add_pod(api: ApiClient, name: str) -> str:
    """Returns the uid."""
    created = api.post(PODS, pod(name, name, {"kuma.io/sidecar-injected": "true"}))
    return str(created["metadata"]["uid"])


@pytest.fixture(scope="module")
def node(kubernetes: Kubernetes, api: ApiClient) -> KubernetesNode:
    """A control plane without webhooks, and two Pods that have no address yet."""
    install_crds_and_roles(kubernetes)
    started = KubernetesNode(kubernetes)
    started.start()
    add_namespace(api, "shop")
    wait_until(lambda: "default" in started.names("/meshes"))
    add_pod(api, "web")
    add_pod(api, "other")
    return started


@pytest.fixture(scope="module")
def first_token(kubernetes: Kubernetes, node: Node) -> str:
    return kubernetes.token_of_pod("shop", "web")


@pytest.fixture(scope="module")
def tokens(kubernetes: Kubernetes, api: ApiClient, node: Node, first_token: str) -> dict[str, str]:
    """Replaces the Pod `web`, and returns tokens of which only `own` is valid for it."""
    api.delete(f"{PODS}/web")
    uid = add_pod(api, "web")
    set_status(api, "shop", "web", HOST)
    wait_until(lambda: uid in node.fetch(DATAPLANE), "the Dataplane is the new Pod's")
    own = kubernetes.token_of_pod("shop", "web")
    of_other_pod = kubernetes.token_of_pod("shop", "other")
    return {
        "own": own,
        "earlier-pod": first_token,
        "other-pod": of_other_pod,
        "no-pod": kubernetes.token_of("shop"),
        "other-audience": kubernetes.token_of_pod("shop", "web", audiences=["vault"]),
        "wrong-signature": ".".join([*own.split(".")[:2], of_other_pod.split(".")[2]]),
    }


def open_streams(node: Node) -> list[Json]:
    insight = node.get(f"{DATAPLANE}/_overview").get("dataplaneInsight", {})
    return [one for one in insight.get("subscriptions", []) if not one.get("disconnectTime")]


def has_acked_listeners(node: Node) -> bool:
    statuses = [stream["status"].get("lds", {}) for stream in open_streams(node)]
    return any(status.get("responsesAcknowledged") for status in statuses)


@contextlib.contextmanager
def running_sidecar(node: KubernetesNode, token: str) -> Iterator[Process]:
    """Unlike the harness's `Sidecar`, this one brings no Dataplane."""
    flags = [
        f"--cp-address={node.dp_server}",
        "--mesh=default",
        "--name=web.shop",
        "--dns-enabled=false",
        f"--ca-cert-file={node.ca}",
        "--dataplane-token-file=token",
        f"--binary-path={ENVOY}",
    ]
    sidecar = Process(node.folder, "sidecar", PROGRAMS / "ikada-dp", "run", *flags)
    (sidecar.home / "token").write_text(token)
    sidecar.launch()
    try:
        yield sidecar
    finally:
        sidecar.kill()
    wait_until(lambda: not open_streams(node), "no stream is open")


def assert_rejected(node: KubernetesNode, token: str, reason: str) -> None:
    earlier = len(node.log.read_text())
    with running_sidecar(node, token):
        wait_until(lambda: reason in node.log.read_text()[earlier:], f"the log has {reason!r}")
        assert not open_streams(node)


@pytest.mark.scenario
class TestTokens:
    def test_a_sidecar_waits_for_its_dataplane(self, api, node, first_token):
        with running_sidecar(node, first_token) as sidecar:
            time.sleep(2)
            set_status(api, "shop", "web", HOST)
            wait_until(lambda: has_acked_listeners(node))
            # Ports and times may have these digits too.
            assert not re.search(r"(?<![\w.])404\b", sidecar.log.read_text())

    @pytest.mark.parametrize(
        ("name", "reason"),
        [
            ("earlier-pod", "is not that of the Pod"),
            ("other-pod", "is different than in token"),
            ("no-pod", "not bound to a Pod"),
            ("other-audience", "audiences"),
        ],
    )
    def test_a_wrong_token_is_rejected(self, node, tokens, name, reason):
        assert_rejected(node, tokens[name], reason)

    def test_an_unreviewed_token_is_accepted_without_the_api_server(self, kubernetes, node, tokens):
        kubernetes.api_server.kill()
        with running_sidecar(node, tokens["own"]):
            wait_until(lambda: has_acked_listeners(node))

    def test_a_node_that_restarts_without_the_api_server_accepts_a_running_pod(self, node, tokens):
        def stream_ids() -> set[str]:
            return {stream["id"] for stream in open_streams(node)}

        with running_sidecar(node, tokens["own"]):
            before = wait_until(stream_ids)
            node.kill_and_restart()
            wait_until(lambda: stream_ids() - before, "the sidecar has a new stream")

    def test_a_sidecar_does_not_log_a_connection_at_each_rejection(self, node, tokens):
        with running_sidecar(node, tokens["own"]) as sidecar:
            wait_until(lambda: has_acked_listeners(node))
            (sidecar.home / "token").write_text(tokens["wrong-signature"])
            earlier = len(sidecar.log.read_text())
            node.kill_and_restart()
            wait_until(lambda: "could not call" in sidecar.log.read_text()[earlier:])
            time.sleep(REJECTION_SECONDS)

            assert sidecar.log.read_text()[earlier:].count("connected to the control plane") <= 1

    @pytest.mark.parametrize("name", ["other-audience", "wrong-signature"])
    def test_a_wrong_token_is_rejected_without_the_api_server(self, kubernetes, node, tokens, name):
        kubernetes.api_server.kill()
        assert_rejected(node, tokens[name], "could not call Kubernetes API Server")
