"""A global and two zones on VMs, with an operator who follows the manual.

| Cluster | Nodes            | Proxies                                        |
| global  | global-1         |                                                |
| east    | cp-1, cp-2, cp-3 | edge-1, web-1, app-1, intruder-1 and canary-1  |
| west    | west-1           | edge-2 and web-2                               |

`app` and `web` may call `web`, and `intruder` may not. The permission of `canary` changes.
"""

import json
import re
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.system.harness import PROGRAMS, ROOT, Failure, Json, Server, resource
from tests.system.systemd import manual

from .host import Host, Network

# Lifetimes are shorter by this factor, so an hour takes a second.
TIME_FACTOR = 3600
# The local ports on which a client reaches the service `web` of each zone.
WEB_PORTS = {"east": 10010, "west": 10020}
APPLICATION_PORT = 8080
INGRESS_PORT = 10001
ADVERTISE = "--advertise $(hostname -s).example.org"
ENROLLMENT_TOKEN = re.compile(r"ikada1-[\w-]+")
MACHINE_NAME = re.compile(r"\b(?:global|cp|west|new)-[0-9]\b")


def shortened(hours: float) -> int:
    """Returns the seconds that stand for this many hours."""
    return round(hours * 3600 / TIME_FACTOR)


def in_parallel(*actions: Callable[[], object]) -> None:
    with ThreadPoolExecutor(len(actions)) as pool:
        for result in [pool.submit(action) for action in actions]:
            result.result()


def permission(name: str, *services: str) -> Json:
    allow = [
        {"spiffeID": {"type": "Exact", "value": f"spiffe://default/{one}"}} for one in services
    ]
    return resource("MeshTrafficPermission", name, {"rules": [{"default": {"allow": allow}}]})


def apply(node: Host, *resources: Json) -> None:
    documents = "\n---\n".join(json.dumps(one) for one in resources)
    node.run(f"ikadactl apply -f - <<'EOF'\n{documents}\nEOF")


def read_steps(section: str) -> list[manual.Step]:
    """Returns the commands of PAGE#HEADING."""
    page, _, heading = section.partition("#")
    return manual.steps(ROOT / page, heading)


