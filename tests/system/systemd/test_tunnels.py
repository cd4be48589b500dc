"""Sites that accept no connection serve the cloud, and each other.

on-prem, behind NAT          cloud                         branch, behind a firewall
web-1  node, applications    cloud-1   node, ingress       branch-1  node, closed ingress,
edge-1 closed ingress ─────► web-2     application   ◄───            application
                             global-1  global, HTTP proxy
"""

import contextlib
import itertools
from collections.abc import Iterator

import pytest

from tests.system.harness import ROOT
from tests.system.harness.systemd import NAT_PUBLIC_ADDRESS, SystemdMachine, in_parallel

from . import manual
from .estate import POSTGRES, PSQL
from .load import start_application
from .mesh import join, shorten_drain
from .site import TWO_ZONES, Site
from .test_main_path import FAILOVER, NEAREST_WEB, ON_PREM_WEB, wait_for_answer

pytestmark = pytest.mark.sandbox

CLOSED_SITE = "A site that accepts no incoming connection"
ON_PREM = "web.svc.on-prem.mesh.local"
BRANCH_SHOP = "shop.svc.branch.mesh.local:8080"
CHECK = "ikadactl check --ignore backups"
QUERY = f"{PSQL} -h {ON_PREM} -c 'select 1'"
GRPC_ECHO = "python3 /mnt/guest/grpc_echo.py"
# Each prints lines for as long as its one connection lasts.
STREAMS = {
    "grpc": f"{GRPC_ECHO} {ON_PREM}:9090",
    "postgres": f"echo 'select 1 \\watch 0.3' | {PSQL} -h {ON_PREM}",
}
STREAM_NUMBERS = itertools.count()

NOTHING_INCOMING = """
table inet closed {
  chain input { type filter hook input priority filter; iifname "eth0" ct state new drop; }
}
"""
ONLY_THROUGH_PROXY = """
table inet proxied {{
  chain output {{
    type filter hook output priority filter
    ip daddr {proxy} tcp dport 3128 accept
    ip daddr 192.0.2.0/24 meta l4proto tcp drop
  }}
}}
"""
TINYPROXY = f"""
User tinyproxy
Group tinyproxy
Port 3128
PidFile "/run/tinyproxy/tinyproxy.pid"
Allow {NAT_PUBLIC_ADDRESS}
ConnectPort 443
LogLevel Warning
"""


def start_grpc_and_postgres(machine: SystemdMachine) -> None:
    machine.run(
        f"systemd-run --unit grpc-echo --uid www-data {GRPC_ECHO}",
        f"cd {POSTGRES}",
        "printf \"listen_addresses = '*'\\nssl = off\\n\" > conf.d/listen.conf",
        "echo host all postgres all trust >> pg_hba.conf",
        "systemctl start postgresql",
    )


def wait_for_lines(machine: SystemdMachine, unit: str) -> None:
    """Waits until a stream has got more answers, and fails if it has ended."""
    count = f"$(wc -l < /run/{unit})"
    is_active = f"systemctl --quiet is-active {unit}"
    before = machine.run(f"echo {count}")
    machine.wait_for(f"test {count} -gt $(({before} + 2)) || ! {is_active}")
    assert machine.succeeds(is_active), machine.run(f"journalctl --unit {unit} | tail")


@contextlib.contextmanager
def all_protocols(site: Site) -> Iterator[None]:
    """Calls on-prem from the cloud meanwhile. No request may fail, and no stream may end."""
    client = site.network["web-2"]
    client.wait_for(QUERY)
    client.wait_for(f"(timeout 3 {STREAMS['grpc']} || true) | grep 0")
    units = []
    for name, command in STREAMS.items():
        unit = f"{name}-stream-{next(STREAM_NUMBERS)}"
        client.write(f"{unit}.sh", f"{command} > /run/{unit}")
        client.run(f"touch /run/{unit}", f"systemd-run --unit {unit} bash /root/{unit}.sh")
        wait_for_lines(client, unit)
        units.append(unit)

    with site.traffic(client, ON_PREM_WEB):
        yield

    for unit in units:
        wait_for_lines(client, unit)
        client.run(f"systemctl stop {unit}")


def query_often(site: Site) -> None:
    """Opens more connections than an ingress has idle tunnels. Each must succeed."""
    site.network["web-2"].run(f"for _ in $(seq 20); do {QUERY}; done")


def check_reloads(site: Site) -> None:
    with all_protocols(site):
        for name in ("cloud-1", "edge-1"):
            site.command(site.network[name], "systemctl reload ikada-dp@ingress")
            query_often(site)


def check_failover(site: Site) -> None:
    client = site.network["web-2"]
    wait_for_answer(client, NEAREST_WEB, "web-2")
    [step] = manual.steps(ROOT / TWO_ZONES, FAILOVER)

    assert "hello from web-1" in site.run_steps(client, step)

    wait_for_answer(client, NEAREST_WEB, "web-2")


def check_dropped_nat_state(site: Site) -> None:
    client = site.network["web-2"]
    wait_for_answer(client, ON_PREM_WEB, "web-1")

    site.network.drop_nat_state()

    query_often(site)
    # The sidecar finds that its pooled connection is dead, and repeats the request.
    assert client.run(f"curl -sSf {ON_PREM_WEB}") == "hello from web-1"


