"""A zone whose control plane runs beside the cluster.

All that CI tests against Kubernetes is in this module, so that it starts only one API server.
The classes run in the order in which they are written.
"""

import base64
import json
import ssl
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.harness import (
    Cluster,
    Failure,
    Json,
    Kubelet,
    Kubernetes,
    Node,
    dataplane,
    free_port,
    request,
    resource,
    run,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.kubelet import NODE_NAME
from tests.system.harness.kubernetes import API_PORT, ApiClient

from . import chart, example, images
from .control_plane import (
    ACCOUNT,
    KubernetesNode,
    count_calls,
    install_crds_and_roles,
    install_webhooks,
    unvalidated_client,
)
from .objects import (
    CORE,
    INJECTED,
    KUMA,
    SYSTEM,
    add_namespace,
    add_service,
    custom,
    mtls_spec,
    pod,
    pods_of,
    set_status,
)

pytestmark = pytest.mark.sandbox

MESH = "/meshes/default"
DATAPLANES = f"{MESH}/dataplanes"
PODS = f"{CORE}/namespaces/shop/pods"
SHOP = f"{KUMA}/namespaces/shop"
TIMEOUTS = f"{SHOP}/meshtimeouts"
OLD_TIMEOUTS = f"{KUMA}/namespaces/old/meshtimeouts"
RETRIES = f"{KUMA}/namespaces/{SYSTEM}/meshretries"
SECRETS = f"{CORE}/namespaces/{SYSTEM}/secrets"
WEBHOOKS = [
    f"/apis/admissionregistration.k8s.io/v1/{kind}webhookconfigurations/ikada"
    for kind in ("mutating", "validating")
]


def timeout_spec(value: str) -> Json:
    return {"to": [{"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": value}}]}


def timeout_in(mesh: str, name: str) -> Json:
    return custom("MeshTimeout", name, timeout_spec("1s"), labels={"kuma.io/mesh": mesh})


def stored_timeout(node: Node) -> str:
    spec = node.get(f"{MESH}/meshtimeouts/slow.shop")["spec"]
    return str(spec["to"][0]["default"]["connectionTimeout"])


def networking_of(node: Node, name: str) -> Json:
    return dict(node.get(f"{DATAPLANES}/{name}")["networking"])


def add_machine(node: Node, name: str) -> None:
    inbounds = [{"port": 80, "tags": {"kuma.io/service": "billing"}}]
    node.fetch(f"{DATAPLANES}/{name}", "PUT", dataplane(name, "10.91.0.1", inbounds))


def create_ca(folder: Path, name: str) -> dict[str, Path]:
    files = {"cert": folder / f"{name}.crt", "key": folder / f"{name}.key"}
    arguments = f"""req -x509 -newkey rsa:2048 -nodes -days 3650 -subj /O=Kuma/OU=Mesh/CN={name}
        -addext keyUsage=critical,keyCertSign,cRLSign -addext subjectAltName=URI:spiffe://{name}"""
    run("openssl", *arguments.split(), "-out", files["cert"], "-keyout", files["key"])
    return files


def add_secret(api: ApiClient, mesh: str, name: str, file: Path) -> None:
    metadata = {"name": name, "labels": {"kuma.io/mesh": mesh}}
    data = {"value": base64.b64encode(file.read_bytes()).decode()}
    api.post(SECRETS, {"metadata": metadata, "type": "system.kuma.io/secret", "data": data})


def events(api: ApiClient, namespace: str, reason: str) -> str:
    found = api.get(f"{CORE}/namespaces/{namespace}/events?fieldSelector=reason={reason}")
    return "\n".join(event["message"] for event in found["items"])


def makes_no_calls(api: ApiClient) -> bool:
    before = count_calls(api)
    time.sleep(2.5)
    return 0 < before == count_calls(api)


