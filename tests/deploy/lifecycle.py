"""Starts the mesh of the Install page, and puts it through what happens to machines in production."""

import json
import re
import shlex
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from bed import INSTALL, Bed
from load import no_plain_answers, start_application
from machines import Machine, at_once, expect
from manual import ROOT

NODES = ("cp-1", "cp-2", "cp-3")
WEB = "web.svc.mesh.local:8080"
MOST_COMMANDS = 10
WORST_EXPOSURE = 2.5


def start(bed: Bed, packages: str = "packages") -> tuple[list[Machine], Machine, Machine]:
    with bed.phase("boot five machines and install the packages"):
        *nodes, web, app = bed.network.add(*NODES, "web-1", "app-1")
        bed.install(nodes, [web, app], packages)
        start_application(web)
    with bed.phase("from the packages to a request by name") as phase:
        bed.follow(INSTALL, "Start the mesh")
        expect(
            bed.follow(INSTALL, "Verify") == "hello from web-1",
            "the request did not reach the application",
        )
        expect(phase.commands <= MOST_COMMANDS, f"the Install page needs {phase.commands} commands")
        bed.wait_until_healthy(nodes)
    return nodes, web, app


def start_small(bed: Bed, *others: str) -> tuple[Machine, Machine, list[Machine]]:
    """Returns one node, a client in its mesh, and further machines that only have the packages'
    files.
    """
    with bed.phase("start one node and a client"):
        node, app, *rest = bed.network.add("cp-1", "app-1", *others)
        bed.install([node], [app])
        bed.download(rest)
        for machine, command in (
            (node, "ikada-cp init"),
            (node, "ikadactl enroll app --port 8080"),
            (app, "ikada-dp join TOKEN --transparent-proxy"),
        ):
            bed.type(machine, command)
    return node, app, rest


def registered(node: Machine) -> dict[str, str]:
    """Returns the address of each Dataplane."""
    return {
        item["name"]: item["networking"]["address"]
        for item in json.loads(node.run("ikadactl get dataplanes -o json"))["items"]
    }


def apply(node: Machine, kind: str, service: str, spec: dict[str, object]) -> None:
    """Writes the policy `change` for the proxies of a service."""
    target = {"targetRef": {"kind": "Dataplane", "labels": {"app": service}}}
    node.write(
        "policy.json",
        json.dumps({"type": kind, "mesh": "default", "name": "change", "spec": target | spec}),
    )
    node.run("ikadactl apply -f policy.json")


def leader_of(nodes: list[Machine]) -> Machine:
    members = json.loads(nodes[0].run("ikadactl cluster members -o json"))["items"]
    return next(
        node
        for node in nodes
        for member in members
        if member["role"] == "leader" and member["name"] == node.name
    )


def check_units(bed: Bed, node: Machine, web: Machine) -> None:
    """Every unit must run, be valid and be confined, and the files that create its user and
    directories must have had their effect.
    """
    for file in sorted((ROOT / "deploy/systemd").glob("*.service")):
        machine = node if file.name.startswith("ikada-cp") else web
        unit = file.name.replace("@", "@web")
        machine.run(f"systemctl is-active {unit}; systemctl is-enabled {unit}")
        expect(
            machine.run(f"systemctl cat {unit} | tail -n +2") == file.read_text().strip(),
            f"{unit} is not the file in deploy/systemd",
        )
        expect(
            not (problems := machine.run(f"systemd-analyze verify --man=no {unit} 2>&1")), problems
        )
        exposure = float(
            re.findall(
                r"Overall exposure level for \S+ ([\d.]+)",
                machine.run(f"systemd-analyze security {unit}"),
            )[0]
        )
        print(f"{'':40}  {unit} has the exposure {exposure}")
        expect(exposure < WORST_EXPOSURE, f"systemd-analyze security rates {unit} with {exposure}")
        bed.cover(file)
    for file in [*(ROOT / "deploy/sysusers.d").iterdir(), *(ROOT / "deploy/tmpfiles.d").iterdir()]:
        machine = node if file.name.startswith("ikada-cp") else web
        for kind, name, mode, user, group, *_ in (
            shlex.split(line) for line in file.read_text().splitlines() if not line.startswith("#")
        ):
            if kind == "u":
                machine.run(f"grep -q '^{name}:.*{user}' /etc/passwd; ps -u {name} | grep ikada")
            else:
                found = machine.run(f"stat -c '%04a %U %G' {name}")
                expect(found == f"{mode} {user} {group}", f"{name} is {found}")
        bed.cover(file)
    for port, scheme in ((5681, "http"), (5682, "https")):
        status = web.attempt(
            f"curl -sk -o /dev/null -w '%{{http_code}}' {scheme}://{node.address}:{port}/meshes"
        ).stdout
        expect(status in ("000", "401", "403"), f"an anonymous caller got {status} on port {port}")