@pytest.mark.scenario
class TestTunnels:
    """These steps run in order."""

    def test_a_site_behind_nat_serves_the_cloud(self, site: Site) -> None:
        network = site.network
        network.add_nat("on-prem")
        global_cp, cloud, client = network.add("global-1", "cloud-1", "web-2")
        server, edge = network.add("web-1", "edge-1", behind_nat=True)
        network.publish("global", [global_cp])
        network.publish("cloud", [cloud])
        site.install([global_cp, cloud, server], [edge, client])
        site.install([], [cloud, server])
        in_parallel(lambda machine: shorten_drain(machine, 1), [cloud, edge])
        in_parallel(start_application, [server, client])
        start_grpc_and_postgres(server)

        site.follow(TWO_ZONES, "Create the global")
        site.follow(
            TWO_ZONES, "Create the zone in the cloud", {"global-1": [global_cp], "cloud-1": [cloud]}
        )
        join(site, cloud, "web", client)
        site.follow(
            TWO_ZONES, "Add an ingress to each zone", {"cloud-1": [cloud], "edge-2": [cloud]}
        )
        site.follow(
            TWO_ZONES, "Create the zone on premises", {"global-1": [global_cp], "cp-1": [server]}
        )
        site.command(server, "ikadactl enroll web --port 8080/http --port 9090/grpc --port 5432")
        site.command(server, "ikada-dp join TOKEN --transparent-proxy --whole-machine")
        enroll, join_directly, _ = manual.steps(ROOT / TWO_ZONES, CLOSED_SITE)
        site.run_steps(server, enroll)
        site.run_steps(edge, join_directly)

        wait_for_answer(client, ON_PREM_WEB, "web-1")
        assert not cloud.succeeds("timeout 2 bash -c ': < /dev/tcp/edge-1/10001'")
        global_cp.wait_for(CHECK)
        assert ": REACHED" in cloud.run("ikadactl why web on-prem/web:8080 --send")

    def test_a_reload_of_either_ingress_closes_nothing(self, site: Site) -> None:
        check_reloads(site)

    def test_the_site_takes_a_failover(self, site: Site) -> None:
        site.follow(TWO_ZONES, "Turn on failover")

        check_failover(site)

    def test_dropped_nat_state_loses_no_new_call(self, site: Site) -> None:
        check_dropped_nat_state(site)

    def test_two_closed_sites_call_each_other(self, site: Site) -> None:
        global_cp = site.network["global-1"]
        server = site.network["web-1"]
        [branch] = site.network.add("branch-1")
        branch.run(f"nft '{NOTHING_INCOMING}'")
        site.install([branch], [])
        site.install([], [branch])
        start_application(branch)

        address = "grpcs://global.example.org:5685"
        site.command(global_cp, f"ikadactl enroll --zone branch --cp-address {address}")
        site.command(branch, "ikada-cp init TOKEN")
        join(site, branch, "shop", branch)
        enroll, join_directly, _ = manual.steps(ROOT / TWO_ZONES, CLOSED_SITE)
        site.run_steps(branch, enroll, join_directly)

        wait_for_answer(server, BRANCH_SHOP, "branch-1")
        wait_for_answer(branch, ON_PREM_WEB, "web-1")
        branch.wait_for(QUERY)
        branch.wait_for(f"(timeout 3 {STREAMS['grpc']} || true) | grep 0")
        global_cp.wait_for(CHECK)

    def test_the_ingress_dials_port_443_through_an_http_proxy(self, site: Site) -> None:
        proxy = site.network["global-1"]
        cloud = site.network["cloud-1"]
        edge = site.network["edge-1"]
        site.network.publish("proxy", [proxy])
        proxy.write("/etc/tinyproxy/tinyproxy.conf", TINYPROXY)
        proxy.run("systemctl start tinyproxy")
        edge.write("/etc/nftables.conf", ONLY_THROUGH_PROXY.format(proxy=proxy.address))
        edge.run("systemctl enable --now nftables")

        site.command(cloud, "ikadactl enroll --ingress --port 443")
        site.command(cloud, "ikada-dp join TOKEN --advertised-address cloud.example.org")
        enroll, _, join_through_proxy = manual.steps(ROOT / TWO_ZONES, CLOSED_SITE)
        site.run_steps(site.network["web-1"], enroll)
        site.run_steps(edge, join_through_proxy)
        site.covered.add(f"{TWO_ZONES}#{CLOSED_SITE}")

        wait_for_answer(site.network["web-2"], ON_PREM_WEB, "web-1")
        wait_for_answer(site.network["branch-1"], ON_PREM_WEB, "web-1")
        assert not edge.succeeds("timeout 2 bash -c ': < /dev/tcp/cloud/443'")
        proxy.wait_for(CHECK)

    def test_reloads_and_failovers_work_through_the_proxy(self, site: Site) -> None:
        check_reloads(site)
        check_failover(site)

    def test_dropped_nat_state_loses_no_new_call_through_the_proxy(self, site: Site) -> None:
        check_dropped_nat_state(site)

    def test_calls_return_after_a_reboot_of_the_closed_ingress(self, site: Site) -> None:
        site.network["edge-1"].reboot()

        wait_for_answer(site.network["web-2"], ON_PREM_WEB, "web-1")
        query_often(site)

    def test_check_names_a_proxy_that_is_down(self, site: Site) -> None:
        global_cp = site.network["global-1"]

        global_cp.run("systemctl stop tinyproxy")
        global_cp.wait_for(f"({CHECK} || true) | grep 'on-prem.*proxy.example.org:3128'")

        global_cp.run("systemctl start tinyproxy")
        global_cp.wait_for(CHECK)
        wait_for_answer(site.network["web-2"], ON_PREM_WEB, "web-1")
