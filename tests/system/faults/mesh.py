"""A monitored mesh in which a client calls the service `web` all the time."""

from pathlib import Path

from tests.system.harness import Node, Server, Sidecar, Traffic, dataplane, inbound, resource

from .monitoring import Monitor

APP_PORT = 8000
OUTBOUND_PORT = 8001


def new_sidecar(
    node: Node, name: str, address: str, service: str, folder_name: str = ""
) -> Sidecar:
    """Only the proxies of `web` probe the application."""
    served = inbound(service, 80, servicePort=APP_PORT, serviceAddress="127.0.0.1")
    if service == "web":
        served["serviceProbe"] = {"tcp": {}}
    # An application that answers errors must stay ready, so that it raises only their alert.
    unwatched = "--watch-application=false"
    return Sidecar(node, dataplane(name, address, [served]), unwatched, name=folder_name)


class App(Server):
    def __init__(self, port: int = 0) -> None:
        self.status = 200
        super().__init__(lambda _: (self.status, ""), port)


class Mesh:
    def __init__(self, folder: Path, monitor: Monitor) -> None:
        self.node = Node(
            folder,
            XDS_DATAPLANE_DEREGISTRATION_DELAY="1h",
            XDS_SERVER_DATAPLANE_STATUS_FLUSH_INTERVAL="1s",
            DP_SERVER_HDS_INTERVAL="1s",
        )
        self.node.use_memory_disk()
        monitor.start([self.node], with_proxies=True)
        self.node.start()
        self.web = new_sidecar(self.node, "web", "127.0.0.2", "web")
        self.client = new_sidecar(self.node, "client", "127.0.0.3", "client")
        outbound = {"port": OUTBOUND_PORT, "tags": {"kuma.io/service": "web"}}
        self.client.dataplane["networking"]["outbound"] = [outbound]
        self.app = App(APP_PORT)
        backend = {"type": "Prometheus", "prometheus": {"port": 5670}}
        metrics = resource("MeshMetric", "all", {"default": {"backends": [backend]}})
        self.node.apply(metrics, self.web.dataplane, self.client.dataplane)
        self.web.launch()
        self.client.launch()
        Traffic(f"http://127.0.0.1:{OUTBOUND_PORT}", pause=0.2).start()
        monitor.wait_until_ready(proxies=2)
