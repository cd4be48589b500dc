"""The guard of several workloads over time: units that come and go, reloads, and lost parts."""

import contextlib
import json
import signal
import socket
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.harness import PROGRAMS, Failure, Process, attempt, run, wait_until
from tests.system.harness.hub import PROXY_USER
from tests.system.harness.process import paused

from .host import GUARD_SOCKET, PORT, STATE, V4
from .network import REFUSED, SocketMaker
from .shared_host import SharedHost, Workload

pytestmark = pytest.mark.sandbox

SERVER = (V4.peer, PORT)
IKADA_DP = PROGRAMS / "ikada-dp"
NOBODY = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")
# A query for the root's name servers.
QUERY = bytes.fromhex("0001 0100 0001 0000 0000 0000 00 0002 0001")


@pytest.fixture
def shared(folder: Path, private_state: None) -> Iterator[SharedHost]:
    machine = SharedHost(folder)
    machine.neighbour.serve(PORT)
    yield machine
    machine.guard.stop()


def add(shared: SharedHost, name: str, unit: str = "", port: int = 0) -> Workload:
    workload = shared.add_workload(name, units=[unit or f"{name}.service"])
    workload.intercept(SERVER, ports=[port] if port else [])
    return workload


def identity(shared: SharedHost, caller: SocketMaker) -> str | None:
    """Returns the workload whose sidecar takes a call."""
    *hops, outcome = shared.path(caller, SERVER)
    assert outcome == V4.host
    return hops[0].removesuffix(" out") if hops else None


def reload(shared: SharedHost, *workloads: Workload) -> None:
    shared.more_config["workloads"] = [it.entry for it in workloads]
    shared.configure()
    shared.run(f"{IKADA_DP} reload-firewall")


@pytest.mark.short
def test_each_run_of_a_unit_has_its_identity_and_leaves_nothing_behind(shared: SharedHost):
    add(shared, "job", "job@.service")
    descriptors = Path(f"/proc/{shared.guard.pid}/fd")
    installations = shared.guard.log.read_text().count("installed")

    for number in range(5):
        job = shared.process(f"system-job.slice/job@{number % 2}.service")
        shared.refresh()
        assert identity(shared, job) == "job"

        job.member.kill()
        assert job.member.cgroup
        job.member.cgroup.rmdir()
    shared.refresh()

    assert "elements" not in shared.run("nft list map ip ikada callers_by_cgroup")
    assert "job@" not in shared.run(f"ls -l {descriptors}/ || true")
    assert shared.guard.log.read_text().count("installed") == installations


def test_a_cgroup_below_another_unit_does_not_pass_for_a_member(shared: SharedHost):
    impostor = shared.process("user@1000.service/system.slice/web.service")
    worker = shared.process("web.service/worker")

    add(shared, "web")

    assert identity(shared, worker) == "web"
    assert identity(shared, impostor) is None


@pytest.mark.short
def test_cgroups_that_vanish_fail_no_load(shared: SharedHost):
    web = shared.process("web.service")
    workloads = [add(shared, "web"), add(shared, "job", "job@.service")]
    done = threading.Event()

    def start_and_stop_units() -> None:
        while not done.is_set():
            cgroups = [shared.cgroups.create(f"system.slice/job@{n}.service") for n in range(10)]
            done.wait(0.005)
            for cgroup in cgroups:
                cgroup.rmdir()

    churn = threading.Thread(target=start_and_stop_units)
    churn.start()
    try:
        for _ in range(5):
            shared.refresh()
            reload(shared, *workloads)
            shared.run("nft flush ruleset")
            shared.refresh()
            assert identity(shared, web) == "web"
    finally:
        done.set()
        churn.join()

    shared.guard.stop()
    assert identity(shared, web) == "web"
    assert "WARN" not in shared.guard.log.read_text()