@pytest.fixture(scope="module")
def kumas_ca(kubernetes: Kubernetes, api: ApiClient) -> dict[str, Path]:
    """Creates what Kuma leaves behind in a cluster, and returns the CA of its mesh."""
    install_crds_and_roles(kubernetes)
    ca = create_ca(kubernetes.folder, "kuma")
    has_defaults = {"k8s.kuma.io/mesh-defaults-generated": "true"}
    api.post(f"{KUMA}/meshes", custom("Mesh", "kuma", mtls_spec(), annotations=has_defaults))
    for part, file in ca.items():
        add_secret(api, "kuma", f"kuma.ca-builtin-{part}-ca", file)
    add_namespace(api, "old", INJECTED | {"kuma.io/mesh": "kuma"})
    labels = {"kuma.io/mesh": "kuma", "kuma.io/policy-role": "system"}
    api.post(OLD_TIMEOUTS, custom("MeshTimeout", "kept", timeout_spec("7s"), labels=labels))
    add_service(api, "old", "web")
    injected = pod("web-1", "web", {"kuma.io/sidecar-injected": "true"})
    api.post(f"{CORE}/namespaces/old/pods", injected)
    set_status(api, "old", "web-1", "10.90.1.1")
    for name in ("web-1", "ghost"):
        stale = custom("Dataplane", name, {"networking": {"address": "10.90.9.9"}})
        api.post(f"{KUMA}/namespaces/old/dataplanes", stale | {"mesh": "kuma"})
    return ca


@pytest.fixture(scope="module")
def charts_webhooks(kubernetes: Kubernetes, kumas_ca: object) -> dict[str, list[Json]]:
    """The webhooks as the chart registers them, before the control plane has changed them."""
    install_webhooks(kubernetes)
    return {path: kubernetes.api.get(path)["webhooks"] for path in WEBHOOKS}


@pytest.fixture(scope="module")
def node(kubernetes: Kubernetes, charts_webhooks: object) -> KubernetesNode:
    image = f"ikada-dp:{images.version()}"
    started = KubernetesNode(kubernetes, RUNTIME_KUBERNETES_INJECTOR_SIDECAR_CONTAINER_IMAGE=image)
    started.start()
    add_namespace(kubernetes.api, "shop", INJECTED)
    return started


@pytest.fixture(scope="module")
def peers(kubernetes: Kubernetes, node: KubernetesNode) -> list[KubernetesNode]:
    """Two more voters."""
    joined = [KubernetesNode(kubernetes, name, node) for name in ("cp-2", "cp-3")]
    Cluster.join(node, *joined)
    wait_until_equal(lambda: node.ctl("cluster", "status").count("follower"), 2)
    return joined


@pytest.fixture(scope="class")
def restricted_namespace(api: ApiClient) -> None:
    add_namespace(api, SYSTEM, {"pod-security.kubernetes.io/warn": "restricted"})


@pytest.fixture(scope="class")
def running_example(kubernetes: Kubernetes, api: ApiClient, node: Node) -> Iterator[None]:
    """Runs the example in the mesh and namespace `live`. Its Pod `stranger` gets no sidecar.

    There is no scheduler, so the kubelet leaves the Pods of the other tests alone.
    """
    in_mesh = {"kuma.io/mesh": "live"}
    mesh, _, *objects = example.objects(kubernetes)
    for one in objects:
        one["metadata"] |= {"namespace": "live", "labels": in_mesh}
        if one["kind"] == "MeshTrafficPermission":
            (client,) = one["spec"]["rules"][0]["default"]["allow"]
            client["spiffeID"]["value"] = "spiffe://live/client_live_svc"
        if one["kind"] == "Deployment":
            template = one["spec"]["template"]
            template["spec"]["nodeName"] = NODE_NAME
            if one["metadata"]["name"] == "stranger":
                template["metadata"]["labels"]["kuma.io/sidecar-injection"] = "disabled"
    wait_until(lambda: api.post(f"{KUMA}/meshes", custom("Mesh", "live", mesh["spec"])))
    add_namespace(api, "live", INJECTED | in_mesh)
    with Kubelet(kubernetes, has_scheduler=False) as kubelet:
        images.load_images(kubelet, "ikada-dp")
        kubernetes.apply(*objects)
        example.wait_until_ready(api, "live")
        yield
    api.delete("/apis/apps/v1/namespaces/live/deployments")


