"""Tests where the connections of a real sidecar go: to ClusterIPs in and outside the mesh, and to
the API server.
"""

import json
import subprocess
import sys

from cluster import API_SERVER, Cluster, Json, run, until
from outside import CORE, KUMA, Kube, Node
from sidecar import Pod, add_mesh

OUTSIDE = "10.96.250.1"
# This client opens its connection first, and sends its request when it has read a line.
CLIENT = """import socket, sys
connection = socket.create_connection((sys.argv[1], 80))
input()
connection.sendall(b"GET /none HTTP/1.1\\r\\nhost: web\\r\\n\\r\\n")
print(connection.recv(12).decode())"""


def lead_through_the_mesh_or_past_it(cluster: Cluster, kube: Kube, node: Node) -> None:
    def add_service(name: str, **spec: object) -> str:
        whole = {
            "selector": {"app": "web"},
            "ports": [{"port": 80, "targetPort": 8080, "appProtocol": "http"}],
        } | spec
        return str(
            kube(
                "POST",
                f"{CORE}/namespaces/paths/services",
                {"metadata": {"name": name}, "spec": whole},
            )["spec"]["clusterIP"]
        )

    def change_mesh(spec: Json) -> None:
        kube("PATCH", f"{KUMA}/meshes/paths", {"spec": spec})

    def answers(url: str) -> bool:
        return (
            subprocess.run(
                [
                    *web.enter,
                    "curl",
                    "-so/dev/null",
                    "--max-time",
                    "60",
                    "--cacert",
                    cluster.ca,
                    url,
                ],
                check=False,
            ).returncode
            == 0
        )

    def listeners() -> str:
        return json.dumps(node("GET", "/meshes/paths/dataplanes/web-1.paths/xds")["configs"])

    add_mesh(kube, "paths", {"type": "builtin"})
    unused = add_service("unused")
    # Both give the Pod's address a listener on the same port.
    for name in ("first", "second"):
        add_service(name, clusterIP="None")
    run("ip", "addr", "add", f"{OUTSIDE}/32", "dev", "lo")
    cluster.spawn(
        "outside",
        sys.executable,
        "-m",
        "http.server",
        "--directory=/dev/pts",
        "--bind",
        OUTSIDE,
        "8081",
    )
    web = Pod(cluster, kube, "paths", 9)
    web.start()
    assert (
        f"outbound:{web.service}:80" in listeners() and f"outbound:{unused}:80" not in listeners()
    )
    until(
        "an address in the range of Services passes through",
        lambda: answers(f"http://{OUTSIDE}:8081"),
    )

    held = subprocess.Popen(
        [*web.enter, sys.executable, "-c", CLIENT, unused],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    until("the first connection loads its service", lambda: f"outbound:{unused}:80" in listeners())
    late = add_service("late")
    until("a new Service is reached", lambda: web.call(late) == "404")
    assert held.communicate("\n")[0].strip() == "HTTP/1.1 404"

    change_mesh({"networking": {"outbound": {"passthrough": False}}})
    until(
        "that address is closed without passthrough", lambda: not answers(f"http://{OUTSIDE}:8081")
    )
    until("the API server is still reached", lambda: answers(f"{API_SERVER}/livez"))

    for mode in ("Everywhere", "Disabled"):
        change_mesh({"meshServices": {"mode": mode}})
        address = add_service(mode.lower())
        until(f"a ClusterIP is reached in the mode {mode}", lambda: web.call(address) == "404")  # noqa: B023
    assert not node.names("/meshes/paths/meshservices") and web.call(web.service) == "404"
    assert "rejected" not in web.log(), web.log()
    web.stop()
    cluster.kill("outside")