def test_a_unit_whose_hook_has_failed_is_found_later(shared: SharedHost):
    add(shared, "web")

    with paused(shared.guard.pid):
        web = shared.process("web.service")
        assert identity(shared, web) is None

    wait_until(lambda: identity(shared, web) == "web", "the guard has found the unit")


def test_the_hook_waits_only_for_a_while_and_needs_no_privileges(shared: SharedHost):
    add(shared, "web")
    web = shared.process("web.service")
    hook = [IKADA_DP, "refresh-firewall"]

    with paused(shared.guard.pid):
        assert "has not answered" in attempt(*hook, "--timeout-millis=100").stderr
        # Its output could be the connection of the unit's client.
        quiet = attempt(
            *hook, "--timeout-millis=100", env={"INVOCATION_ID": "1", "JOURNAL_STREAM": ""}
        )
        assert not quiet.stderr

    assert attempt(*NOBODY, *hook).returncode == 0
    assert identity(shared, web) == "web"
    assert "is not the kumaDPUser" in attempt(*NOBODY, IKADA_DP, "reload-firewall").stderr


@pytest.mark.short
def test_a_reload_removes_one_workload_and_keeps_the_connections_of_another(shared: SharedHost):
    shared.serve(8080)
    shared.serve(8081)
    caller = shared.process("web.service")
    web = add(shared, "web", port=8080)
    add(shared, "db", port=8081)
    calls = [caller.call(SERVER), shared.neighbour.call((V4.host, 8080))]

    reload(shared, web)

    assert all(call.works() for call in calls)
    assert shared.path(shared.neighbour, (V4.host, 8080)) == ["web in", V4.peer]
    assert shared.path(shared.neighbour, (V4.host, 8081)) == [V4.peer]
    assert not (STATE / "workload-db").exists()


def test_a_machine_starts_with_100_workloads_and_rejects_one_more(shared: SharedHost):
    shared.serve(8099)
    caller = shared.process("w99.service")
    entries = []
    for number in range(99):
        ports = {"inbound": 16000 + number, "outbound": 16200 + number, "dns": 16400 + number}
        entries.append({"name": f"w{number}", "units": [f"w{number}.service"], "ports": ports})
        for unit in (f"w{number}", f"ikada-dp@w{number}"):
            shared.cgroups.create(f"system.slice/{unit}.service")
        stored = STATE / f"workload-w{number}"
        stored.mkdir(parents=True)
        for file in ("destinations", f"inbound-{8000 + number}"):
            (stored / file).touch()
    last = Workload(shared, "w99", {"units": ["w99.service"]})
    shared.more_config["workloads"] = [*entries, last.entry]
    shared.start_guard()
    last.start_sidecar()
    last.intercept(SERVER, ports=[8099])

    ports = {"inbound": 1, "outbound": 2, "dns": 3}
    shared.more_config["workloads"] = [
        *entries,
        last.entry,
        {"name": "more", "users": [1000], "ports": ports},
    ]
    shared.configure()
    with pytest.raises(Failure, match="can have 100 workloads, but this one would have 101"):
        shared.run(f"{IKADA_DP} reload-firewall")

    assert "protected=true lists=100" in shared.guard.last_lines()
    assert identity(shared, caller) == "w99"
    assert shared.path(shared.neighbour, (V4.host, 8099)) == ["w99 in", V4.peer]
    assert shared.path(shared.neighbour, (V4.host, 8000)) == [REFUSED]


def test_a_damaged_file_changes_no_identity_and_opens_no_port(shared: SharedHost):
    shared.serve(8081)
    db = shared.process("db.service")
    add(shared, "web")
    add(shared, "db", port=8081)
    (shared.guard.home / "redirect.yaml").write_text("workloads: [")

    with pytest.raises(Failure, match="the former rules stay"):
        shared.run(f"{IKADA_DP} reload-firewall")
    assert identity(shared, db) == "db"

    def restart_without_rules() -> None:
        shared.guard.stop()
        shared.run("nft flush ruleset")
        with shared.entered():
            shared.guard.launch()
        shared.refresh()

    restart_without_rules()
    assert identity(shared, db) == "db"
    assert shared.path(shared.neighbour, (V4.host, 8081)) == ["db in", V4.peer]

    (STATE / "last-config.json").write_text("[")
    restart_without_rules()
    assert identity(shared, db) is None
    assert shared.path(shared.neighbour, (V4.host, 8081)) == [REFUSED]


