"""Gives Services of the type LoadBalancer their addresses, as a cloud would.

kube-proxy forwards these addresses, which exist only in the sandbox.
"""

import contextlib
import json
import threading
import time
from http.client import HTTPException
from ipaddress import IPv4Network, ip_address

from .kubernetes import Kubernetes
from .programs import ip
from .resources import Json
from .sandbox import require_sandbox
from .waiting import Failure

AUTOMATIC = IPv4Network("10.93.0.0/16")
# A Service may ask for one of these by `loadBalancerIP`. If it asks for another, it gets none.
RESERVED = IPv4Network("10.94.0.0/24")
# Without a version, a watch fails on an etcd that does not report its progress.
WATCH = "/api/v1/services?watch=1&resourceVersion=0"


class LoadBalancer:
    def __init__(self, kubernetes: Kubernetes) -> None:
        self.kubernetes = kubernetes
        self.api = kubernetes.client()
        self.addresses_by_uid: dict[str, str] = {}

    def start(self) -> None:
        """Assigns addresses until the sandbox ends."""
        require_sandbox()
        ip(f"route add {AUTOMATIC} dev pods", f"route add {RESERVED} dev pods")
        threading.Thread(target=self._watch, daemon=True).start()

    def _watch(self) -> None:
        while True:
            # Each watch begins with all Services, so it repeats a write that has failed.
            with (
                contextlib.suppress(OSError, HTTPException, Failure),
                self.kubernetes.client().open("GET", WATCH) as events,
            ):
                for event in map(json.loads, events):
                    if event["type"] in ("ADDED", "MODIFIED"):
                        self._assign(event["object"])
            time.sleep(1)

    def _assign(self, service: Json) -> None:
        if service["spec"]["type"] != "LoadBalancer":
            return
        wanted = self._addresses_of(service)
        ingress = service["status"]["loadBalancer"].get("ingress", [])
        if [one.get("ip") for one in ingress] != wanted:
            path = "/api/v1/namespaces/{namespace}/services/{name}".format(**service["metadata"])
            status = {"loadBalancer": {"ingress": [{"ip": address} for address in wanted]}}
            self.api.patch(f"{path}/status", {"status": status})

    def _addresses_of(self, service: Json) -> list[str]:
        if requested := service["spec"].get("loadBalancerIP"):
            return [requested] if ip_address(requested) in RESERVED else []
        unused = str(AUTOMATIC[len(self.addresses_by_uid) + 1])
        return [self.addresses_by_uid.setdefault(service["metadata"]["uid"], unused)]
