"""A standby zone that is cut off does not keep calls from a local instance that works again."""

import contextlib
import functools
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.system.harness import (
    HUB,
    Node,
    Sidecar,
    Zones,
    allow_all,
    free_port,
    installed_mesh,
    paused,
    resource,
    run,
    wait_until,
)

from .load import Load
from .mesh import NODE_SETTINGS, PORT, SETUP_SECONDS, Instance, Mesh, Service
from .servers import Database, HttpApp

pytestmark = pytest.mark.sandbox

SIGNING_KEY = "/meshes/default/secrets/dataplane-token-signing-key-default-1"
INGRESS_PORT = 10001
OUTAGE_SECONDS = 20
# The status with which each service answers the sidecar's probes.
PROBE_STATUS = {"plain": 200, "rejects": 500}


def start_ingress(zones: Zones, node: Node) -> None:
    networking = {
        "address": HUB,
        "port": INGRESS_PORT,
        "advertisedAddress": HUB,
        "advertisedPort": INGRESS_PORT,
        "admin": {"port": free_port()},
    }
    definition = {"type": "ZoneIngress", "name": "ingress", "networking": networking}
    flags = ["--proxy-type=ingress", "--dataplane-token-file=token"]
    ingress = Sidecar(node, definition, *flags, with_token=False)
    claims = ["--zone", node.name, "--scope=ingress", "--valid-for=24h"]
    ingress.token.write_text(zones.global_cp.ctl("generate", "zone-token", *claims))
    ingress.start()


def add_failover(zones: Zones, mesh: Mesh, name: str) -> Service:
    spec = {
        "selector": {"meshService": {"matchLabels": {"kuma.io/display-name": name}}},
        "ports": [{"port": PORT, "appProtocol": "http"}],
    }
    zones.global_cp.apply(resource("MeshMultiZoneService", name, spec))
    return Service(mesh.client, name, "mzsvc")


def test_a_local_instance_gets_calls_soon_after_it_works_again(hub, folder):
    zones = Zones(Node(folder, "global", **NODE_SETTINGS))
    zones.start_global()
    zones.global_cp.apply(installed_mesh(), allow_all())
    for zone in ("local", "standby"):
        zones.add(zone, **NODE_SETTINGS)
        zones.wait_for_sync(zone, SIGNING_KEY)
    standby = zones.zones["standby"]
    start_ingress(zones, standby)
    mesh = Mesh(zones.zones["local"])

    database = Database()
    servers = {}
    services = {}
    for name, probe_status in PROBE_STATUS.items():
        remote = Instance(standby, f"{name}-standby", name, "http")
        HttpApp(remote)
        remote.launch()
        [local] = mesh.add(name, 1)
        servers[name] = HttpApp(local, database.responder(probe_status))
        mesh.start(name, [local])
        services[name] = add_failover(zones, mesh, name)

    for name, service in services.items():
        servers[name].stop()
        wait_until(service.answering_instance, "the standby answers", timeout=SETUP_SECONDS)
        servers[name].start()

    with contextlib.ExitStack() as stack, ThreadPoolExecutor(len(servers)) as pool:
        loads = {}
        for name, service in services.items():
            send = functools.partial(service.answering_instance, "/orders")
            loads[name] = stack.enter_context(Load(send))
            loads[name].wait_for_shares([servers[name].instance])

        stack.enter_context(paused(standby.pid))
        run("iptables", "-A", "INPUT", "-p", "tcp", "--dport", INGRESS_PORT, "-j", "DROP")
        database.is_up = False
        time.sleep(OUTAGE_SECONDS)
        servers["rejects"].instance.wait_until_not_ready()
        database.is_up = True

        waits = {
            name: pool.submit(load.wait_for_shares, [servers[name].instance])
            for name, load in loads.items()
        }
        for name, wait in waits.items():
            print(f"{name}: the local instance has the calls after {wait.result():.1f} s")
