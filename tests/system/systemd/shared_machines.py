"""Two machines that each run several services, before they know of a mesh.

    apps-1    the units shop and reports, the timer sync and a shell, all of the user app;
              a cron job of the user batch; the containers search and neighbour on a bridge,
              and metrics with the host's network; root's shell
    cache-1   Redis; memcached, only on 127.0.0.1; root's shell

Everything but Redis and memcached is guest/workload.py.
"""

import json
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

from tests.system.harness import ip, resource
from tests.system.harness.systemd import Network, SystemdMachine, in_parallel

from .containers import PODMAN_SETTINGS

PROGRAM = "/usr/bin/python3 /mnt/guest/workload.py"
LOGS = "/var/lib/calls"
# The machine's address on Podman's default network, and that of the container search.
BRIDGE_ADDRESS = "10.88.0.1"
SEARCH_ADDRESS = "10.88.0.10"

SERVICE = """
[Unit]
# These machines have no network manager that would start this target.
Wants=network.target
After=network.target
StartLimitIntervalSec=0
[Service]
Type={kind}
ExecStart={command}
User=app
[Install]
WantedBy=multi-user.target
"""
# Without udev, a bridge takes the lowest MAC address of its ports. When that changes, the other
# containers lose their gateway for half a minute.
KEEP_BRIDGE_MAC = "xargs ip link set podman0 address < /sys/class/net/podman0/address"
# With `--restart always`, Podman would restart them throughout a shutdown.
START_CONTAINERS = f"""
[Unit]
# Like docker.service and podman-restart.service, it waits for the network.
After=network.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/usr/bin/podman start search
ExecStart=/bin/sh -c '{KEEP_BRIDGE_MAC}'
ExecStart=/usr/bin/podman start --all
[Install]
WantedBy=multi-user.target
"""
TIMER = """
[Timer]
OnActiveSec=0
OnUnitInactiveSec=1s
AccuracySec=100ms
[Install]
WantedBy=timers.target
"""


@dataclass(frozen=True)
class Caller:
    name: str
    machine: str
    # It joins as a service with its name.
    is_workload: bool = False
    is_on_bridge: bool = False
    is_root: bool = False


CALLERS = (
    Caller("shop", "apps-1", is_workload=True),
    Caller("reports", "apps-1", is_workload=True),
    Caller("sync", "apps-1", is_workload=True),
    Caller("batch", "apps-1", is_workload=True),
    Caller("search", "apps-1", is_workload=True, is_on_bridge=True),
    Caller("metrics", "apps-1", is_workload=True, is_root=True),
    Caller("neighbour", "apps-1", is_on_bridge=True),
    Caller("shell", "apps-1"),
    Caller("root", "apps-1", is_root=True),
    Caller("cache-root", "cache-1", is_root=True),
    Caller("outsider", "cp-1"),
)
# This container runs only for a while, at the address of search.
STRANGER = Caller("stranger", "apps-1", is_on_bridge=True)


class SharedMachines:
    def __init__(self, network: Network) -> None:
        self.network = network
        self.calls: Path = network.files / "calls"
        self.calls.mkdir()
        for name in ("wiki", STRANGER.name, *(caller.name for caller in CALLERS)):
            (self.calls / f"{name}.json").write_text("{}")

        # The router refuses what a machine sends to it by mistake, so that no call waits.
        ip("route add local 240.0.0.0/4 dev lo", f"route add local {BRIDGE_ADDRESS} dev lo")

        machines = network.add("cp-1", "apps-1", "cache-1")
        self.node, self.apps, self.cache = machines
        in_parallel(lambda machine: machine.run(f"mkdir -m 1777 {LOGS}"), machines)
        self.apps.run("useradd --system app", "useradd --system batch")

        starts = [self.start_units, self.start_containers, self.start_caches, self.start_shells]
        in_parallel(lambda start: start(), starts)

    def start_units(self) -> None:
        for name, kind, arguments in (
            ("shop", "exec", "--port 8080"),
            ("reports", "exec", "--port 8081"),
            ("wiki", "exec", "--port 8083"),
            ("sync", "oneshot", "--once"),
        ):
            text = SERVICE.format(kind=kind, command=f"{PROGRAM} {name} {arguments}")
            self.apps.write(f"/etc/systemd/system/{name}.service", text)
        self.apps.write("/etc/systemd/system/sync.timer", TIMER)

        # Any other job would wait for the next minute.
        self.apps.write("/etc/cron.d/batch", f"@reboot batch {PROGRAM} batch")
        self.apps.run(
            "systemctl enable --now shop reports wiki sync.timer",
            "systemctl stop cron",
            "rm /run/crond.reboot",
            "systemctl start cron",
        )

    def start_containers(self) -> None:
        """Their image has only links into the machine's /usr."""
        for path, text in PODMAN_SETTINGS.items():
            self.apps.write(path, text)
        self.apps.write("/etc/systemd/system/containers.service", START_CONTAINERS)
        self.apps.run(
            "mkdir image",
            "cp -P /lib /lib64 image/ || cp -P /lib image/",
            "tar -c -C image . | podman import - localhost/python",
            "systemctl enable containers",
        )
        self.run_container("search", f"--ip {SEARCH_ADDRESS} -p 8082:80", "--port 80")
        self.apps.run(KEEP_BRIDGE_MAC)
        self.run_container("metrics", "--network host")
        self.run_container("neighbour", "--ip 10.88.0.11")

    def run_container(self, name: str, options: str, arguments: str = "") -> None:
        volumes = f"-v /usr:/usr:ro -v /mnt:/mnt:ro -v {LOGS}:{LOGS}"
        self.apps.run(
            f"podman run -d --name {name} {volumes} {options} "
            f"localhost/python {PROGRAM} {name} {arguments}"
        )

    def start_caches(self) -> None:
        self.cache.run(
            "printf 'bind 0.0.0.0\\nprotected-mode no\\n' >> /etc/redis/redis.conf",
            "systemctl enable --now redis-server memcached",
        )

    def start_shells(self) -> None:
        """The node logs in by SSH, and again after a reboot."""
        for name, command in (
            ("shell", f"ssh apps-1 runuser -u app -- {PROGRAM}"),
            ("root", f"ssh apps-1 {PROGRAM}"),
            ("cache-root", f"ssh cache-1 {PROGRAM}"),
            ("outsider", f"{PROGRAM} --port 8080"),
        ):
            self.node.run(
                f"systemd-run --unit {name} -p User=root -p Restart=always -p RestartSec=1 "
                f"-p StartLimitIntervalSec=0 {command} {name}"
            )

    def apply_long_connection_timeout(self) -> None:
        """On a starved host a handshake would time out. Each call writes a new revision."""
        patient = {"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": "2m"}}
        policy = resource("MeshTimeout", "busy-host", {"to": [patient]})
        self.node.write("timeout.json", json.dumps(policy | {"labels": {"write": uuid4().hex}}))
        self.node.run("ikadactl apply -f timeout.json --wait --require-all")

    def wait_until_all_are_in_service(self) -> None:
        """A call can succeed before its client has learned of a restart, and a later one fail."""
        self.node.wait_for(
            "ikadactl get dataplanes -o json > dataplanes.json "
            "&& ! grep -E 'NotReady|not-ready' dataplanes.json "
            "&& ! ikadactl inspect dataplanes | grep Offline"
        )
        self.apply_long_connection_timeout()

    def machine_of(self, caller: Caller) -> SystemdMachine:
        return self.network[caller.machine]
