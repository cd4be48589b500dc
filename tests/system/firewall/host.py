"""A machine with the real guard and a stand-in for its sidecar, and the machine next to it."""

import json
import shutil
import socket
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from tests.system.harness import PROGRAMS, TIMEOUT, Process
from tests.system.harness.hub import PROXY_USER

from .network import Address, Namespace, accept_all, copy, in_background

GUARD_SOCKET = Path("/run/ikada-firewall/guard.sock")
STATE = Path("/var/lib/ikada-firewall")
INBOUND = 15006
OUTBOUND = 15001
PORT = 6379
SO_ORIGINAL_DST = 80


@dataclass(frozen=True)
class Addresses:
    """The addresses of one family."""

    host: str
    second: str
    # The neighbour has the next two.
    peer: str
    stranger: str
    # A bridge of the host has the gateway's address.
    gateway: str
    containers: tuple[str, str]
    loopback: str
    virtual_ip: str
    prefix: int
    # The family's name in nftables, and its iptables.
    nft: str
    iptables: str


V4 = Addresses(
    host="192.0.2.1",
    second="192.0.2.2",
    peer="192.0.2.12",
    stranger="192.0.2.13",
    gateway="172.17.0.1",
    containers=("172.17.0.2", "172.17.0.3"),
    loopback="127.0.0.1",
    virtual_ip="240.0.0.1",
    prefix=24,
    nft="ip",
    iptables="iptables",
)
V6 = Addresses(
    host="2001:db8::1",
    second="2001:db8::2",
    peer="2001:db8::12",
    stranger="2001:db8::13",
    gateway="fd17::1",
    containers=("fd17::2", "fd17::3"),
    loopback="::1",
    virtual_ip="fd00:fd00::1",
    prefix=64,
    nft="ip6",
    iptables="ip6tables",
)


def original_destination(stream: socket.socket) -> Address:
    if stream.family == socket.AF_INET:
        raw = stream.getsockopt(socket.SOL_IP, SO_ORIGINAL_DST, 16)
        address = raw[4:8]
    else:
        raw = stream.getsockopt(socket.IPPROTO_IPV6, SO_ORIGINAL_DST, 28)
        address = raw[8:24]
    return socket.inet_ntop(stream.family, address), int.from_bytes(raw[2:4], "big")


