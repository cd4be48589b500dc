"""The workloads of a zone on VMs, whose control plane is Kuma or Ikada.

`web` answers with its zone's name. The permission allows `client` and the gateway `edge`, and
denies `stranger`. Only `guest` is allowed and denied in turn, to show that changes arrive.
"""

from dataclasses import dataclass

from tests.system.harness import (
    HUB,
    Json,
    Machine,
    Node,
    Server,
    Sidecar,
    dataplane,
    free_port,
    inbound,
    kuma_mesh,
    mesh_gateway,
    resource,
    wait_until,
)

from .kuma_dp import use_kuma_dp
from .kumactl import StockKumactl
from .vm_calls import DENIED, ExpectedCall


def mesh_without_retries(mesh_services: str) -> Json:
    """A retry would hide a failed call."""
    return kuma_mesh(
        meshServices={"mode": mesh_services}, skipCreatingInitialPolicies=["MeshRetry"]
    )


def permission(*more_clients: str) -> Json:
    allowed = [
        {
            "targetRef": {"kind": "MeshSubset", "tags": {"kuma.io/service": service}},
            "default": {"action": "Allow"},
        }
        for service in ("client", "edge", *more_clients)
    ]
    return resource("MeshTrafficPermission", "clients", {"from": allowed})


def mesh_with_identity() -> list[Json]:
    """Returns a mesh without `mtls`, and a MeshIdentity whose CA the control plane generates."""
    mesh = mesh_without_retries("Exclusive")
    del mesh["mtls"]
    bundled = {
        "autogenerate": {"enabled": True},
        "insecureAllowSelfSigned": True,
        "meshTrustCreation": "Enabled",
    }
    spec = {
        "selector": {"dataplane": {"matchLabels": {}}},
        "spiffeID": {"trustDomain": "apps.test", "path": '/{{ label "app" }}'},
        "provider": {"type": "Bundled", "bundled": bundled},
    }
    return [mesh, resource("MeshIdentity", "apps", spec)]


def identity_permission(*more_clients: str) -> Json:
    allowed = [
        {"spiffeID": {"type": "Exact", "value": f"spiffe://apps.test/{app}"}}
        for app in ("client", "edge", *more_clients)
    ]
    return resource(
        "MeshTrafficPermission", "clients", {"rules": [{"default": {"allow": allowed}}]}
    )


@dataclass(frozen=True)
class WebOutbound:
    """A way to name the service `web` of a zone in a Dataplane's outbound."""

    fields: Json
    answer: str


class VmZone:
    """Its proxies run kuma-dp if `is_stock`, and otherwise ikada-dp."""

    def __init__(self, node: Node, name: str = "default", *, is_stock: bool = True) -> None:
        self.node = node
        self.name = name
        self.is_stock = is_stock
        self.proxies: list[Sidecar] = []
        self.service = f"web-{name}"
        self.web_port = free_port()
        self.app = Server(lambda _: (200, name))
        self.answer = f"200 {name}"

        labels = {"kuma.io/display-name": self.service, "kuma.io/zone": name}
        reference = {"kind": "MeshService", "labels": labels, "port": self.web_port}
        self.by_reference = WebOutbound({"backendRef": reference}, self.answer)
        self.by_tag = WebOutbound({"tags": {"kuma.io/service": self.service}}, self.answer)

    def launch(self, proxy: Sidecar) -> Sidecar:
        if self.is_stock:
            use_kuma_dp(proxy)
        proxy.launch()
        self.proxies.append(proxy)
        return proxy

    def new_sidecar(self, name: str, inbounds: list[Json], **networking: object) -> Sidecar:
        admin = {"port": free_port()}
        described = dataplane(f"{name}-{self.name}", HUB, inbounds, admin=admin, **networking)
        described["labels"] = {"app": name}
        # A zone can issue the token only once it has the mesh's signing key.
        return wait_until(lambda: Sidecar(self.node, described), "the zone issues a token")

    def app_inbound(self, service: str, port: int) -> Json:
        return inbound(service, port, serviceAddress="127.0.0.1", servicePort=self.app.port)

    def start_web(self) -> Sidecar:
        return self.launch(self.new_sidecar("web", [self.app_inbound(self.service, self.web_port)]))

    def new_client(self, service: str, *targets: WebOutbound) -> list[ExpectedCall]:
        """Returns the calls of a proxy that has a token, and is not yet launched."""
        by_port = {free_port(): target for target in targets}
        outbounds = [{"port": port} | target.fields for port, target in by_port.items()]
        proxy = self.new_sidecar(
            service, [self.app_inbound(service, free_port())], outbound=outbounds
        )
        return [
            ExpectedCall(
                proxy,
                "127.0.0.1",
                port,
                DENIED if service == "stranger" else target.answer,
                is_by_tag="tags" in target.fields,
            )
            for port, target in by_port.items()
        ]

    def start_client(self, service: str, *targets: WebOutbound) -> list[ExpectedCall]:
        calls = self.new_client(service, *targets)
        self.launch(calls[0].client)
        return calls

    def start_machine(self) -> Machine:
        """Starts a `client` with a transparent proxy."""
        machine = Machine(self.node, "machine")
        machine.dataplane["labels"] = {"app": "client"}
        self.launch(machine)
        machine.wait_until_ready()
        return machine

    def call_by_name(self, machine: Machine, host: str, port: int) -> ExpectedCall:
        """The call keeps its virtual IP, as an application that caches DNS answers does."""
        address = wait_until(lambda: machine.resolve(host), f"{host} has an address")
        return ExpectedCall(machine, address, port, self.answer)

    def start_gateway(self, target: WebOutbound) -> ExpectedCall:
        port = free_port()
        backend = target.fields.get("backendRef", {"kind": "MeshService", "name": self.service})
        rule = {
            "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
            "default": {"backendRefs": [backend]},
        }
        route = {
            "targetRef": {"kind": "MeshGateway", "name": "edge"},
            "to": [{"targetRef": {"kind": "Mesh"}, "rules": [rule]}],
        }
        StockKumactl(self.node).apply(
            mesh_gateway("edge", {"port": port, "protocol": "HTTP"}),
            resource("MeshHTTPRoute", "edge", route),
        )

        builtin = {"type": "BUILTIN", "tags": {"kuma.io/service": "edge"}}
        proxy = self.launch(self.new_sidecar("edge", [], gateway=builtin))
        return ExpectedCall(proxy, HUB, port, target.answer)

    def start_ingress(self, global_ctl: StockKumactl) -> None:
        port = free_port()
        networking = {
            "address": HUB,
            "port": port,
            "advertisedAddress": HUB,
            "advertisedPort": port,
            "admin": {"port": free_port()},
        }
        ingress = {"type": "ZoneIngress", "name": f"ingress-{self.name}", "networking": networking}
        proxy = Sidecar(self.node, ingress, "--proxy-type=ingress", with_token=False)

        command = f"generate zone-token --zone={self.name} --scope=ingress --valid-for=24h"
        proxy.token.write_text(global_ctl.run(command))
        proxy.command.append(f"--dataplane-token-file={proxy.token}")
        key = "/global-secrets/zone-token-signing-public-key-1"
        wait_until(lambda: self.node.get(key), f"{self.name} can verify the token")
        self.launch(proxy)
