"""Running machines go from no mesh to strict mTLS with least privilege, and back, by the commands
of the manual. The mesh is strict all the time, except for the services that are being adopted.

Their programs call each other all the time, and must get the same answers as without a mesh. At
each step the operator first forgets a caller, and a tool must name it.
"""

import json
import re
from dataclasses import dataclass

import pytest

from tests.system.harness import ROOT, Json, resource, wait_until
from tests.system.harness.systemd import POLL_INTERVAL, SystemdMachine, in_parallel

from . import manual
from .estate import BALANCER_ADDRESS, MARKER, Call, Estate
from .load import Client
from .mesh import shorten_drain
from .site import ADOPT, Site

pytestmark = pytest.mark.sandbox

# It stands for the 25 hours of the manual.
SHORT_OBSERVATION = "--min-observed 3s"
# The enrolled ports that other machines of the mesh call. NFS and SSH are not enrolled.
CAPTURED = {"db-1": {5432, 3306}, "db-2": {5432}, "app-1": {8080, 6379}, "web-1": {80}}


@dataclass(frozen=True)
class Workload:
    name: str
    machine: str
    ports: tuple[int, ...] = ()
    # Without one of these, it has the whole machine.
    unit: str = ""
    user: str = ""

    def targets(self) -> set[str]:
        return {f"{self.machine}:{port}" for port in self.ports}

    def join(self, site: Site, node: SystemdMachine) -> None:
        """Several can join at once, so it does not use the site's last token."""
        ports = "".join(f" --port {port}" for port in self.ports)
        enroll = f"ikadactl enroll {self.name}{ports}{' --adopt' if ports else ''}"
        token = site.command(node, enroll).split()[-1]

        processes = f"--application-unit {self.unit}" if self.unit else "--whole-machine"
        command = f"ikada-dp join {token} --transparent-proxy {processes}"
        site.command(site.network[self.machine], command)

    def as_member(self, command: str) -> str:
        """Returns a command that runs `command` with the workload's identity."""
        if self.user:
            return f"cd /; runuser -u {self.user} -- {command}"
        if self.unit:
            move = f"echo 0 > /sys/fs/cgroup/system.slice/{self.unit}.service/cgroup.procs"
            return f"systemd-run --quiet --wait --pipe bash -ec '{move}; exec {command}'"
        return command


# The manual's commands join these.
DB = Workload("db", "db-1", (5432, 3306))
EXPORTER = Workload("exporter", "db-1", (9100,), unit="exporter")
JOB = Workload("report", "web-1", user="report")
# These follow their example. The first two join together, and then the others. So a server joins
# before, with and after a client.
OTHERS = (
    Workload("web", "web-1", (80,), unit="nginx"),
    Workload("desk", "desk-1"),
    Workload("app", "app-1", (8080, 6379)),
    Workload("replica", "db-2", (5432,)),
    Workload("guest", "guest-1"),
)
WORKLOADS = (DB, EXPORTER, JOB, *OTHERS)
OTHER_SERVERS = tuple(it for it in (EXPORTER, *OTHERS) if it.ports)
TARGETS = {target for it in WORKLOADS for target in it.targets()}
# The ports at which an application has answered each workload. The guest also tries Redis, whose
# machine's firewall rejects it.
OBSERVED = {
    "desk": TARGETS - EXPORTER.targets(),
    "guest": {"web-1:80", "db-1:5432", "db-1:3306"},
    "web": {"app-1:8080"},
    "replica": {"db-1:5432"},
    "report": {"db-1:5432"},
}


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

    def forgive(self, name: str) -> None:
        """Waits until a call succeeds again, and drops its results so far."""
        [repeated] = [it for it in self.calls if it.call.name == name]
        ending = f" {repeated.call.expected}"
        repeated.wait_for_progress()
        wait_until(lambda: repeated.lines()[-1].endswith(ending), f"{name} succeeds again")
        repeated.new_lines()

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

        It leaves out the legacy machine. The capture must also have data of every port, so that a
        silent one does not pass.
        """
        machines = [self.site.network[name] for name in CAPTURED]
        adoptable = f"not host {self.estate.legacy.address} and not host {BALANCER_ADDRESS}"
        for machine in machines:
            machine.run(
                "systemd-run --unit capture --collect "
                f"tcpdump -i eth0 --immediate-mode -Z root -w /run/capture tcp and {adoptable}"
            )
            machine.wait_for("test -e /run/capture")
        self.wait_for_progress()

        readable: dict[str, set[int]] = {}
        for machine in machines:
            machine.run("systemctl stop capture")
            for port in CAPTURED[machine.name]:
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
    site.install([machine], estate.adoptable)
    # The stream of replication never ends by itself, so `leave` waits for the whole drain.
    shorten_drain(estate.primary, seconds=10)
    site.command(machine, "ikada-cp init")
    return machine


@pytest.fixture(scope="module")
def traffic(site: Site, estate: Estate, node: SystemdMachine) -> Traffic:
    return Traffic(site, estate)


def page_commands(site: Site, heading: str) -> list[str]:
    """Returns the commands of a section that has only a node's, for a test that must add flags."""
    [step] = manual.steps(ROOT / ADOPT, heading)
    site.covered.add(f"{ADOPT}#{heading}")
    return step.commands