@pytest.mark.short
@pytest.mark.usefixtures("restricted_namespace")
class TestEmptyCluster:
    @pytest.mark.parametrize("variant", chart.VARIANTS)
    def test_the_api_server_accepts_the_chart_without_warnings(self, kubernetes, variant):
        manifests = chart.render(*chart.flags_of(variant, kubernetes.folder))
        flags = ("--server-side", "--dry-run=server", "--warnings-as-errors")
        assert "statefulset" in kubernetes.kubectl("apply", *flags, "-f-", stdin=manifests)


@pytest.mark.short
@pytest.mark.usefixtures("node")
@pytest.mark.scenario
class TestResources:
    def test_kumas_dataplanes_are_replaced_by_those_of_the_pods(self, api, node):
        wait_until_equal(lambda: node.names("/meshes/kuma/dataplanes"), {"web-1.old"})
        mirrored = f"{KUMA}/namespaces/old/dataplanes/web-1"
        wait_until_equal(lambda: api.get(mirrored)["spec"]["networking"]["address"], "10.90.1.1")

    def test_kumas_ca_is_kept(self, node, kumas_ca):
        for part, file in kumas_ca.items():
            stored = node.get(f"/meshes/kuma/secrets/kuma.ca-builtin-{part}-ca")["data"]
            assert base64.b64decode(stored) == file.read_bytes()

    def test_kumas_policy_is_kept_and_its_role_is_recomputed(self, node):
        assert node.names("/meshes/kuma/meshtimeouts") == {"kept.old"}
        labels = node.get("/meshes/kuma/meshtimeouts/kept.old")["labels"]
        assert labels["kuma.io/policy-role"] == "consumer"

    @pytest.mark.parametrize("path", WEBHOOKS, ids=["mutating", "validating"])
    def test_webhooks_are_registered_with_the_charts_rules(self, api, node, charts_webhooks, path):
        def rules(webhook):
            conditions = [
                " ".join(condition["expression"].replace('"', "'").split())
                for condition in webhook.get("matchConditions", [])
            ]
            return webhook | {"clientConfig": None, "matchConditions": conditions}

        wait_until(lambda: "url" in api.get(path)["webhooks"][0]["clientConfig"])
        registered = api.get(path)["webhooks"]
        # The nodes on VMs are not evicted.
        of_chart = [one for one in charts_webhooks[path] if one["name"] != "quorum.ikada.io"]
        originals = [one for one in registered if not one["name"].startswith("keyed.")]
        assert list(map(rules, originals)) == list(map(rules, of_chart))
        bundles = {base64.b64decode(one["clientConfig"]["caBundle"]) for one in registered}
        assert bundles == {node.ca.read_bytes()}

    def test_webhooks_reject_malformed_and_oversized_bodies(self, node):
        url = f"{node.webhooks}/inject-sidecar"
        tls = ssl.create_default_context(cafile=node.ca)
        assert request(url, "POST", b"{", tls=tls).status == 400
        assert request(url, "POST", {"request": 7}, tls=tls).status == 400
        assert request(url, "POST", b" " * (8 << 20), tls=tls).status == 413

    def test_defaults_are_custom_resources(self, api, node):
        mesh = f"{KUMA}/meshes/default"
        retry = "mesh-retry-all-default"
        wait_until_equal(lambda: node.names(f"{MESH}/meshretries"), {f"{retry}.{SYSTEM}"})
        wait_until(lambda: "k8s.kuma.io/mesh-defaults-generated" in str(api.get(mesh)["metadata"]))
        assert node.get(MESH)["labels"]["ikada.io/defaults"] == "ikada"
        assert "perTryTimeout" not in str(api.get(f"{RETRIES}/{retry}")["spec"])
        wait_until(lambda: api.delete(f"{RETRIES}/{retry}"), "the webhooks answer")
        api.patch(mesh, {"spec": mtls_spec()})
        wait_until(lambda: "mtls" in node.get(MESH))
        wait_until_equal(lambda: node.names(f"{MESH}/meshretries"), set())

    def test_the_admin_token_is_mirrored_and_no_key_of_a_mesh(self, api, node):
        token = node.get("/global-secrets/admin-user-token")["data"]
        wait_until_equal(lambda: api.get(f"{SECRETS}/admin-user-token")["data"]["value"], token)
        assert not any("default" in name for name in api.names(SECRETS))

    def test_a_mesh_can_be_applied_with_its_secrets_and_policies(self, api, node):
        ca = create_ca(node.folder, "new")
        for part, file in ca.items():
            add_secret(api, "new", f"new-{part}", file)
        conf = {part: {"secret": f"new-{part}"} for part in ca}
        mtls = mtls_spec(type="provided", conf=conf)["mtls"]
        api.post(f"{KUMA}/meshes", custom("Mesh", "new", {"mtls": mtls}))
        api.post(OLD_TIMEOUTS, timeout_in("new", "early"))
        wait_until(lambda: "early.old" in node.names("/meshes/new/meshtimeouts"))
        with pytest.raises(Failure, match="in use"):
            api.delete(f"{SECRETS}/new-key")
        api.delete(f"{KUMA}/meshes/new")
        wait_until(lambda: "new" not in node.names("/meshes"))
        api.delete(f"{OLD_TIMEOUTS}/early")

    def test_webhooks_reject_invalid_policies(self, api):
        with pytest.raises(Failure, match="greater than zero"):
            api.post(TIMEOUTS, custom("MeshTimeout", "slow", timeout_spec("-1s")))
        with pytest.raises(Failure, match="not found"):
            api.post(TIMEOUTS, timeout_in("none", "slow"))

    def test_rest_cannot_delete_what_kubernetes_owns(self, api, node):
        api.post(TIMEOUTS, custom("MeshTimeout", "slow", timeout_spec("3s")))
        wait_until_equal(lambda: stored_timeout(node), "3s")
        with pytest.raises(Failure, match="kubectl"):
            node.fetch(f"{MESH}/meshtimeouts/slow.shop", "DELETE")

    @pytest.mark.parametrize(
        ("mesh", "value", "reason"),
        [("default", "-1s", "greater than zero"), ("none", "4s", "none")],
    )
    def test_a_rejected_change_is_reported_and_the_last_good_version_stays(
        self, kubernetes, api, node, mesh, value, reason
    ):
        patch = {"metadata": {"labels": {"kuma.io/mesh": mesh}}, "spec": timeout_spec(value)}
        unvalidated_client(kubernetes).patch(f"{TIMEOUTS}/slow", patch)
        wait_until(lambda: reason in str(api.get(f"{TIMEOUTS}/slow").get("status")))
        wait_until(lambda: reason in events(api, "shop", "Refused"))
        assert stored_timeout(node) == "3s"
        wait_until(lambda: "slow" in node.fetch("/_check"))

    def test_a_correction_is_stored_and_clears_the_status(self, api, node):
        api.patch(f"{TIMEOUTS}/slow", {"metadata": {"labels": {"kuma.io/mesh": "default"}}})
        wait_until_equal(lambda: stored_timeout(node), "4s")
        wait_until(lambda: not api.get(f"{TIMEOUTS}/slow").get("status"))

    def test_a_pod_with_an_invalid_annotation_is_rejected(self, api):
        with pytest.raises(Failure, match="many"):
            api.post(PODS, pod("bad", "web", {"kuma.io/sidecar-proxy-concurrency": "many"}))
        with pytest.raises(Failure, match=r"\.\./secrets"):
            api.post(PODS, pod("bad", "web", {"kuma.io/container-patches": "../secrets"}))

    def test_a_pod_is_injected_with_its_container_patch(self, api, node):
        spec = {"sidecarPatch": [{"op": "add", "path": "/workingDir", "value": '"/patched"'}]}
        patches = f"{KUMA}/namespaces/{SYSTEM}/containerpatches"
        api.post(patches, custom("ContainerPatch", "dir", spec))
        add_service(api, "shop", "web")
        created = api.post(PODS, pod("web-1", "web", {"kuma.io/container-patches": "dir"}))
        init, sidecar = created["spec"]["initContainers"]
        variables = {variable["name"]: variable.get("value") for variable in sidecar["env"]}
        assert init["name"] == "kuma-init"
        assert sidecar["restartPolicy"] == "Always"
        assert sidecar["workingDir"] == "/patched"
        assert variables["KUMA_CONTROL_PLANE_URL"] == node.dp_server
        assert variables["KUMA_CONTROL_PLANE_CA_CERT"] == node.ca.read_text()

    def test_only_a_reader_of_the_webhooks_configuration_sees_an_injection(self, api, node):
        tls = ssl.create_default_context(cafile=node.ca)

        def answer(url, patch):
            asked = pod("asked", "web", {"kuma.io/container-patches": patch})
            review = {"uid": "1", "operation": "CREATE", "namespace": "shop", "object": asked}
            return request(url, "POST", {"request": review}, tls=tls).json()["response"]

        urls = {one["name"]: one["clientConfig"]["url"] for one in api.get(WEBHOOKS[0])["webhooks"]}
        keyed = answer(urls["keyed.inject-by-namespace.ikada.io"], "dir")
        assert b"/patched" in base64.b64decode(keyed["patch"])

        plain = urls["inject-by-namespace.ikada.io"]
        for url in (plain, f"{plain}/{'0' * 32}"):
            refusal = answer(url, "dir")
            assert not refusal["allowed"]
            assert "patch" not in refusal
            assert refusal == answer(url, "missing")

    def test_the_inbound_follows_the_pods_readiness(self, api, node):
        def state():
            return networking_of(node, "web-1.shop")["inbound"][0].get("state", "Ready")

        set_status(api, "shop", "web-1", "10.90.1.2", ready=False)
        wait_until_equal(state, "NotReady")
        set_status(api, "shop", "web-1", "10.90.1.2")
        wait_until_equal(state, "Ready")

    def test_a_service_is_annotated_and_its_mesh_service_is_mirrored(self, api):
        service = f"{CORE}/namespaces/shop/services/web"
        address = api.get(service)["spec"]["clusterIP"]
        wait_until(lambda: address in str(api.get(f"{SHOP}/meshservices/web").get("status")))
        wait_until(lambda: "service-upstream" in str(api.get(service)["metadata"]))

    def test_a_mirrored_dataplane_is_read_only_and_is_recreated(self, api):
        path = f"{SHOP}/dataplanes/web-1"
        wait_until_equal(lambda: api.get(path)["metadata"]["ownerReferences"][0]["kind"], "Pod")
        with pytest.raises(Failure, match="is a copy"):
            api.patch(path, {"spec": {"networking": {"address": "10.90.9.9"}}})
        uid = api.delete(path)["details"]["uid"]
        wait_until(lambda: api.get(path)["metadata"]["uid"] != uid)

    def test_a_pod_does_not_replace_a_machine(self, api, node):
        add_machine(node, "db.shop")
        api.post(PODS, pod("db", "db"))
        set_status(api, "shop", "db", "10.90.1.3")
        wait_until(lambda: events(api, "shop", "FailedToGenerateKumaDataplane"))
        api.delete(f"{PODS}/db")
        wait_until(lambda: api.get(f"{KUMA}/namespaces/{SYSTEM}/dataplanes/db.shop"))
        assert networking_of(node, "db.shop")["address"] == "10.91.0.1"

    def test_a_rejected_pod_loses_its_dataplane_when_it_terminates(self, api, node):
        held = pod("odd", "odd")
        held["metadata"]["finalizers"] = ["ikada.io/test"]
        api.post(PODS, held)
        set_status(api, "shop", "odd", "10.90.1.6")
        wait_until(lambda: "odd.shop" in node.names(DATAPLANES))
        tags = json.dumps({"kuma.io/service": "odd_shop_svc", "not valid": "!"})
        annotations = {"kuma.io/gateway": "builtin", "kuma.io/tags": tags}
        api.patch(f"{PODS}/odd", {"metadata": {"annotations": annotations}})
        wait_until(lambda: "odd" in node.fetch("/_check"))
        assert "gateway" not in networking_of(node, "odd.shop")
        api.delete(f"{PODS}/odd")
        wait_until(lambda: "odd.shop" not in node.names(DATAPLANES))
        api.patch(f"{PODS}/odd", {"metadata": {"finalizers": None}})

    def test_a_gateway_instance_warns_that_gateways_are_off(self, api):
        instance = custom("MeshGatewayInstance", "edge", {"replicas": 1})
        response = api.open("POST", f"{SHOP}/meshgatewayinstances", instance)
        assert response.read()
        assert "gateways.enabled" in response.headers["Warning"]
        wait_until(lambda: events(api, "shop", "GatewaysDisabled"))

    def test_kubectl_makes_the_switch_of_a_ca_rotation(self, api, node):
        mesh = f"{KUMA}/meshes/kuma"
        mtls = {"enabledBackend": "ca-2", "backends": [{"name": "ca-2", "type": "builtin"}]}
        switch = {"spec": {"mtls": mtls}}
        flags = ("--mesh=kuma", "--skip-offline")
        with pytest.raises(Failure, match="Changing CA"):
            api.patch(mesh, switch)
        node.ctl("ca", "start", "--mesh=kuma")
        with pytest.raises(Failure, match="ikadactl ca switch"):
            api.patch(mesh, switch)
        with pytest.raises(Failure, match=r"set mtls\.enabledBackend to ca-2"):
            node.ctl("ca", "switch", *flags)
        certificate = "/meshes/kuma/secrets/kuma.ca-builtin-cert-ca-2"
        before = node.get(certificate)["data"]
        api.patch(mesh, switch)
        wait_until(lambda: "ca-2 is the only CA" in node.ctl("ca", "finish", *flags))
        assert node.get(certificate)["data"] == before
        api.delete(f"{SECRETS}/kuma.ca-builtin-key-ca")

    def test_there_are_only_watches_at_rest(self, api):
        wait_until(lambda: makes_no_calls(api))