def test_a_sidecar_cannot_take_the_port_of_another(shared: SharedHost):
    shared.serve(8081)
    add(shared, "web")
    add(shared, "db", port=8081)
    update = {"inboundPorts": [8081], "loopbackPorts": [], "takesOutside": False}
    update |= {"strictPorts": [], "isWhole": True, "added": [], "removed": []}

    with socket.socket(socket.AF_UNIX) as stream, stream.makefile() as answers:
        stream.connect(str(GUARD_SOCKET))
        for message in ({"hello": "web"}, {"intercept": update}):
            stream.sendall(json.dumps(message).encode() + b"\n")
        *_, answer = [answers.readline() for _ in range(3)]

    assert "port 8081 belongs to db" in answer
    assert shared.path(shared.neighbour, (V4.host, 8081)) == ["db in", V4.peer]


def test_a_sidecar_cannot_speak_for_another_workload(shared: SharedHost):
    add(shared, "web")
    add(shared, "db")

    def hello(workload: str) -> str:
        script = (
            "import os, socket, sys\n"
            f"os.setuid({PROXY_USER})\n"
            "stream = socket.socket(socket.AF_UNIX)\n"
            f"stream.connect('{GUARD_SOCKET}')\n"
            "stream.sendall(sys.stdin.buffer.read())\n"
            "answers = stream.makefile('rb')\n"
            "print(answers.readline() and answers.readline().decode())"
        )
        as_web = shared.cgroups.entering("system.slice/ikada-dp@web.service")
        return run(*as_web, sys.executable, "-c", script, stdin=f'{{"hello": "{workload}"}}\n')

    assert "done" in hello("web")
    assert "ikada-dp@db.service" in hello("db")


def has_dns(caller: SocketMaker, server: str = V4.peer, port: int = 53) -> bool:
    with caller.new_socket(server, socket.SOCK_DGRAM) as client, contextlib.suppress(OSError):
        client.settimeout(1)
        client.connect((server, port))
        client.send(QUERY)
        return client.recv(512).endswith(b"company")
    return False


def test_the_dns_fallback_follows_the_workloads_and_serves_no_other_machine(shared: SharedHost):
    shared.neighbour.answer_dns((V4.peer, 53), QUERY[:2] + b"\x81\x80" + QUERY[4:] + b"company")
    container, _ = shared.add_containers(V4)
    caller = shared.process("web.service")
    web = shared.add_workload("web", has_sidecar=False, units=["web.service"])
    web.intercept()

    config = f"--config-file={shared.guard.home}/redirect.yaml"
    command = [IKADA_DP, "dns-fallback", config, f"--dns-upstream={V4.peer}"]
    fallback = Process(shared.guard.folder, f"{shared.name}-dns", *command, user=PROXY_USER)
    with shared.entered():
        fallback.launch()
    fallback.wait_while_running(lambda: has_dns(caller), "the fallback answers")

    shared.add_workload("cart", has_sidecar=False, containers=["cart"]).intercept()
    shared.announce_container("cart", container)
    assert not has_dns(container)
    assert fallback.child
    fallback.child.send_signal(signal.SIGHUP)

    fallback.wait_while_running(lambda: has_dns(container), "the fallback serves the container")
    assert has_dns(caller)

    shared.guard.stop()
    shared.run("nft flush ruleset")
    assert has_dns(shared, V4.loopback, web.dns)
    assert not has_dns(shared.neighbour, V4.host, web.dns)
    fallback.kill()