def assert_names(machine: SystemdMachine, command: str, *names: str, exit_code: int = 1) -> None:
    """The command must fail, and print each of the names."""
    done = machine.attempt(command)
    output = done.stdout + done.stderr

    assert done.returncode == exit_code, output
    for name in names:
        assert re.search(rf"\b{re.escape(name)}\b", output), output


def adoption(node: SystemdMachine) -> dict[str, Json]:
    """Returns the status of each service. It fails if one locks a caller out."""
    status = json.loads(node.run(f"ikadactl adopt status {SHORT_OBSERVATION} -o json"))
    return {it["service"]: it for it in status["services"]}


def plain_callers(node: SystemdMachine, service: str) -> dict[tuple[str, int], Json]:
    return {(it["address"], it["port"]): it for it in adoption(node)[service]["plainText"]}


def wait_for_callers(node: SystemdMachine, service: str, *callers: tuple[str, int]) -> None:
    wait_until(
        lambda: plain_callers(node, service).keys() >= set(callers),
        f"{service} has reported {callers}",
        interval=POLL_INTERVAL,
    )


def write_strict_policy(node: SystemdMachine, service: str) -> None:
    """Puts into `strict.json` what an operator would write in place of `adopt strict`."""
    spec = {
        "targetRef": {"kind": "Dataplane", "labels": {"kuma.io/workload": service}},
        "rules": [{"default": {"mode": "Strict"}}],
    }
    node.write("strict.json", json.dumps(resource("MeshTLS", f"adopt-{service}", spec)))


def probe(source: str, targets: set[str]) -> str:
    """Returns a command that prints the targets at which the application answers."""
    return f"python3 /mnt/guest/probe.py {source} {' '.join(sorted(targets))}"


def assert_answered(machine: SystemdMachine, command: str, targets: set[str]) -> None:
    assert set(machine.run(command).split()) == targets, f"{machine.name}: {command}"


