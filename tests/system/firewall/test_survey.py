"""`ikada-dp survey` on a machine with real listeners and callers, each in its own cgroup."""

import itertools
import json
import shlex
import sys
import time
from pathlib import Path

import pytest

from tests.system.harness import PROGRAMS, Process, run
from tests.system.harness.cgroups import Cgroups

from .host import V4, V6
from .network import Namespace

pytestmark = pytest.mark.sandbox

DAEMON = 1
NOBODY = 65534
HOSTILE_NAME = "\x1b[2J\n$(x)'"
HOSTILE_UNIT = "it's $(touch x);.service"
# It accepts only as many connections as it makes itself. The others wait in the backlog.
APPLICATION = """
import json, os, resource, signal, socket, sys
name, user, ports, calls, own_calls, children = json.loads(sys.argv[1])
resource.setrlimit(resource.RLIMIT_NOFILE, (2 * own_calls + 100,) * 2)
with open("/proc/self/comm", "w") as file:
    file.write(name)
"a".encode("idna")
os.setuid(user)
for _ in range(children):
    if not os.fork():
        os.execv("/bin/sleep", ["sleep", "600"])
held = [socket.create_server(("::", it), family=10, dualstack_ipv6=True) for it in ports]
held += [socket.create_connection(tuple(address)) for address in calls]
for _ in range(own_calls):
    held += [socket.create_connection(("127.0.0.1", ports[0])), held[0].accept()[0]]
print("ready", flush=True)
signal.pause()
"""
_numbers = itertools.count()


class SurveyedMachine(Namespace):
    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder
        self.cgroups = Cgroups("survey")

        self.neighbour = Namespace()
        self.plug("eth0", self.neighbour)
        for it in (V4, V6):
            self.ip(f"address add {it.host}/{it.prefix} dev eth0")
            self.neighbour.ip(f"address add {it.peer}/{it.prefix} dev eth0")
        self.wait_for_ipv6()
        self.neighbour.wait_for_ipv6()

    def start(self, unit, name, user=DAEMON, ports=(), calls=(), own_calls=0, children=0):
        settings = json.dumps([name, user, ports, calls, own_calls, children])
        entering = self.cgroups.entering(f"system.slice/{unit}")
        process = Process(self.folder, f"application-{next(_numbers)}", *entering, sys.executable)
        process.command += ["-ISc", APPLICATION, settings]

        with self.entered():
            process.launch()
        process.wait_while_running(lambda: "ready" in process.last_lines(), f"{unit} is ready")

    def survey(self, *flags, user=0):
        program = PROGRAMS / "ikada-dp"
        if user:
            # The build's directory may be closed to this user.
            program = program.copy_into(self.folder, preserve_metadata=True)
        command = ["setpriv", f"--reuid={user}", program, "survey", *flags]
        with self.entered():
            return run(*self.cgroups.entering(), *command)

    def report(self, user=0):
        return json.loads(self.survey("-o", "json", user=user))


@pytest.fixture
def machine(folder: Path) -> SurveyedMachine:
    return SurveyedMachine(folder)


@pytest.mark.short
def test_it_lists_owners_peers_and_callers_and_proposes_commands(machine: SurveyedMachine) -> None:
    machine.neighbour.serve(6379)
    machine.start("ssh.service", "sshd", user=0, ports=[22])
    machine.start("db.service", "postgres", ports=[5432])
    machine.start("shop.service", "java", ports=[8080, 9090], calls=[("::1", 5432)] * 2)
    machine.start("cron.service", "report", calls=[(V4.host, 5432), (V4.peer, 6379)])
    with machine.neighbour.new_socket(V4.host) as v4, machine.neighbour.new_socket(V6.host) as v6:
        v4.connect((V4.host, 8080))
        v6.connect((V6.host, 8080))

        report = machine.report()

    ssh, db, shop, _ = report["ports"]
    assert (ssh["port"], ssh["status"]) == (22, "ssh")
    assert [db["owner"][key] for key in ("process", "user", "unit")] == [
        "postgres",
        "daemon",
        "db.service",
    ]
    assert [(it["local"]["unit"], it["connections"]) for it in db["peers"]] == [
        ("shop.service", 2),
        ("cron.service", 1),
    ]
    assert [it["address"] for it in shop["peers"]] == [V4.peer, V6.peer]
    [caller] = report["callers"]
    assert [it["address"] for it in caller["destinations"]] == [
        f"{V4.host}:5432",
        f"{V4.peer}:6379",
    ]
    join = "ikada-dp join TOKEN --transparent-proxy"
    assert [(it["enroll"], it["join"]) for it in report["proposals"]] == [
        ("ikadactl enroll db --port 5432 --adopt", f"{join} --application-unit db.service"),
        (
            "ikadactl enroll shop --port 8080 --port 9090 --adopt",
            f"{join} --application-unit shop.service",
        ),
        ("ikadactl enroll daemon", f"{join} --user daemon"),
    ]
    assert report["proposals"][2]["warnings"] == [
        {"kind": "sharesUser", "units": ["db.service", "shop.service"]}
    ]
    assert report["notes"] == []


@pytest.mark.short
def test_hostile_names_stay_text(machine: SurveyedMachine, tmp_path: Path) -> None:
    machine.start(HOSTILE_UNIT, HOSTILE_NAME, ports=[8080])

    text = machine.survey()

    assert all(line.isprintable() for line in text.split("\n"))
    assert r"\u{1b}[2J\n$(x)'" in text
    enroll, join = text.splitlines()[-2:]
    expected = ["ikadactl", "enroll", "it-s-touch-x", "--port", "8080", "--adopt"]
    assert shlex.split(enroll) == expected
    assert run("sh", "-c", f"printf '%s\\n' {join}", cwd=tmp_path).splitlines()[-1] == HOSTILE_UNIT


@pytest.mark.short
def test_without_root_it_says_what_it_cannot_know(machine: SurveyedMachine) -> None:
    machine.start("db.service", "postgres", ports=[5432])

    report = machine.report(user=NOBODY)

    [db] = report["ports"]
    assert (db["owner"]["uid"], db["owner"]["unit"]) == (DAEMON, None)
    assert report["proposals"] == []
    assert report["notes"][0].startswith("Without root")


def test_it_is_quick_among_many_sockets_and_processes(machine: SurveyedMachine) -> None:
    for number in range(20):
        unit = f"web{number}.service"
        machine.start(unit, "web", ports=[8000 + number], own_calls=5000, children=100)

    start = time.monotonic()
    report = machine.report()
    seconds = time.monotonic() - start

    assert [port["peers"][0]["connections"] for port in report["ports"]] == [5000] * 20
    assert report["notes"] == []
    assert seconds < 15
