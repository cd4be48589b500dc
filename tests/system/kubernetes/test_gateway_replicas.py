"""A gateway's Deployment and Service have what its instance sets, and keep what others set."""

import secrets
from dataclasses import dataclass

import pytest

from tests.system.harness import Kubernetes, wait_until, wait_until_equal
from tests.system.harness.kubernetes import ApiClient

from . import chart
from .control_plane import KubernetesNode, install_crds_and_roles
from .objects import CORE, KUMA, custom

pytestmark = [pytest.mark.sandbox, pytest.mark.usefixtures("node")]

INSTANCES = f"{KUMA}/namespaces/default/meshgatewayinstances"
SERVICES = f"{CORE}/namespaces/default/services"
DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"


@pytest.fixture(scope="module")
def node(kubernetes: Kubernetes) -> KubernetesNode:
    values = "--set=gateways.enabled=true"
    install_crds_and_roles(kubernetes, values)
    roles = chart.render("--show-only=templates/gateways.yaml", values)
    kubernetes.kubectl("create", "-f-", stdin=roles)
    started = KubernetesNode(kubernetes, RUNTIME_KUBERNETES_DEPLOY_GATEWAYS="true")
    started.start()
    wait_until(lambda: started.get("/meshes/default"), "the default mesh exists")
    return started


@dataclass
class DeployedGateway:
    api: ApiClient
    name: str

    def replicas(self) -> int:
        return int(self.api.get(f"{DEPLOYMENTS}/{self.name}")["spec"]["replicas"])

    def scale(self, replicas: int) -> None:
        """Makes an autoscaler's write."""
        self.api.patch(f"{DEPLOYMENTS}/{self.name}/scale", {"spec": {"replicas": replicas}})

    def edit(self, **spec: object) -> None:
        """Changes the instance, and waits until the controller has applied the Deployment."""
        mark = secrets.token_hex(8)
        spec["podTemplate"] = {"metadata": {"labels": {"edit": mark}}}
        self.api.patch(f"{INSTANCES}/{self.name}", {"spec": spec})
        wait_until(lambda: mark in str(self.api.get(f"{DEPLOYMENTS}/{self.name}")))


@pytest.fixture
def gateway(api: ApiClient) -> DeployedGateway:
    name = f"edge-{secrets.token_hex(4)}"
    spec = {
        "selectors": [{"match": {"kuma.io/service": f"{name}_default_svc"}}],
        "conf": {"listeners": [{"port": 8080, "protocol": "HTTP"}]},
    }
    api.post(f"{KUMA}/meshgateways", custom("MeshGateway", name, spec) | {"mesh": "default"})
    api.post(INSTANCES, custom("MeshGatewayInstance", name, {"serviceType": "ClusterIP"}))
    deployed = DeployedGateway(api, name)
    wait_until_equal(deployed.replicas, 1)
    return deployed


def test_a_gateway_without_replicas_follows_its_autoscaler(gateway):
    gateway.scale(3)
    gateway.edit()

    assert gateway.replicas() == 3


def test_a_fixed_number_is_restored(gateway):
    gateway.edit(replicas=2)
    gateway.scale(5)

    wait_until_equal(gateway.replicas, 2)


def test_lowering_replicas_to_one_scales_down_once_although_another_manager_has_the_field(gateway):
    gateway.scale(3)
    gateway.edit(replicas=3)

    gateway.edit(replicas=1)
    assert gateway.replicas() == 1

    gateway.scale(4)
    gateway.edit()
    assert gateway.replicas() == 4


def test_the_templates_place_the_pods_and_set_the_traffic_policy(api, gateway):
    apart = {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "rack"}]}
    placement = {
        "nodeSelector": {"pool": "edge"},
        "tolerations": [{"operator": "Exists"}],
        "affinity": {"podAntiAffinity": apart},
    }
    api.patch(f"{INSTANCES}/{gateway.name}", {"spec": {"podTemplate": {"spec": placement}}})
    local = {"spec": {"externalTrafficPolicy": "Local"}}
    gateway.edit(serviceType="LoadBalancer", serviceTemplate=local)

    pod = api.get(f"{DEPLOYMENTS}/{gateway.name}")["spec"]["template"]["spec"]
    assert {field: pod[field] for field in placement} == placement
    assert api.get(f"{SERVICES}/{gateway.name}")["spec"]["externalTrafficPolicy"] == "Local"


def test_only_kumas_fields_go_when_the_instance_lacks_them(api, node, gateway):
    path = f"{SERVICES}/{gateway.name}"
    before = api.get(path)["spec"]
    node.stop()
    ports = [*before["ports"], {"name": "81", "port": 81}]
    of_kuma = {"metadata": {"labels": {"kumas": "1"}}, "spec": {"ports": ports}}
    api.patch(f"{path}?fieldManager=kuma-cp", of_kuma)
    api.patch(path, {"metadata": {"labels": {"users": "1"}}})

    node.start()

    wait_until_equal(lambda: api.get(path)["spec"], before)
    assert api.get(path)["metadata"]["labels"] == {"users": "1"}