@pytest.mark.scenario
class TestEstate:
    """These steps run in order."""

    def test_without_a_mesh_every_call_can_be_read(self, estate: Estate, traffic: Traffic) -> None:
        estate.run_job()

        assert traffic.readable_ports() == CAPTURED
        traffic.check()

    def test_a_join_that_would_lock_a_caller_out_is_refused(
        self, site: Site, node: SystemdMachine, estate: Estate, traffic: Traffic
    ) -> None:
        site.command(node, "ikadactl enroll db --port 5432 --port 3306")

        join = f"ikada-dp join {site.token} --transparent-proxy --whole-machine"
        assert_names(estate.primary, join, estate.replica.address)

        assert "ikada" not in estate.primary.run("nft list ruleset")
        traffic.check()

    def test_an_adopted_service_keeps_its_callers_and_reports_them(
        self, site: Site, node: SystemdMachine, estate: Estate, traffic: Traffic
    ) -> None:
        site.follow(ADOPT, "Adopt a service")
        estate.run_job()

        clients = (estate.desk, estate.guest, estate.web, estate.replica, estate.legacy)
        wait_for_callers(node, "db", *((it.address, 5432) for it in clients))
        wait_for_callers(node, "exporter", (estate.legacy.address, 9100))

        assert estate.legacy.address in site.follow(ADOPT, "See who is left")
        assert plain_callers(node, "db")[estate.replica.address, 5432]["bypasses"]
        traffic.check()

    def test_the_other_machines_join(
        self, site: Site, node: SystemdMachine, traffic: Traffic
    ) -> None:
        for batch in (OTHERS[:2], OTHERS[2:]):
            in_parallel(lambda workload: workload.join(site, node), batch)
        traffic.check()

    def test_strict_mtls_is_refused_while_callers_remain(
        self, node: SystemdMachine, estate: Estate, traffic: Traffic
    ) -> None:
        # The job's machine has joined, and the job has not. The replica has not reconnected.
        forgotten = (estate.legacy.address, estate.web.address, estate.replica.address)

        assert_names(node, "ikadactl adopt strict db --accept-risks", *forgotten)
        write_strict_policy(node, "db")
        assert_names(node, "ikadactl diff -f strict.json", estate.legacy.address)

        assert adoption(node)["db"]["mode"] == "permissive"
        traffic.check()

    def test_a_watched_write_that_locks_out_the_scrape_is_rolled_back(
        self, node: SystemdMachine, estate: Estate, traffic: Traffic
    ) -> None:
        write_strict_policy(node, "exporter")

        apply = "ikadactl apply -f strict.json --watch 2m --rollback-on-error"
        assert_names(node, apply, estate.legacy.address, exit_code=2)

        traffic.forgive("scrape")
        assert adoption(node)["exporter"]["mode"] == "permissive"
        traffic.check()

    def test_the_job_joins_and_the_replica_reconnects(
        self, site: Site, estate: Estate, traffic: Traffic
    ) -> None:
        psql = "cd /; runuser -u postgres -- psql -qAt -c"
        old = estate.primary.run(f"{psql} 'select pid from pg_stat_replication'")

        site.follow(ADOPT, "Move its callers")

        query = f"{psql} 'select client_addr from pg_stat_replication where pid != {old}'"
        address = wait_until(lambda: estate.primary.run(query), "the replica is back")
        assert address == estate.replica.address
        traffic.check()

    def test_the_legacy_machine_is_admitted_and_each_service_becomes_strict(
        self, site: Site, node: SystemdMachine, traffic: Traffic
    ) -> None:
        # Without a terminal, a proposal needs --yes.
        for command in page_commands(site, "Admit a machine that cannot join"):
            site.command(node, f"{command} --yes")

        # A caller that has joined counts as calling for a while after its last call in plain text.
        [for_db] = page_commands(site, "Make the service strict")
        for_others = [for_db.replace(" db ", f" {it.name} ") for it in OTHER_SERVERS]
        for command in (for_db, *for_others):
            node.wait_for(f"{command} {SHORT_OBSERVATION}")

        assert not json.loads(node.run("ikadactl get meshtlses -o json"))["items"]
        assert not traffic.readable_ports()
        traffic.check()

    def test_only_the_observed_calls_get_a_permission(
        self, site: Site, node: SystemdMachine, estate: Estate, traffic: Traffic
    ) -> None:
        shadow, enforce = page_commands(site, "Allow only the observed calls")

        # The job has not run since it joined, so the first proposal lacks it.
        site.command(node, shadow)
        assert_names(node, enforce, "observed for less than 25h")
        estate.run_job()
        assert_names(node, "ikadactl tune permissions", JOB.name, exit_code=2)

        site.command(node, shadow)
        site.command(node, f"{enforce} --accept-risks")

        estate.run_job()
        services = adoption(node)
        assert {it["advice"] for it in services.values()} == {"done"}
        assert set(services["db"]["mtlsClients"]) == {"desk", "guest", "replica", "report"}
        traffic.check()

    def test_every_other_call_is_rejected(
        self, site: Site, node: SystemdMachine, estate: Estate, traffic: Traffic
    ) -> None:
        legacy = estate.legacy
        probes = [
            (legacy, probe(legacy.address, TARGETS), {"db-1:5432", "db-1:9100"}),
            (legacy, probe(BALANCER_ADDRESS, TARGETS), {"web-1:80"}),
            (node, probe(node.address, TARGETS), set()),
        ]
        for workload in WORKLOADS:
            machine = site.network[workload.machine]
            command = workload.as_member(probe(machine.address, TARGETS - workload.targets()))
            probes.append((machine, command, OBSERVED.get(workload.name, set())))

        in_parallel(lambda it: assert_answered(*it), probes)
        assert node.run("ssh db-1 'echo ${SSH_CLIENT%% *}'") == node.address

        # The web servers have logged the probes.
        estate.logged_decisions()
        traffic.check()

    def test_a_caller_of_a_strict_service_cannot_leave(
        self, estate: Estate, traffic: Traffic
    ) -> None:
        assert_names(estate.web, f"ikada-dp leave {JOB.name}", DB.name)

        estate.run_job()
        traffic.check()

    def test_each_machine_leaves(
        self, site: Site, node: SystemdMachine, estate: Estate, traffic: Traffic
    ) -> None:
        site.follow(ADOPT, "Leave again")
        estate.run_job()
        traffic.check()

        for server in OTHER_SERVERS:
            site.command(node, f"ikadactl adopt start {server.name} --wait")
        in_parallel(
            lambda it: site.command(site.network[it.machine], f"ikada-dp leave {it.name}"),
            (*OTHERS, EXPORTER),
        )

        estate.run_job()
        for machine in estate.adoptable:
            assert "ikada" not in machine.run("nft list ruleset")
            assert len(machine.run("ip rule").splitlines()) == 3
        assert traffic.readable_ports() == CAPTURED
        traffic.check()
