"""Keeps requests and writes going while a scenario disturbs the machines, and counts what fails."""

import contextlib
import itertools
import json
import ssl
import threading
import time
from collections.abc import Iterator
from http.client import HTTPConnection, HTTPException, HTTPSConnection

from machines import Machine, expect, until

APPLICATION = """
[Unit]
# These machines have no network manager that would start this target.
Wants=network.target
After=network.target
# At shutdown the sidecar drains first, and the application stops after it.
Before=ikada-dp@web.service
[Service]
ExecStart=/usr/bin/python3 /mnt/guest/app.py
User=www-data
[Install]
WantedBy=multi-user.target
"""
# A write counts as failed if no node accepts it for this many seconds.
WRITE_TIMEOUT = 120


def start_application(machine: Machine) -> None:
    machine.write("/etc/systemd/system/web.service", APPLICATION)
    machine.run("systemctl enable --now web; sync -f /")
    machine.wait_for("curl -sf localhost:8080")


class Traffic:
    """A client on a machine that calls a service through its sidecar."""

    numbers = itertools.count()

    def __init__(self, machine: Machine, target: str) -> None:
        self.machine = machine
        self.unit = f"client-{next(self.numbers)}"
        machine.wait_for(f"curl -sf --max-time 10 {target}")
        machine.run(
            f"systemd-run --unit {self.unit} --uid www-data -p StandardOutput=file:/run/{self.unit} python3 /mnt/guest/client.py {target}"
        )
        self.progress()

    def results(self) -> list[str]:
        return self.machine.run(f"cat /run/{self.unit} || true").splitlines()

    def progress(self) -> None:
        """Waits for a few more requests, so that those in flight are counted."""
        goal = len(self.results()) + 4
        until(
            f"the client on {self.machine.name} makes requests", lambda: len(self.results()) >= goal
        )

    def stop(self) -> list[str]:
        self.progress()
        self.machine.run(f"systemctl stop {self.unit}")
        return self.results()


class Writer(threading.Thread):
    """Creates a policy every second. As a client behind a load balancer would, it tries another
    node when one fails.
    """

    def __init__(self, nodes: list[Machine], token: str, prefix: str, in_zone: bool) -> None:
        super().__init__(daemon=True)
        self.nodes = nodes
        self.token = token
        self.prefix = prefix
        self.labels = {"kuma.io/origin": "zone"} if in_zone else {}
        self.acknowledged: list[str] = []
        self.failed: list[str] = []
        self.stopping = threading.Event()
        self.start()

    def put(self, node: Machine, name: str) -> str | None:
        """Returns why the write failed, or None."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        rule = {
            "targetRef": {"kind": "Mesh"},
            "default": {"connectionLimits": {"maxConnections": 1000}},
        }
        spec = {"targetRef": {"kind": "Dataplane", "labels": {"app": "absent"}}, "to": [rule]}
        body = json.dumps(
            {
                "type": "MeshCircuitBreaker",
                "mesh": "default",
                "name": name,
                "labels": self.labels,
                "spec": spec,
            }
        )
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        try:
            with contextlib.closing(
                HTTPSConnection(node.address, 5682, timeout=10, context=context)
            ) as connection:
                connection.request(
                    "PUT", f"/meshes/default/meshcircuitbreakers/{name}", body, headers
                )
                response = connection.getresponse()
                return (
                    None
                    if response.status in (200, 201)
                    else f"{response.status} {response.read()!r}"
                )
        except (OSError, HTTPException) as error:
            return repr(error)

    def run(self) -> None:
        nodes = itertools.cycle(self.nodes)
        for name in (f"{self.prefix}-{number}" for number in itertools.count()):
            end = time.monotonic() + WRITE_TIMEOUT
            while (problem := self.put(next(nodes), name)) and time.monotonic() < end:
                time.sleep(0.2)
            (self.failed if problem else self.acknowledged).append(
                f"{name}: {problem}" if problem else name
            )
            if self.stopping.wait(1):
                return

    def stop(self) -> None:
        self.stopping.set()
        self.join()
        expect(
            self.acknowledged and not self.failed,
            f"{len(self.acknowledged)} writes were acknowledged, and these failed: {self.failed}",
        )

    def missing_on(self, node: Machine) -> set[str]:
        items = json.loads(node.run("ikadactl get meshcircuitbreakers --size 1000 -o json"))[
            "items"
        ]
        return set(self.acknowledged) - {
            item.get("labels", {}).get("kuma.io/display-name", item["name"]) for item in items
        }

    def wait_until_synced(self, node: Machine) -> None:
        until(f"{node.name} has every write of the global", lambda: not self.missing_on(node))

    def expect_none_lost(self, nodes: list[Machine]) -> None:
        for node in nodes:
            expect(
                not (lost := self.missing_on(node)),
                f"{node.name} lost acknowledged writes: {sorted(lost)}",
            )


@contextlib.contextmanager
def no_plain_answers(machine: Machine) -> Iterator[None]:
    """Calls the application from outside the mesh all the time, and fails if it ever answers."""
    answers: list[str] = []
    stopping = threading.Event()

    def probe() -> None:
        while not stopping.wait(0.02):
            with (
                contextlib.suppress(OSError, HTTPException),
                contextlib.closing(
                    HTTPConnection(machine.address, 8080, timeout=0.3)
                ) as connection,
            ):
                connection.request("GET", "/")
                if connection.getresponse().status == 200:
                    answers.append(time.strftime("%T"))

    thread = threading.Thread(target=probe, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join()
    expect(
        not answers,
        f"the application on {machine.name} answered {len(answers)} requests without mTLS, the first at {answers[:1]}",
    )
