"""Two sites as `ikada-cp init` and `ikada-dp join` set them up, with real networks between them.

Each site has 10.0.0.0/24 behind a NAT router, which forwards the ingress's port. The router drops
all packets to the global, so a zone reaches that only through the router's tinyproxy. The hub
stands for the internet, and has the name server.
"""

import contextlib
import json
import os
import re
import shutil
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

from tests.system.harness import (
    PROGRAMS,
    Json,
    Process,
    Server,
    dataplane,
    fetch,
    inbound,
    ip,
    request,
    run,
    wait_until,
)
from tests.system.harness.http import REQUEST_TIMEOUT
from tests.system.harness.hub import PROXY_USER

NAME_SERVER = "198.51.100.1"
GLOBAL = "198.51.100.5"
GLOBAL_NAME = "global.example.org"
KDS_PORT = 5685
# These are the same in both sites.
ROUTER = "10.0.0.1"
NODE = "10.0.0.11"
INGRESS = "10.0.0.20"
WEB = "10.0.0.31"
PROXY_PORT = 3128
INGRESS_PORT = 10001
WEB_PORT = 8080
APPLICATION_PORT = 18080


class NameServer(Process):
    """A dnsmasq that knows only its `records`. It is the resolver of the whole sandbox."""

    def __init__(self, folder: Path) -> None:
        options = ["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts"]
        options += ["--local=/#/", "--log-queries", f"--addn-hosts={folder}/dnsmasq/records"]
        super().__init__(folder, "dnsmasq", "dnsmasq", *options)
        self.records: dict[str, list[str]] = {}

        ip(f"address add {NAME_SERVER}/24 dev hub")
        (self.home / "records").touch()
        (self.home / "resolv.conf").write_text(f"nameserver {NAME_SERVER}\n")
        run("mount", "--bind", self.home / "resolv.conf", "/etc/resolv.conf")
        self.launch()
        # A SIGHUP would kill it before it has started.
        self.wait_while_running(lambda: "started" in self.log.read_text(), "dnsmasq runs")

    def set_record(self, name: str, addresses: list[str]) -> None:
        self.records[name] = addresses
        lines = [f"{one} {host}\n" for host, listed in self.records.items() for one in listed]
        (self.home / "records").write_text("".join(lines))
        os.kill(self.pid, signal.SIGHUP)

    def wait_for_queries(self, name: str, count: int) -> None:
        def asked() -> int:
            return self.log.read_text().count(f"query[A] {name} ")

        goal = asked() + count
        wait_until(lambda: asked() >= goal, f"{name} is looked up {count} more times")


class Host:
    """A network namespace. The programs take its folder for the root of a machine."""

    def __init__(self, folder: Path, name: str) -> None:
        self.name = name
        self.root = folder / name
        self.root.mkdir()
        self.env = {"HOME": str(self.root), "IKADA_ROOT": str(self.root)}
        ip(f"netns add {name}", f"-n {name} link set lo up")

    @contextlib.contextmanager
    def network(self) -> Iterator[None]:
        """Makes this thread create its sockets and processes on the host."""
        with open("/proc/thread-self/ns/net") as before, open(f"/run/netns/{self.name}") as own:
            os.setns(own)
            try:
                yield
            finally:
                os.setns(before)

    def plug_into(self, bridge: str, *addresses: str) -> None:
        """The bridge is one of the network in which this thread is."""
        ip(f"link add {self.name} master {bridge} up type veth peer name eth0 netns {self.name}")
        with self.network():
            ip(*[f"address add {one}/24 dev eth0" for one in addresses], "link set eth0 up")

    def run(self, program: str, *arguments: object, stdin: str = "", check: bool = True) -> str:
        with self.network():
            return run(PROGRAMS / program, *arguments, env=self.env, stdin=stdin, check=check)

    def enroll(self, *flags: str) -> str:
        """Returns the token."""
        return max(self.run("ikadactl", "enroll", *flags).split(), key=len)

    def nft(self, rules: str) -> None:
        with self.network():
            run("nft", "-f", "-", stdin=rules)


