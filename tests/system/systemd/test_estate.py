"""Running machines join a permissive mesh, the mesh becomes strict, and they leave again.

Their programs call each other all the time, and must get the same answers as without a mesh.
"""

import json
import time

import pytest

from tests.system.harness import wait_until
from tests.system.harness.systemd import POLL_INTERVAL, SystemdMachine, in_parallel

from .estate import MARKER, Call, Estate
from .load import Client
from .mesh import set_mtls_mode
from .site import Site

pytestmark = pytest.mark.sandbox

# Each machine's service and ports. Servers come before their clients, which is the order of leaving
# a strict mesh. NFS and SSH are not enrolled.
ENROLLED = {
    "db-1": ("db", [5432, 3306]),
    "db-2": ("replica", [5432]),
    "app-1": ("app", [8080, 6379]),
    "web-1": ("web", [80]),
    "guest-1": ("guest", [9000]),
    "desk-1": ("desk", [9000]),
}
SERVERS = ("db-1", "db-2", "app-1", "web-1")
# Some servers join before their clients, and some after them.
JOINING_ORDER = ("web-1", "db-1", "desk-1", "app-1", "db-2", "guest-1")


class RepeatedCall:
    def __init__(self, call: Call) -> None:
        self.call = call
        self.reported = 0
        call.client.write(f"/root/{call.name}.sh", call.command)
        call.client.wait_for(f'test "$(bash {call.name}.sh 2>&1)" = {json.dumps(call.expected)}')
        call.client.run(
            f"systemd-run --unit call-{call.name} -p User=root "
            f"-p StandardOutput=file:/run/call-{call.name} "
            f"python3 /mnt/guest/repeat.py /root/{call.name}.sh"
        )

    def lines(self) -> list[str]:
        return self.call.client.run(f"cat /run/call-{self.call.name} || true").splitlines()

    def wait_for_progress(self) -> None:
        """The second result is of a call that began after now."""
        goal = len(self.lines()) + 2
        what = f"the call {self.call.name} is repeated"
        wait_until(lambda: len(self.lines()) >= goal, what, interval=POLL_INTERVAL)

    def new_lines(self) -> list[str]:
        lines = self.lines()[self.reported :]
        self.reported += len(lines)
        return lines


class Traffic:
    """All calls of the estate, and what the estate was like without a mesh."""

    def __init__(self, site: Site, estate: Estate) -> None:
        self.site = site
        self.estate = estate
        self.calls = [RepeatedCall(call) for call in estate.calls()]
        # This one also keeps a connection open, and is quick enough to notice a short gap.
        self.client = Client(estate.desk, f"{estate.web.address}:80")

        estate.logged_decisions()
        self.wait_for_progress()
        self.decisions = estate.logged_decisions()
        self.configuration = estate.configuration()

    def wait_for_progress(self) -> None:
        in_parallel(RepeatedCall.wait_for_progress, self.calls)
        self.client.wait_for_progress()

    def check(self) -> None:
        """Fails if anything has differed from the estate without a mesh since the last check."""
        self.wait_for_progress()

        wrong = []
        for repeated in self.calls:
            call = repeated.call
            lines = repeated.new_lines()
            wrong += [f"{call.name}: {it}" for it in lines if it.partition(" ")[2] != call.expected]
            self.site.counts.requests += len(lines)
        self.site.counts.failed += len(wrong)
        self.site.check_requests([self.client], may_fail=False)
        assert not wrong, f"{len(wrong)} calls had another result:\n" + "\n".join(wrong[:20])

        assert self.estate.logged_decisions() == self.decisions
        assert self.estate.configuration() == self.configuration

    def readable_ports(self) -> dict[str, set[int]]:
        """Captures the enrolled ports of each server, and returns those whose calls can be read.

        The capture must also have data of every port, so that a silent one does not pass.
        """
        machines = [self.site.network[name] for name in SERVERS]
        for machine in machines:
            machine.run(
                "systemd-run --unit capture --collect "
                "tcpdump -i eth0 --immediate-mode -Z root -w /run/capture tcp"
            )
            machine.wait_for("test -e /run/capture")
        self.wait_for_progress()

        readable: dict[str, set[int]] = {}
        for machine in machines:
            machine.run("systemctl stop capture")
            for port in ENROLLED[machine.name][1]:
                to_port = f"dst host {machine.address} and dst port {port}"
                packets = machine.run(
                    f"tcpdump -r /run/capture -nA '{to_port} and tcp[tcpflags] & tcp-push != 0'"
                )
                assert packets, f"nothing was sent to {machine.name}:{port}"
                if MARKER in packets:
                    readable.setdefault(machine.name, set()).add(port)
            machine.run("rm /run/capture")
        return readable


