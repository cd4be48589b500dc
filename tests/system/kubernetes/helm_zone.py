"""A control plane that runs as the Pods of the Helm chart."""

import contextlib
import itertools
import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

from tests.system.harness import ROOT, Failure, Json, Kubernetes, run, wait_until

from .chart import CHART
from .objects import CORE, SYSTEM, custom, pods_of

NAME = "ikada-control-plane"
ONE_MEMBER = "controlPlane.replicas=1,controlPlane.backups.enabled=false"
LOAD_BALANCER = "10.92.0.1"


def manual_blocks(heading: str) -> list[str]:
    """Returns the shell blocks of a section of the installation page, with its subsections."""
    page = (ROOT / "docs/kubernetes/install.md").read_text()
    section = page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    blocks: list[str] = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
    assert blocks, f"the section {heading!r} has no commands"
    return blocks


def follow_manual(registry: str = "") -> list[str]:
    """Runs the commands of the manual with the current kubeconfig, and returns their outputs."""
    [block] = manual_blocks("Install")
    outputs = []
    for line in block.replace("$REGISTRY", shlex.quote(registry)).splitlines():
        print(f"$ {line}", flush=True)
        outputs.append(run(*shlex.split(line), cwd=ROOT))
        print(outputs[-1], flush=True)
    return outputs


def network_of(address: str) -> Path:
    """Returns the network namespace of the Pod with this address."""
    for network in Path("/run/netns").iterdir():
        if f" {address}/" in run("nsenter", f"--net={network}", "ip", "address", check=False):
            return network
    raise Failure(f"no Pod has the address {address}")


class Release:
    """The Helm release `ikada` in a namespace."""

    def __init__(self, kubernetes: Kubernetes, namespace: str = SYSTEM) -> None:
        self.kubernetes = kubernetes
        self.api = kubernetes.api
        self.namespace = namespace
        self.path = f"{CORE}/namespaces/{namespace}"

    def kubectl(self, *arguments: object, stdin: str = "") -> str:
        return self.kubernetes.kubectl("-n", self.namespace, *arguments, stdin=stdin)

    def helm(self, *arguments: object) -> str:
        return self.kubernetes.helm("-n", self.namespace, *arguments)

    def ctl(self, *arguments: object) -> str:
        """Runs ikadactl in the first Pod."""
        return self.kubectl("exec", f"{NAME}-0", "--", "ikadactl", *arguments)

    def install(self, *values: str, chart: Path = CHART) -> None:
        flags = [f"--set={value}" for value in values]
        self.helm(
            "install", "ikada", chart, "--create-namespace", "--wait", "--timeout=10m", *flags
        )

    def upgrade(self, *values: str) -> None:
        flags = [f"--set={value}" for value in values]
        self.helm("upgrade", "ikada", CHART, "--reuse-values", *flags)
        self.kubectl("rollout", "status", f"statefulset/{NAME}", "--timeout=10m")

    def uninstall(self) -> None:
        self.helm("uninstall", "ikada", "--wait")
        wait_until(lambda: not self.pods(), "the Pods are gone")

    def pods(self) -> list[Json]:
        return pods_of(self.api, NAME, self.namespace)

    def ca(self) -> str:
        path = f"{self.path}/configmaps/{NAME}-ca"
        data = wait_until(lambda: self.api.get(path).get("data"), "the CA is published")
        return str(data["ca.crt"])

    def status(self) -> Json:
        return dict(json.loads(self.ctl("cluster", "status", "-ojson")))

    def member_ids(self) -> list[object]:
        return [member["id"] for member in self.status()["members"]]

    def wait_for_three_voters(self) -> None:
        self.wait_for_voters(3)

    def wait_for_voters(self, count: int) -> None:
        def are_voting() -> bool:
            status = self.status()
            health = status["health"]
            counts = {health["voters"], health["reachableVoters"], len(status["members"])}
            return bool(health["healthy"]) and counts == {count}

        wait_until(are_voting, f"the cluster has {count} voters", interval=2)

    @contextlib.contextmanager
    def cut_off(self, *ordinals: int) -> Iterator[None]:
        """Drops the Raft traffic of these members, whose Pods stay ready."""
        addresses = {pod["metadata"]["name"]: pod["status"]["podIP"] for pod in self.pods()}
        networks = [network_of(addresses[f"{NAME}-{ordinal}"]) for ordinal in ordinals]

        def change(action: str) -> None:
            for network, chain in itertools.product(networks, ("INPUT", "OUTPUT")):
                rule = (action, chain, "-p", "tcp", "--dport=5690", "-j", "DROP")
                run("nsenter", f"--net={network}", "iptables", *rule)

        change("-I")
        try:
            yield
        finally:
            change("-D")

    def open_to_vms(self) -> None:
        """Adds a load balancer. A cloud would assign its address, which kube-proxy forwards."""
        self.upgrade(
            "controlPlane.externalService.enabled=true",
            f"controlPlane.externalService.names={{{LOAD_BALANCER}}}",
        )
        status = {"loadBalancer": {"ingress": [{"ip": LOAD_BALANCER}]}}
        self.api.patch(f"{self.path}/services/ikada-external/status", {"status": status})
        wait_until(lambda: LOAD_BALANCER in run("iptables-save"), "the node forwards the address")

    def allow(self, client: str, name: str, servers: dict[str, str]) -> None:
        """Lets a service call the proxies that have these labels."""
        identity = {"type": "Exact", "value": f"spiffe://default/{client}"}
        spec = {
            "targetRef": {"kind": "Dataplane", "labels": servers},
            "rules": [{"default": {"allow": [{"spiffeID": identity}]}}],
        }
        self.kubernetes.apply(custom("MeshTrafficPermission", name, spec, namespace=self.namespace))

    def enroll(self, service: str) -> str:
        """Returns a token for VMs of a service that may call `web`, and that `client` may call."""
        self.allow("client_shop_svc", f"to-{service}", {"team": service})
        self.allow(service, f"from-{service}", {"app": "web", "k8s.kuma.io/namespace": "shop"})
        flags = [
            "--port=8080/http",
            f"--label=team={service}",
            f"--cp-address=https://{LOAD_BALANCER}:5678",
        ]
        return self.ctl("enroll", service, *flags).split()[-1]