class Host(Namespace):
    """Its application listens where a test says. `neighbour` is the rest of the network."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.neighbour = Namespace()
        self.plug("eth0", self.neighbour)
        for it in (V4, V6):
            # IPv6 prefers the newest address as a source, and IPv4 the oldest.
            order = 1 if it is V4 else -1
            for machine, own in [
                (self, [it.host, it.second]),
                (self.neighbour, [it.peer, it.stranger]),
            ]:
                machine.ip(*(f"address add {one}/{it.prefix} dev eth0" for one in own[::order]))
            self.ip(f"route add default via {it.peer}")
        self.wait_for_ipv6()
        self.neighbour.wait_for_ipv6()

        shutil.rmtree(STATE, ignore_errors=True)
        self.guard = Process(folder, self.name, PROGRAMS / "ikada-dp", "firewall")
        self.guard.command.append("--config-file=redirect.yaml")
        self.more_config: dict[str, object] = {}
        # The original destinations of the connections that the sidecar has accepted.
        self.intercepted: list[Address] = []
        # The sidecar calls another address in place of these.
        self.upstreams: dict[Address, Address] = {}
        # With 0, the kernel chooses the port of each of the sidecar's connections.
        self.source_port = 0

    def configure(self, **redirect: object) -> None:
        defaults = {"virtualIPs": "240.0.0.0/6,fd00:fd00::/64", "dns": {"captureAll": True}}
        config = {"scope": "mesh", "kumaDPUser": PROXY_USER, "redirect": defaults | redirect}
        (self.guard.home / "redirect.yaml").write_text(json.dumps(config | self.more_config))

    def start_guard(self, **redirect: object) -> None:
        self.configure(**redirect)
        self.guard.log.unlink(missing_ok=True)
        with self.entered():
            self.guard.launch()
        self.guard.wait_while_running(lambda: "installed" in self.guard.last_lines(), "the rules")

    def tell_guard(self, request: object, workload: str = "app") -> None:
        with socket.socket(socket.AF_UNIX) as stream, stream.makefile() as answers:
            stream.settimeout(TIMEOUT)
            stream.connect(str(GUARD_SOCKET))
            assert json.loads(answers.readline()) == "done"
            for message in ({"hello": workload}, request):
                stream.sendall(json.dumps(message).encode() + b"\n")
                assert json.loads(answers.readline()) == "done"

    def intercept(
        self,
        destinations: Iterable[Address] = (),
        loopback_ports: Iterable[int] = (),
        takes_outside: bool = False,
        inbound_ports: Iterable[int] = (PORT,),
        workload: str = "app",
        strict_ports: Iterable[int] = (),
    ) -> None:
        """Enrolls the ports, and lists the destinations."""
        listed = [f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}" for ip, port in destinations]
        update = {
            "inboundPorts": list(inbound_ports),
            "strictPorts": list(strict_ports),
            "loopbackPorts": list(loopback_ports),
            "takesOutside": takes_outside,
            "isWhole": True,
            "added": listed,
            "removed": [],
        }
        self.tell_guard({"intercept": update}, workload)

    def release(self) -> None:
        self.tell_guard("release")

    def start_sidecar(self) -> None:
        for port in (INBOUND, OUTBOUND):
            for anywhere, loopback in (("0.0.0.0", V4.loopback), ("::", V6.loopback)):
                accept_all(self.listen((anywhere, port), PROXY_USER), self.relay)
                if port == INBOUND:
                    self.answer_dns((loopback, 15053), b"sidecar", PROXY_USER)

    def join(self, *destinations: Address, **redirect: object) -> None:
        self.start_guard(**redirect)
        self.start_sidecar()
        self.intercept(destinations)

    def relay(self, client: socket.socket) -> None:
        """Like Envoy, it keeps the client's address unless the call is for a virtual IP."""
        called = original_destination(client)
        self.intercepted.append(called)
        server = self.upstreams.get(called, called)

        with client, self.new_socket(server[0], user=PROXY_USER) as upstream:
            if called[0] not in (V4.virtual_ip, V6.virtual_ip):
                upstream.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
                upstream.bind((client.getpeername()[0], self.source_port))
            upstream.connect(server)
            in_background(lambda: copy(client, upstream))
            copy(upstream, client)

    def add_containers(self, it: Addresses) -> list[Namespace]:
        """Adds Docker's bridge with two containers. The first publishes `PORT` and 8080."""
        network = f"{it.gateway}/{it.prefix}"
        self.ip("link add docker0 up type bridge", f"address add {network} dev docker0")
        self.run("sysctl -q net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1")
        containers = [Namespace(), Namespace()]
        for container, address in zip(containers, it.containers, strict=True):
            self.plug(container.name, container)
            self.ip(f"link set {container.name} master docker0")
            container.ip(
                f"address add {address}/{it.prefix} dev eth0", f"route add default via {it.gateway}"
            )
            container.wait_for_ipv6()
        self.wait_for_ipv6("docker0")
        containers[0].serve(80)

        target = it.containers[0] if it is V4 else f"[{it.containers[0]}]"
        nat = f"{it.iptables} -t nat"
        self.run(
            f"{nat} -N DOCKER",
            f"{nat} -A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER",
            f"{nat} -A OUTPUT ! -d {it.loopback} -m addrtype --dst-type LOCAL -j DOCKER",
            f"{nat} -A DOCKER -p tcp -m multiport --dports {PORT},8080 -j DNAT --to {target}:80",
            f"{nat} -A POSTROUTING -s {network} ! -o docker0 -j MASQUERADE",
        )
        return containers