class Site:
    """With `old_programs`, the zone west and the sidecar of app-1 are of that release."""

    def __init__(self, folder: Path, old_programs: Path | None = None) -> None:
        self.network = Network(folder)
        self.old_programs = old_programs
        self.hosts: dict[str, Host] = {}
        # The current nodes of each cluster.
        self.global_nodes = [self.add("global")]
        self.east = [self.add("cp") for _ in range(3)]
        self.west = [self.add("west", old_programs)]
        # The current proxies of east that other proxies call.
        self.east_web = self.add("web")
        self.east_ingress = self.add("edge")
        # The proxies of east that were switched off for good while their tokens were valid.
        self.retired_proxies: list[str] = []
        # The token that the last command printed. A reader would paste it in place of TOKEN.
        self.token = ""

    def __getitem__(self, name: str) -> Host:
        return self.hosts[name]

    @property
    def clusters(self) -> list[list[Host]]:
        return [self.global_nodes, self.east, self.west]

    def add(self, prefix: str, programs: Path | None = None) -> Host:
        """Boots a machine, whose name is the prefix with the next free number."""
        number = 1 + sum(name.startswith(f"{prefix}-") for name in self.hosts)
        host = Host(self.network, f"{prefix}-{number}", programs or PROGRAMS)
        self.hosts[host.name] = host
        return host

    def start(self) -> None:
        [center] = self.global_nodes
        for first, *_ in self.clusters:
            first.run("mkdir /etc/ikada; echo 'access: {type: rbac}' > /etc/ikada/cp.yaml")
        center.run(f"ikada-cp init --global --deny-by-default {ADVERTISE}")
        # A pooled connection would hide an expired certificate or a missing CA.
        renewed = {
            "targetRef": {"kind": "Mesh"},
            "default": {"http": {"maxConnectionDuration": "1s"}},
        }
        timeout = resource("MeshTimeout", "new-connections", {"to": [renewed]})
        apply(center, permission("allowed", "app", "web"), timeout)

        in_parallel(
            lambda: self.start_zone("east", self.east), lambda: self.start_zone("west", self.west)
        )

        [east, west] = [self.east[0], self.west[0]]
        self.join_ingress(east, self.east_ingress)
        self.join_ingress(west, self.add("edge", self.old_programs))
        self.join_sidecar("east", self.east_web)
        self.join_sidecar("west", self.add("web", self.old_programs), calls=["east"])
        self.join_sidecar("east", self.add("app", self.old_programs), calls=WEB_PORTS)
        self.join_sidecar("east", self.add("intruder"), calls=WEB_PORTS)
        self.join_sidecar("east", self.add("canary"), calls=WEB_PORTS)

    def start_zone(self, zone: str, nodes: list[Host]) -> None:
        first, *others = nodes
        self.enroll_zone(zone, first)
        for node in others:
            node.run(f"ikada-cp join {self.enroll(first, '--node')} {ADVERTISE}")
        self.wait_until_healthy(nodes)

    def enroll_zone(self, zone: str, node: Host) -> None:
        token = self.enroll(self.global_nodes[0], f"--zone {zone} --renew-for {shortened(8760)}s")
        node.run(f"ikada-cp init {token} {ADVERTISE}")

    def enroll(self, node: Host, arguments: str) -> str:
        return str(ENROLLMENT_TOKEN.findall(node.run(f"ikadactl enroll {arguments}"))[-1])

    def join_ingress(self, node: Host, host: Host) -> None:
        token = self.enroll(node, f"--ingress --renew-for {shortened(720)}s")
        host.run(f"ikada-dp join {token}")

    def join_sidecar(self, zone: str, host: Host, calls: Iterable[str] = ()) -> str:
        """Starts the application and the sidecar of the service that the machine is named after.

        It calls the service `web` of the zones in `calls`. Returns what `join` has printed.
        """
        with host.network():
            Server(lambda _: (200, host.name), APPLICATION_PORT)

        node = (self.east if zone == "east" else self.west)[0]
        service = host.name.rpartition("-")[0]
        token = self.enroll(
            node, f"{service} --port {APPLICATION_PORT}/http --renew-for {shortened(720)}s"
        )
        command = f"ikada-dp join {token} --name {host.name}"
        for other in calls:
            target = "web" if other == zone else f"{other}/web"
            command += f" --outbound {WEB_PORTS[other]}:{target}:{APPLICATION_PORT}"
        return host.run(f"{command} 2>&1")

    def wait_until_healthy(self, nodes: list[Host]) -> None:
        voters = f"{len(nodes)} of {len(nodes)} voters"
        nodes[0].wait_for(f"ikadactl cluster status | grep 'healthy: {voters}'")

    def machines_of_the_manual(self) -> dict[str, Host]:
        clusters = {"global": self.global_nodes, "cp": self.east, "west": self.west}
        return {
            f"{prefix}-{number}": node
            for prefix, nodes in clusters.items()
            for number, node in enumerate(nodes, 1)
        }

    def follow(
        self,
        steps: list[manual.Step],
        machines: Mapping[str, Host] | None = None,
        **placeholders: str,
    ) -> str:
        """Runs steps of the manual, and returns all that they have printed.

        `machines` says which machine each name of the manual stands for, also within a command. A
        name that it lacks is skipped, as a cluster of one node skips the steps of the others.
        """
        chosen = machines or self.machines_of_the_manual()
        printed = ""
        for step in steps:
            for host in [chosen[name] for name in step.machines if name in chosen]:
                for command in step.commands:
                    text = MACHINE_NAME.sub(lambda name: chosen[name[0]].name, command)
                    printed += self.run_command(host, text, placeholders)
        return printed

    def run_command(self, host: Host, command: str, placeholders: Mapping[str, str]) -> str:
        print(f"{time.strftime('%T')} {host.name}: {command}")
        for placeholder, value in {"TOKEN": self.token, **placeholders}.items():
            command = re.sub(rf"\b{placeholder}\b", value, command)

        done = host.attempt(command)
        if done.returncode:
            raise Failure(f"{host.name}: {command}: {done.stdout}{done.stderr}")
        if tokens := ENROLLMENT_TOKEN.findall(done.stdout):
            self.token = tokens[-1]
        return ENROLLMENT_TOKEN.sub("TOKEN", done.stdout + done.stderr)