def reload_under_a_long_request(bed: Bed, machines: list[Machine], app: Machine) -> None:
    """Replaces Envoy on each machine, while a response is on its way."""
    for machine in machines:
        before = machine.run("pidof envoy")
        with ThreadPoolExecutor() as pool:
            app.run("rm -f slow")
            slow = pool.submit(app.run, f"curl -sfN {WEB}/slow/12 -o slow")
            app.wait_for("test -s slow")
            bed.type(machine, "systemctl reload 'ikada-dp@*'")
            slow.result()
        expect(
            set(machine.run("pidof envoy").split()) - set(before.split()),
            f"the reload started no new Envoy on {machine.name}",
        )


def disturb_a_workload(bed: Bed, web: Machine, app: Machine) -> None:
    with (
        bed.phase("restart nftables, stop the sidecar and reboot its machine"),
        no_plain_answers(web),
    ):
        web.run(
            "systemctl enable --now nftables; systemctl restart nftables; systemctl reload nftables"
        )
        # The rules must also outlast their unit, just after a flush.
        web.run(
            "systemctl stop ikada-dp-firewall; nft list table ip ikada; sleep 0.5; systemctl start ikada-dp-firewall"
        )
        app.wait_for(f"curl -sf --max-time 10 {WEB}")
        # The second signal skips the drain time.
        web.run("systemctl --no-block stop ikada-dp@web")
        web.wait_for("! systemctl kill --kill-whom main ikada-dp@web")
        web.run("getent hosts cp-1.example.org")
        web.reboot()
        app.wait_for(f"curl -sf --max-time 10 {WEB}")


def lose_the_leader(bed: Bed, nodes: list[Machine], app: Machine) -> None:
    with bed.phase("the leader loses power", (app, WEB)), bed.writes(nodes):
        leader = leader_of(nodes)
        leader.cut_power()
        next(node for node in nodes if node is not leader).wait_for(
            "ikadactl --api-timeout 5s get mesh default"
        )
        leader.power_on()
        bed.wait_until_healthy(nodes)


def short(bed: Bed) -> None:
    nodes, web, app = start(bed)
    with bed.phase("check the units"):
        check_units(bed, nodes[0], web)
    lose_the_leader(bed, nodes, app)
    disturb_a_workload(bed, web, app)


def faults(bed: Bed) -> None:
    nodes, web, app = start(bed)
    call = (app, WEB)
    with bed.phase("hot restart of the server's and the client's sidecar", call):
        reload_under_a_long_request(bed, [web, app], app)
    with bed.phase("add a second instance", call):
        [second] = bed.network.add("web-2")
        bed.install([], [second])
        start_application(second)
        bed.type(nodes[1], "ikadactl enroll web --port 8080")
        bed.type(second, "ikada-dp join TOKEN --transparent-proxy")
        app.wait_for(f"curl -sf {WEB} | grep web-2")
    with bed.phase("reboot one instance", call), no_plain_answers(second):
        second.reboot()
        app.wait_for(f"curl -sf {WEB} | grep web-2")
    with bed.phase("reboot each node in turn", call), bed.writes(nodes):
        for node in nodes:
            node.reboot()
            bed.wait_until_healthy(nodes)
    with bed.phase("all nodes lose power, and one boots alone", call), bed.writes(nodes):
        time.sleep(3)
        at_once(Machine.cut_power, nodes)
        # This returns only if multi-user.target does not wait for a quorum.
        nodes[0].power_on()
        expect(
            not nodes[0].succeeds("systemctl --quiet is-active ikada-cp"),
            "a node without a quorum reports that it is ready",
        )
        at_once(Machine.power_on, nodes[1:])
        bed.wait_until_healthy(nodes)
    with bed.phase("a node fails to start seven times in a row", call):
        nodes[1].run(
            "echo 'mode: [' > /etc/ikada/broken; mount --bind /etc/ikada/broken /etc/ikada/cp.yaml; systemctl kill -s KILL ikada-cp"
        )
        nodes[1].wait_for("test $(systemctl show --property NRestarts --value ikada-cp) -ge 7")
        nodes[1].run("umount /etc/ikada/cp.yaml; rm /etc/ikada/broken")
        bed.wait_until_healthy(nodes)
    with bed.phase("restore a backup", call):
        bed.follow("docs/operate/backup.md", "Take a backup")
        nodes[0].run("echo '{type: Mesh, name: later}' | ikadactl apply -f -")
        bed.follow("docs/operate/backup.md", "Restore a backup")
        bed.wait_until_healthy(nodes)
        expect(
            "later" not in nodes[2].run("ikadactl get meshes"),
            "a mesh that is newer than the backup survived the restore",
        )
        nodes[0].wait_for("test $(ikadactl inspect dataplanes | grep -c Online) = 3")
    with bed.phase("replace a dead node", call):
        dead = nodes.pop()
        dead.cut_power()
        with bed.writes(nodes):
            nodes += bed.network.add("cp-4")
            bed.install(nodes[-1:], [])
            bed.type(nodes[0], "ikadactl enroll --node")
            bed.type(nodes[-1], "ikada-cp join TOKEN")
            bed.type(nodes[0], f"ikadactl cluster remove {dead.name}")
            bed.wait_until_healthy(nodes)
    with bed.phase("undo the installation"):
        bed.follow(
            INSTALL,
            "Undo",
            {
                "app-1": [app],
                "web-1": [web],
                "cp-1": nodes[:1],
                "cp-2": nodes[1:2],
                "cp-3": nodes[2:],
            },
        )
        for machine in [*nodes, web, app]:
            left = machine.run(
                "nft list ruleset; systemctl list-units --no-legend 'ikada*'; find /etc/systemd -name 'ikada*'; pidof envoy || true"
            )
            expect(
                "ikada" not in left and not left.isdigit(),
                f"this is left on {machine.name}: {left}",
            )
        app.run("curl -sf web-1:8080")


