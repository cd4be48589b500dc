"""The mesh of the Install page, and what several scenarios do to a mesh."""

import json
from dataclasses import dataclass

from tests.system.harness import (
    Json,
    resource,
    wait_until_equal,
)
from tests.system.harness.systemd import (
    POLL_INTERVAL,
    SystemdMachine,
    in_parallel,
)
from tests.system.harness.waiting import TIMEOUT

from .load import start_application
from .site import Site, whole_machine_flag

WEB = "web.svc.mesh.local:8080"
CLOUD_WEB = "web.svc.cloud.mesh.local:8080"
EAST_WEB = "web.svc.east.mesh.local:8080"


@dataclass(frozen=True)
class Mesh:
    nodes: list[SystemdMachine]
    web: SystemdMachine
    app: SystemdMachine


def start_mesh(site: Site, packages: str = "packages") -> Mesh:
    *nodes, web, app = site.network.add("cp-1", "cp-2", "cp-3", "web-1", "app-1")
    site.install(nodes, [web, app], packages)
    start_application(web)
    start_application(app, "app")
    page = site.install_page(packages)
    site.follow(page, "Start the mesh", for_clients=True)
    app.wait_for(f"curl -sf --max-time 10 {WEB}")
    expected = "hello from web-1" if packages == "released" else ": REACHED"
    assert expected in site.follow(page, "Verify")
    wait_until_healthy(nodes)
    return Mesh(nodes, web, app)


def start_node_and_client(site: Site, *others: str) -> list[SystemdMachine]:
    """Returns a node, a client in its mesh, and the others, on which nothing is installed yet."""
    machines = site.network.add("cp-1", "app-1", *others)
    node, app, *rest = machines
    site.install([node], [app])
    site.download(rest)
    site.command(node, "ikada-cp init")
    join(site, node, "app", app)
    return machines


def join(
    site: Site, node: SystemdMachine, service: str, *machines: SystemdMachine, flags: str = ""
) -> None:
    """Enrolls a service on a node, and starts its sidecar for the whole of each machine."""
    site.command(node, f"ikadactl enroll {service} --port 8080/http")
    command = f"ikada-dp join TOKEN --transparent-proxy {whole_machine_flag(machines[0])} {flags}"
    in_parallel(lambda one: site.command(one, command), machines)


def shorten_drain(machine: SystemdMachine, seconds: int) -> None:
    """Call this before the machine joins."""
    setting = f"[Service]\nEnvironment=KUMA_DATAPLANE_DRAIN_TIME={seconds}s"
    machine.write("/etc/systemd/system/ikada-dp@.service.d/drain.conf", setting)
    machine.run("systemctl daemon-reload")


def add_web_instance(site: Site, node: SystemdMachine, packages: str = "packages") -> None:
    """Adds the machine web-2."""
    [second] = site.network.add("web-2")
    site.install([], [second], packages)
    start_application(second)
    join(site, node, "web", second, flags="--application-unit web")


def apply_policy(node: SystemdMachine, kind: str, service: str, spec: Json) -> None:
    """Writes the policy `change` for the proxies of a service."""
    target = {"targetRef": {"kind": "Dataplane", "labels": {"app": service}}}
    node.write("policy.json", json.dumps(resource(kind, "change", target | spec)))
    node.run("ikadactl apply -f policy.json")


def set_mtls_mode(site: Site, node: SystemdMachine, mode: str) -> None:
    mesh = json.loads(node.run("ikadactl get mesh default -o json"))
    mesh["mtls"]["backends"][0]["mode"] = mode
    node.write("mesh.json", json.dumps(mesh))
    site.command(node, "ikadactl apply -f mesh.json --wait")


def registered(node: SystemdMachine) -> dict[str, str]:
    """Returns the address of each Dataplane."""
    items = json.loads(node.run("ikadactl get dataplanes -o json"))["items"]
    return {item["name"]: item["networking"]["address"] for item in items}


def wait_until_registered(
    node: SystemdMachine, addresses: dict[str, str], timeout: float = TIMEOUT
) -> None:
    what = "exactly these Dataplanes exist"
    wait_until_equal(
        lambda: registered(node), addresses, what, timeout=timeout, interval=POLL_INTERVAL
    )


def wait_until_online(node: SystemdMachine, proxies: int) -> None:
    node.wait_for(f"test $(ikadactl inspect dataplanes | grep -c Online) = {proxies}")


def wait_for_streams(node: SystemdMachine, count: int) -> None:
    """An insight could still show a connection from before the node's restart."""
    node.wait_for(f"curl -s localhost:5680/metrics | grep '^xds_streams_active.* {count}$'")


def wait_until_healthy(nodes: list[SystemdMachine], voters: int = 3) -> None:
    nodes[0].wait_for(f"ikadactl cluster status --check | grep '{voters} of {voters} voters'")
    for node in nodes:
        node.wait_for("systemctl --quiet is-active ikada-cp")
