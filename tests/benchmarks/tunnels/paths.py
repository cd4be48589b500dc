"""A global, a zone in the cloud, and a zone in a site for each path. Each has one real node.

One client in the cloud calls the same server in each site. The nodes all run in the cloud.
"""

import enum
import itertools
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from tests.system.harness import (
    Json,
    Node,
    Process,
    Zones,
    allow_all,
    dataplane,
    fetch,
    inbound,
    installed_mesh,
    wait_until,
)

from .proxies import CLOSED, INGRESS_PORT, Ingress, SiteProxy, advertised, process_tree
from .sites import CLOUD, Site, network_of
from .ssh import ReverseForward
from .web import start_nginx

NGINX_PORT = 8080
IPERF_PORT = 5201
SIGNING_KEY = "/meshes/default/secrets/dataplane-token-signing-key-default-1"
_outbound_ports = itertools.count(7001)


class Service(enum.IntEnum):
    """The server's ports in the mesh."""

    # nginx. All requests share one HTTP/2 connection between the sidecars.
    HTTP = 81
    # nginx. Each connection of the client is one between the sidecars.
    TCP = 82
    # iperf3.
    BULK = 83


@dataclass(frozen=True, eq=False)
class CallPath:
    name: str
    client: SiteProxy
    # The client's outbound ports.
    ports: dict[Service, int]
    # The sites whose links it crosses.
    sites: list[Site]
    # The ingresses and the server's sidecar.
    proxies: list[SiteProxy]
    # Returns the processes that a path to an open ingress does without.
    carriers: Callable[[], list[int]] = list

    def pids(self) -> list[int]:
        """Returns all processes between the client and the server."""
        trees = (process_tree(proxy.pid) for proxy in (self.client, *self.proxies))
        return list({*self.carriers(), *itertools.chain(*trees)})

    def url(self, service: Service) -> str:
        return f"http://127.0.0.1:{self.ports[service]}/"

    def wait_until_calls_pass(self) -> None:
        def answers() -> bool:
            return all(fetch(self.url(service)) for service in (Service.HTTP, Service.TCP))

        with network_of(self.client.site):
            wait_until(answers, f"calls pass: {self.name}")


def add_outbounds(client: SiteProxy, zone: str) -> dict[Service, int]:
    ports = dict(zip(Service, _outbound_ports))
    labels = {"kuma.io/display-name": "server", "kuma.io/zone": zone}
    for service, port in ports.items():
        backend = {"kind": "MeshService", "labels": labels, "port": service}
        client.dataplane["networking"]["outbound"].append({"port": port, "backendRef": backend})
    return ports


class PathsMesh:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.proxies: list[SiteProxy] = []
        self.zones = Zones(Node(folder, "global"))
        self.zones.start_global()
        self.zones.global_cp.apply(installed_mesh(), allow_all())

        self.cloud_ingress = self._ingress("cloud", None, advertised(CLOUD))
        self.client = self._client("cloud", None)
        self.open = self._open_path()
        self.tunnel = self._tunnel_path()
        self.ssh = self._ssh_path()
        self.closed_to_closed = self._relayed_path()

        for proxy in self.proxies:
            proxy.launch()
        for path in (self.open, self.ssh, self.tunnel, self.closed_to_closed):
            path.wait_until_calls_pass()

    def _open_path(self) -> CallPath:
        site = Site(self.folder, "open")
        proxies = [self._ingress(site.name, site, advertised(site.address)), self._server(site)]
        ports = add_outbounds(self.client, site.name)
        return CallPath("Open ingress", self.client, ports, [site], proxies)

    def _tunnel_path(self) -> CallPath:
        site = Site(self.folder, "closed")
        cloud = self.cloud_ingress
        closed = self._ingress(site.name, site, CLOSED)
        proxies = [cloud, closed, self._server(site)]
        ports = add_outbounds(self.client, site.name)

        def carriers() -> list[int]:
            return [cloud.tunnel_pid(), cloud.envoy_pid(), closed.tunnel_pid()]

        return CallPath("Tunnel", self.client, ports, [site], proxies, carriers)

    def _ssh_path(self) -> CallPath:
        site = Site(self.folder, "behind-ssh")
        forward = ReverseForward(self.folder, site, INGRESS_PORT)
        entrance = advertised("127.0.0.1", forward.port)
        proxies = [self._ingress(site.name, site, entrance), self._server(site)]
        ports = add_outbounds(self.client, site.name)
        return CallPath("`ssh -R`", self.client, ports, [site], proxies, forward.pids)

    def _relayed_path(self) -> CallPath:
        site = Site(self.folder, "also-closed")
        proxies = [self._ingress(site.name, site, CLOSED), *self.tunnel.proxies]
        client = self._client(site.name, site)
        ports = add_outbounds(client, "closed")
        sites = [site, *self.tunnel.sites]
        return CallPath("From a closed zone, over two links", client, ports, sites, proxies)

    def _ingress(self, zone: str, site: Site | None, entrance: Json) -> Ingress:
        """Starts the zone too."""
        node = self.zones.add(zone)
        self.zones.wait_for_sync(zone, SIGNING_KEY)
        ingress = Ingress(node, site, entrance, issuer=self.zones.global_cp)
        self.proxies.append(ingress)
        return ingress

    def _sidecar(self, zone: str, site: Site | None, role: str, inbounds: list[Json]) -> SiteProxy:
        address = site.address if site else CLOUD
        definition = dataplane(f"{zone}-{role}", address, inbounds, outbound=[])
        sidecar = SiteProxy(self.zones.zones[zone], site, definition)
        self.proxies.append(sidecar)
        return sidecar

    def _client(self, zone: str, site: Site | None) -> SiteProxy:
        return self._sidecar(zone, site, "client", [inbound("client", 80, servicePort=9)])

    def _server(self, site: Site) -> SiteProxy:
        start_nginx(self.folder, site, "127.0.0.1", NGINX_PORT)
        command = ("iperf3", "--server", "--bind=127.0.0.1", f"--port={IPERF_PORT}")
        with site.network():
            Process(self.folder, f"{site.name}-iperf", *command).launch()

        def served(service: Service, protocol: str, port: int) -> Json:
            local = {"serviceAddress": "127.0.0.1", "servicePort": port}
            return inbound("server", service, protocol) | local

        inbounds = [
            served(Service.HTTP, "http", NGINX_PORT),
            served(Service.TCP, "tcp", NGINX_PORT),
            served(Service.BULK, "tcp", IPERF_PORT),
        ]
        return self._sidecar(site.name, site, "server", inbounds)