def zones(bed: Bed) -> None:
    nodes, _, app = start(bed)
    east_web = "web.svc.east.mesh.local:8080"
    with bed.phase("boot four more machines and install the packages"):
        top, east, edge, web = bed.network.add("global-1", "east-1", "edge-1", "web-2")
        bed.install([top, east], [edge, web])
        start_application(web)
    with bed.phase("add a global and a second zone", (app, WEB)):
        expect(
            bed.follow(INSTALL, "Add a global and a second zone") == "hello from web-2",
            "the request did not reach the other zone",
        )
    with (
        bed.phase(
            "the global reboots and the second zone's node loses power", (app, WEB), (app, east_web)
        ),
        bed.writes([top]) as writer,
    ):
        top.reboot()
        east.cut_power()
        east.power_on()
        for node in (east, nodes[0]):
            node.wait_for("ikadactl zone status --check")
    with bed.phase("both zones have every write"):
        for node in (east, nodes[0]):
            writer.wait_until_synced(node)


def chaos(bed: Bed) -> None:
    nodes, _, app = start(bed)
    # The runner switches the power by creating files, because only this process can boot a machine.
    switch = bed.network.home / "switch"
    switch.mkdir()
    ask = (
        f"touch {switch}/{{node}}.ACTION; while [ -e {switch}/{{node}}.ACTION ]; do sleep 0.1; done"
    )
    command = [
        str(bed.programs / "ikada-chaos"),
        "remote",
        "--command",
        f"ssh -F {bed.network.ssh_config} {{node}}",
        "--time=60",
        "--seed=1",
    ]
    command += [
        "--power-off",
        ask.replace("ACTION", "off"),
        "--power-on",
        ask.replace("ACTION", "on"),
        "--out",
        str(bed.network.home),
    ]
    with bed.phase("ikada-chaos refuses a part of a cluster, and breaks nothing without --yes"):
        for arguments, reason in (
            ([nodes[0].address, "--yes"], "Name all of them"),
            ([node.address for node in nodes], "no fault was injected"),
        ):
            refusal = subprocess.run(
                command + arguments, check=False, capture_output=True, text=True
            )
            expect(refusal.returncode == 2 and reason in refusal.stderr, refusal.stderr)
    with bed.phase("ikada-chaos over ssh", (app, WEB)):
        runner = subprocess.Popen(
            [*command, "--yes", *(node.address for node in nodes)], stdout=sys.stdout
        )
        while runner.poll() is None:
            for request in switch.iterdir():
                node = next(node for node in nodes if node.address == request.stem)
                (node.cut_power if request.suffix == ".off" else node.power_on)()
                request.unlink()
            time.sleep(0.05)
        expect(runner.returncode == 0, f"ikada-chaos exited with {runner.returncode}")
        expect(
            "chaos"
            not in nodes[0].run("ikadactl get meshes; nft list tables; systemctl list-timers"),
            "ikada-chaos left something behind",
        )