class WebInstance(Process):
    """An application that answers with the name of its zone, and its transparent proxy."""

    def __init__(self, site: Site) -> None:
        folder = site.folder
        name = f"web-{site.name}"
        super().__init__(folder, f"{name}-dp", user=PROXY_USER)
        self.host = site.add_host(name, WEB)
        self.zone = site.name

        served = inbound("web", WEB_PORT, servicePort=APPLICATION_PORT, serviceAddress="127.0.0.1")
        (self.home / "dataplane.json").write_text(json.dumps(dataplane(name, WEB, [served])))
        claims = [f"--name={name}", "--mesh=default", "--valid-for=24h"]
        token = site.node.run("ikadactl", "generate", "dataplane-token", *claims)
        (self.home / "token").write_text(token)
        shutil.copyfile(site.node.root / "var/lib/ikada-cp/tls/kuma-cp.crt", self.home / "ca.pem")
        self.command = [
            folder / "ikada-dp",
            "run",
            "--transparent-proxy",
            f"--cp-address=https://{NODE}:5678",
            "--ca-cert-file=ca.pem",
            "--dataplane-file=dataplane.json",
            f"--dataplane-token-file={self.home}/token",
            f"--binary-path={folder}/envoy",
            f"--work-dir={self.home}/work",
            f"--state-dir={self.home}/state",
            "--concurrency=1",
            "--envoy-log-level=warning",
        ]

        self.start_application()
        rules = [f"--user={PROXY_USER}", "--redirect-dns", "--ip-family-mode=ipv4"]
        with self.host.network():
            run(PROGRAMS / "ikada-dp", "install", "transparent-proxy", *rules)
            self.launch()

    def start_application(self) -> None:
        with self.host.network():
            self.application = Server(lambda _: (200, self.zone), APPLICATION_PORT)

    def is_ready(self) -> bool:
        with self.host.network():
            return request("http://127.0.0.1:9902/ready").ok

    def call(self, name: str) -> str:
        """Resolves a name and calls it, as the application would. Returns the zone that answers."""
        with self.host.network():
            return fetch(f"http://{name}:{WEB_PORT}/")

    def ingress_addresses(self) -> set[str]:
        """Returns the addresses of other zones' ingresses that its Envoy has as endpoints."""
        with socket.socket(socket.AF_UNIX) as stream:
            stream.settimeout(REQUEST_TIMEOUT)
            stream.connect(str(self.home / "work/kuma-envoy-admin.sock"))
            clusters = fetch("http://localhost/clusters", stream=stream)
        return set(re.findall(rf"::([\d.]+):{INGRESS_PORT}::", clusters))


class Site:
    """A router with these public addresses, and a zone behind it."""

    def __init__(self, folder: Path, name: str, addresses: list[str], global_cp: Host) -> None:
        self.folder = folder
        self.name = name
        self.ingress_name = f"{name}.example.org"
        self.router = Host(folder, name)
        self.router.plug_into("hub", *addresses)
        self._configure_router()
        self.http_proxy = self._start_http_proxy()

        self.node = self.add_host(f"cp-{name}", NODE)
        self.node.env |= {
            "HTTPS_PROXY": f"http://{ROUTER}:{PROXY_PORT}",
            "NO_PROXY": "10.0.0.0/24",
            "IKADA_GENERAL_DNS_CACHE_TTL": "1s",
        }
        address = f"--cp-address=grpcs://{GLOBAL_NAME}:{KDS_PORT}"
        self.node.run("ikada-cp", "init", global_cp.enroll(f"--zone={name}", address))

        self.add_host(f"edge-{name}", INGRESS).run(
            "ikada-dp",
            "join",
            self.node.enroll("--ingress"),
            f"--name=edge-{name}",
            f"--advertised-address={self.ingress_name}",
            f"--binary-path={folder}/envoy",
            "--timeout=300s",
        )
        self.web = WebInstance(self)

    def _configure_router(self) -> None:
        with self.router.network():
            # A bridge without an address of its own changes it when a port is added.
            ip(
                "link add lan address 02:00:00:00:00:02 up type bridge",
                f"address add {ROUTER}/24 dev lan",
            )
            Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        self.router.nft(f"""
            table ip site {{
                set silent {{ type ipv4_addr; }}
                chain faults {{
                    type filter hook prerouting priority -300
                    ip daddr @silent tcp dport {INGRESS_PORT} drop
                }}
                chain incoming {{
                    type nat hook prerouting priority -100
                    iifname eth0 tcp dport {INGRESS_PORT} dnat to {INGRESS}
                }}
                chain firewall {{
                    type filter hook forward priority 0
                    ip daddr {GLOBAL} drop
                }}
                chain outgoing {{
                    type nat hook postrouting priority 100
                    oifname eth0 masquerade
                }}
            }}
        """)

    def _start_http_proxy(self) -> Process:
        proxy = Process(self.folder, f"tinyproxy-{self.name}", "tinyproxy", "-d", "-c", "conf")
        settings = [f"Listen {ROUTER}", f"Port {PROXY_PORT}", f"ConnectPort {KDS_PORT}"]
        (proxy.home / "conf").write_text("\n".join([*settings, "Timeout 600", ""]))
        with self.router.network():
            proxy.launch()
            proxy.wait_while_running(
                lambda: request(f"http://{ROUTER}:{PROXY_PORT}/"),
                "tinyproxy listens",
            )
        return proxy

    def add_host(self, name: str, address: str) -> Host:
        host = Host(self.folder, name)
        with self.router.network():
            host.plug_into("lan", address)
        with host.network():
            ip(f"route add default via {ROUTER}")
        return host

    def silence(self, addresses: set[str]) -> None:
        """From now on, the ingress gets no packet at these public addresses, and all at others."""
        added = [f"add element ip site silent {{ {one} }}\n" for one in addresses]
        self.router.nft("flush set ip site silent\n" + "".join(added))


def start_global(folder: Path, names: NameServer) -> Host:
    for variable in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[variable]
    os.environ["KUMA_DATAPLANE_RUNTIME_CONCURRENCY"] = "1"

    host = Host(folder, "global")
    host.plug_into("hub", GLOBAL)
    with host.network():
        ip(f"route add default via {NAME_SERVER}")
    names.set_record(GLOBAL_NAME, [GLOBAL])
    host.run("ikada-cp", "init", "--global", f"--tls-name={GLOBAL_NAME}")
    return host


def check(global_cp: Host) -> Json:
    report: Json = json.loads(global_cp.run("ikadactl", "check", "-o", "json", check=False))
    return report