@pytest.fixture(scope="module")
def estate(site: Site) -> Estate:
    return Estate(site.network)


@pytest.fixture(scope="module")
def node(site: Site, estate: Estate) -> SystemdMachine:
    [machine] = site.network.add("cp-1")
    site.install([machine], estate.machines)
    site.command(machine, "ikada-cp init")
    return machine


@pytest.fixture(scope="module")
def traffic(site: Site, estate: Estate, node: SystemdMachine) -> Traffic:
    return Traffic(site, estate)


def reconnect_the_replica(estate: Estate) -> str:
    """Ends the stream of replication, and returns the address from which the next one comes."""
    psql = "cd /; runuser -u postgres -- psql -qAt -c"
    old = estate.primary.run(f"{psql} 'select pid from pg_stat_replication'")
    estate.primary.run(f"{psql} 'select pg_terminate_backend({old})'")

    query = f"{psql} 'select client_addr from pg_stat_replication where pid != {old}'"
    return wait_until(lambda: estate.primary.run(query), "the replica is back")


@pytest.mark.scenario
class TestEstate:
    """These steps run in order."""

    def test_without_a_mesh_every_call_can_be_read(self, traffic: Traffic) -> None:
        assert traffic.readable_ports() == {name: set(ENROLLED[name][1]) for name in SERVERS}
        traffic.check()

    def test_each_machine_joins_a_permissive_mesh(
        self, site: Site, node: SystemdMachine, traffic: Traffic
    ) -> None:
        set_mtls_mode(site, node, "PERMISSIVE")
        for name in JOINING_ORDER:
            service, ports = ENROLLED[name]
            flags = " ".join(f"--port {port}" for port in ports)
            site.command(node, f"ikadactl enroll {service} {flags}")
            site.command(
                site.network[name], "ikada-dp join TOKEN --transparent-proxy --whole-machine"
            )
            traffic.check()

    def test_no_call_between_enrolled_ports_can_be_read(
        self, estate: Estate, traffic: Traffic
    ) -> None:
        # A connection that is older than the join stays as it is, until its program ends it.
        assert reconnect_the_replica(estate) == estate.replica.address
        time.sleep(5)

        assert not traffic.readable_ports()
        traffic.check()

    def test_the_mesh_becomes_strict(
        self, site: Site, node: SystemdMachine, estate: Estate, traffic: Traffic
    ) -> None:
        # The node has no sidecar. PostgreSQL rejects it, if it sees the call at all.
        reaches_postgres = "(psql -h db-1 -U postgres 2>&1 || true) | grep pg_hba.conf"
        assert node.succeeds(reaches_postgres)

        set_mtls_mode(site, node, "STRICT")

        assert not node.succeeds(reaches_postgres)
        assert node.run("ssh db-1 'echo ${SSH_CLIENT%% *}'") == node.address
        assert reconnect_the_replica(estate) == estate.replica.address
        assert not traffic.readable_ports()
        traffic.check()

    def test_each_machine_leaves(self, site: Site, traffic: Traffic) -> None:
        for name in ENROLLED:
            machine = site.network[name]
            site.command(machine, "ikada-dp leave")
            traffic.check()
            assert "ikada" not in machine.run("nft list ruleset")
            assert len(machine.run("ip rule").splitlines()) == 3