@pytest.mark.short
@pytest.mark.usefixtures("running_example")
class TestPodsOnAKubelet:
    """Each of these tests can run alone."""

    def test_injected_pods_exchange_mtls_traffic(self, api, node):
        (web,) = pods_of(api, "web", "live")
        name = web["metadata"]["name"]
        # The application answers with the identity in the caller's certificate.
        expected = f"{name} answers spiffe://live/client_live_svc"
        wait_until_equal(lambda: example.call("client", example.WEB, "live"), expected)

        lines = node.fetch(f"/meshes/live/dataplanes/{name}.live/stats").splitlines()
        stats = dict(line.split(": ", 1) for line in lines)
        inbound = f"listener.{web['status']['podIP']}_8080"
        assert int(stats[f"{inbound}.ssl.handshake"]) > 0
        # A counter that was never incremented is not listed.
        assert int(stats.get(f"{inbound}.ssl.no_certificate", 0)) == 0

    def test_a_pod_without_a_sidecar_is_disconnected(self, api):
        (stranger,) = pods_of(api, "stranger", "live")
        assert "initContainers" not in stranger["spec"]
        address = pods_of(api, "web", "live")[0]["status"]["podIP"]
        # wget prints another error if it cannot connect, or if it gets a response.
        answer = example.call("stranger", f"http://{address}:8080", "live")
        assert answer.startswith("wget: error getting response")


