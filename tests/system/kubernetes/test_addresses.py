"""Where a sidecar sends connections to ClusterIPs, to other addresses and to the API server."""

import json
import subprocess
import sys
from http.client import HTTPException
from pathlib import Path

import pytest

from tests.system.harness import (
    Json,
    Kubernetes,
    Node,
    Process,
    fetch,
    ip,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.kubernetes import API_SERVER

from .objects import KUMA
from .simulated_pod import HTTP_SERVER, SimulatedPod

pytestmark = pytest.mark.sandbox

MESH = f"{KUMA}/meshes/paths"
# Both addresses are in the range of Services. Only the first belongs to one.
UNUSED = "10.96.0.100"
OUTSIDE = "10.96.250.1"
# This client opens its connection first, and sends its request when it has read a line.
CLIENT = """import socket, sys
connection = socket.create_connection((sys.argv[1], 80))
input()
connection.sendall(b"GET /none HTTP/1.1\\r\\nhost: web\\r\\n\\r\\n")
print(connection.recv(12).decode())"""


def has_outbound(node: Node, address: str) -> bool:
    configs = node.get("/meshes/paths/dataplanes/web-1.paths/xds")["configs"]
    return f"outbound:{address}:80" in json.dumps(configs)


def load_counts(web: SimulatedPod) -> Json:
    return dict(json.loads(fetch(f"http://{web.address}:9902/services")))


@pytest.fixture(scope="module")
def web(kubernetes: Kubernetes, node: Node) -> SimulatedPod:
    ip(f"addr add {OUTSIDE}/32 dev lo")
    Process(kubernetes.folder, "outside", *HTTP_SERVER, "--bind", OUTSIDE, 8081).launch()
    started = SimulatedPod(kubernetes, "paths")
    started.add_service("unused", clusterIP=UNUSED)
    # Both give the Pod's address a listener on the same port.
    for name in ("first", "second"):
        started.add_service(name, clusterIP="None")
    started.start()
    return started


@pytest.mark.scenario
class TestAddresses:
    def test_only_a_called_service_has_an_outbound(self, node, web):
        assert has_outbound(node, web.cluster_ip)
        assert not has_outbound(node, UNUSED)

    def test_an_unknown_address_in_the_range_of_services_passes_through(self, web):
        wait_until_equal(lambda: web.curl(f"http://{OUTSIDE}:8081"), 200)

    def test_a_first_connection_loads_its_service_and_survives_a_new_one(self, node, web):
        before = load_counts(web)
        assert before["catalogue"]
        command = [*web.enter, sys.executable, "-c", CLIENT, UNUSED]
        held = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        wait_until(lambda: has_outbound(node, UNUSED))
        assert load_counts(web)["loadsByConnection"] == before["loadsByConnection"] + 1
        address = web.add_service("late")
        wait_until_equal(lambda: web.call(address), 404)
        assert held.communicate("\n")[0].strip() == "HTTP/1.1 404"

    def test_a_pod_without_a_headless_service_is_called_at_its_address(self, kubernetes, web):
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        other = SimulatedPod(kubernetes, "paths", "other")
        other.start()

        wait_until_equal(lambda: web.call(f"{other.address}:8080"), 404)

        with pytest.raises((OSError, HTTPException)):
            other.get(8080, "/")
        other.application.kill()
        other.sidecar.stop()

    def test_the_api_server_is_reached_without_passthrough(self, api, web):
        api.patch(MESH, {"spec": {"networking": {"outbound": {"passthrough": False}}}})
        wait_until_equal(lambda: web.curl(f"http://{OUTSIDE}:8081"), 0)
        wait_until_equal(lambda: web.curl(f"{API_SERVER}/livez"), 200)

    @pytest.mark.parametrize("mode", ["Everywhere", "Disabled"])
    def test_a_new_cluster_ip_is_reached_in_each_mode(self, api, web, mode):
        api.patch(MESH, {"spec": {"meshServices": {"mode": mode}}})
        address = web.add_service(mode.lower())
        wait_until_equal(lambda: web.call(address), 404)

    def test_an_earlier_cluster_ip_is_reached_without_mesh_services(self, node, web):
        assert not node.names("/meshes/paths/meshservices")
        assert web.call(web.cluster_ip) == 404

    def test_envoy_has_rejected_nothing(self, web):
        assert "rejected" not in web.sidecar.log.read_text()