@pytest.mark.scenario
class TestOutages:
    """These steps continue those of TestResources."""

    def test_a_new_leader_deletes_what_is_gone_and_rewrites_nothing(self, kubernetes, api, node):
        def versions():
            paths = ("dataplanes/web-1", "meshservices/web")
            return [api.get(f"{SHOP}/{path}")["metadata"]["resourceVersion"] for path in paths]

        before = versions()
        node.kill()
        with pytest.raises(Failure, match="failed calling webhook"):
            api.post(PODS, pod("late", "web"))
        api.delete(f"{CORE}/namespaces/old/pods/web-1")
        unvalidated_client(kubernetes).delete(f"{OLD_TIMEOUTS}/kept")
        node.start()
        wait_until_equal(lambda: node.names("/meshes/kuma/dataplanes"), set())
        wait_until_equal(lambda: node.names("/meshes/kuma/meshtimeouts"), set())
        wait_until(lambda: makes_no_calls(api))
        assert versions() == before
        assert "mesh-retry-all-default" not in api.names(RETRIES)

    def test_webhooks_answer_without_a_quorum(self, api, node, peers):
        for peer in peers:
            peer.kill()
        wait_until(lambda: not request(f"{node.diagnostics}/ready").ok, "the quorum is lost")
        assert len(api.post(PODS, pod("web-2", "web"))["spec"]["initContainers"]) == 2
        with pytest.raises(Failure, match="greater than zero"):
            api.patch(f"{TIMEOUTS}/slow", {"spec": timeout_spec("-1s")})

    def test_another_leader_takes_in_pods(self, api, node, peers):
        node.kill()
        for peer in peers:
            peer.launch()
        set_status(api, "shop", "web-2", "10.90.1.4")
        wait_until(lambda: "web-2.shop" in peers[0].names(DATAPLANES))
        node.start()

    def test_a_leader_that_alone_cannot_reach_the_api_server_steps_down(self, kubernetes, node):
        working = kubernetes.kubeconfig_of(SYSTEM, ACCOUNT)
        broken = node.folder / "broken.conf"
        broken.write_text(working.read_text().replace(f":{API_PORT}", f":{free_port()}"))
        node.kill_and_restart(RUNTIME_KUBERNETES_KUBECONFIG=broken)
        wait_until(lambda: node.ctl("cluster", "transfer-leader", node.name) is not None)
        set_status(kubernetes.api, "shop", "web-2", "10.90.1.5")
        wait_until_equal(lambda: networking_of(node, "web-2.shop")["address"], "10.90.1.5")
        wait_until(lambda: "API server: node" in node.log.read_text())
        node.kill_and_restart(RUNTIME_KUBERNETES_KUBECONFIG=working)

    def test_webhooks_can_require_a_client_certificate(self, api, node):
        ca = create_ca(node.folder, "client")
        node.kill_and_restart(RUNTIME_KUBERNETES_ADMISSION_SERVER_CLIENT_CA_FILE=ca["cert"])
        # This API server has no client certificate.
        with pytest.raises(Failure, match="failed calling webhook"):
            api.post(PODS, pod("late", "web"))
        tls = ssl.create_default_context(cafile=node.ca)
        tls.load_cert_chain(ca["cert"], ca["key"])
        assert request(f"{node.webhooks}/inject-sidecar", "POST", {}, tls=tls).status == 400
        node.kill_and_restart(RUNTIME_KUBERNETES_ADMISSION_SERVER_CLIENT_CA_FILE="")

    @pytest.mark.short
    def test_machines_change_while_the_api_server_is_down(self, kubernetes, node):
        pods = node.names(DATAPLANES) - {"db.shop"}
        kubernetes.api_server.kill()
        wait_until(lambda: "kubernetes-unreachable" in node.fetch("/_check"))
        add_machine(node, "billing-1")
        node.fetch(f"{DATAPLANES}/db.shop", "DELETE")
        assert node.names(DATAPLANES) == {*pods, "billing-1"}
        assert stored_timeout(node) == "4s"

    def test_the_mirror_catches_up_when_the_api_server_is_back(self, kubernetes, api, node):
        kubernetes.start_api_server()
        wait_until_equal(lambda: api.names(f"{KUMA}/namespaces/{SYSTEM}/dataplanes"), {"billing-1"})
        api.patch(f"{TIMEOUTS}/slow", {"spec": timeout_spec("5s")})
        wait_until_equal(lambda: stored_timeout(node), "5s")
        wait_until(lambda: "kubernetes-unreachable" not in node.fetch("/_check"))

    def test_another_cluster_changes_nothing_until_confirmed(self, kubernetes, api, node, peers):
        def confirm(uid):
            annotation = f"ikada.io/replaces-cluster={uid}"
            kubernetes.kubectl("annotate", "--overwrite", "namespace", SYSTEM, annotation)

        former = api.get(f"{CORE}/namespaces/kube-system")["metadata"]["uid"]
        kubernetes.recreate()
        install_crds_and_roles(kubernetes)
        # The running nodes keep the token of the lost account. They read the new one at a start.
        kubernetes.kubeconfig_of(SYSTEM, ACCOUNT)
        install_webhooks(kubernetes)
        for member in (node, *peers):
            member.kill()
        for member in (node, *peers):
            member.launch()
        advice = f"ikada.io/replaces-cluster={former}"
        wait_until(lambda: advice in events(api, "default", "AnotherCluster"))

        confirm("yes")
        wait_until(lambda: makes_no_calls(api))
        wait_until(lambda: "kubernetes-held" in node.fetch("/_check"))
        assert node.names(DATAPLANES) == {"web-1.shop", "web-2.shop", "billing-1"}
        assert stored_timeout(node) == "5s"
        assert not api.names(f"{KUMA}/dataplanes")
        assert "url" not in api.get(WEBHOOKS[0])["webhooks"][0]["clientConfig"]

        certificate = f"{MESH}/secrets/default.ca-builtin-cert-ca"
        before = node.get(certificate)["data"]
        mesh = custom("Mesh", "default", mtls_spec())
        unvalidated_client(kubernetes).post(f"{KUMA}/meshes", mesh)
        confirm(former)
        wait_until_equal(lambda: node.names(DATAPLANES), {"billing-1"})
        wait_until_equal(lambda: node.names("/meshes"), {"default"})
        wait_until_equal(lambda: api.names(f"{KUMA}/dataplanes"), {"billing-1"})
        assert node.get(certificate)["data"] == before

    def test_a_new_zone_mirrors_what_its_global_sends(self, kubernetes, api, node, peers):
        def is_policy_mirrored():
            names = api.names(f"{KUMA}/namespaces/{SYSTEM}/meshtimeouts")
            return any(name.startswith("shared-") for name in names)

        for member in (node, *peers):
            member.kill()
        kds_port = free_port()
        global_cp = KubernetesNode(
            kubernetes,
            "global",
            MODE="global",
            MULTIZONE_GLOBAL_KDS_AUTH_TYPE="none",
            MULTIZONE_GLOBAL_KDS_GRPC_PORT=kds_port,
            MULTIZONE_GLOBAL_KDS_TLS_ENABLED="false",
        )
        global_cp.start()
        mesh = {"type": "Mesh", "name": "all", "skipCreatingInitialPolicies": ["*"], **mtls_spec()}
        policy = resource("MeshTimeout", "shared", timeout_spec("9s"), "all")
        global_cp.apply(mesh, policy)
        KubernetesNode(
            kubernetes,
            "east",
            MULTIZONE_ZONE_NAME="east",
            MULTIZONE_ZONE_GLOBAL_ADDRESS=f"grpc://127.0.0.1:{kds_port}",
        ).start()
        wait_until(lambda: "all" in api.names(f"{KUMA}/meshes"))
        wait_until(is_policy_mirrored)
        assert api.names(SECRETS) <= {"admin-user-token", "ikada-control-plane-join"}

        add_namespace(api, "shop", INJECTED | {"kuma.io/mesh": "all"})
        wait_until(lambda: api.post(TIMEOUTS, timeout_in("all", "local")), "the webhooks answer")
        with pytest.raises(Failure, match="GLOBAL"):
            api.post(f"{KUMA}/meshes", custom("Mesh", "own", {}))
        api.post(PODS, pod("web-1", "web"))
        set_status(api, "shop", "web-1", "10.90.1.2")
        wait_until(lambda: global_cp.names("/meshes/all/dataplanes"))
        wait_until_equal(lambda: len(global_cp.names("/meshes/all/meshtimeouts")), 2)

        global_cp.delete(policy)
        wait_until(lambda: not is_policy_mirrored())
        wait_until(lambda: makes_no_calls(api))
