"""Keeps requests and writes going while a scenario disturbs the machines."""

import contextlib
import itertools
import json
import ssl
import threading
import time
from collections.abc import Iterator
from functools import partial
from http.client import HTTPConnection, HTTPException

from tests.system.harness import (
    Failure,
    request,
    resource,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.systemd import (
    POLL_INTERVAL,
    SystemdMachine,
)

APPLICATION = """
[Unit]
# These machines have no network manager that would start this target.
Wants=network.target
After=network.target
[Service]
ExecStart=/usr/bin/python3 /mnt/guest/app.py
User=www-data
[Install]
WantedBy=multi-user.target
"""
# A write counts as failed if no node accepts it for this many seconds.
WRITE_TIMEOUT = 120


def start_application(machine: SystemdMachine, unit: str = "web") -> None:
    machine.write(f"/etc/systemd/system/{unit}.service", APPLICATION)
    machine.run(f"systemctl enable --now {unit}; sync -f /")
    # A call would be a caller that a strict `join` in the next minutes refuses to lock out.
    machine.wait_for("ss --listening --tcp --numeric | grep ':8080 '")


class Client:
    """A client on a machine that calls a service through its sidecar.

    With `is_denied`, a request counts as failed unless the mesh denies it.
    """

    numbers = itertools.count()

    def __init__(
        self, machine: SystemdMachine, target: str, is_denied: bool = False, posts: bool = False
    ) -> None:
        self.machine = machine
        self.unit = f"client-{next(self.numbers)}"
        self.target = target
        self.reported = 0
        status = f"curl -s --max-time 10 -o /dev/null -w '%{{http_code}}' {target}"
        machine.wait_for(f"test $({status}) = {403 if is_denied else 200}")
        arguments = target + " --denied" * is_denied + " --post" * posts
        machine.run(
            f"systemd-run --unit {self.unit} --uid www-data "
            f"-p StandardOutput=file:/run/{self.unit} python3 /mnt/guest/client.py {arguments}"
        )
        self.wait_for_progress()

    def results(self) -> list[str]:
        return self.machine.run(f"cat /run/{self.unit} || true").splitlines()

    def wait_for_progress(self) -> None:
        """Waits for a few more requests, so that those in flight are counted."""
        goal = len(self.results()) + 4
        wait_until(
            lambda: len(self.results()) >= goal,
            f"the client on {self.machine.name} makes requests",
            interval=POLL_INTERVAL,
        )

    def new_results(self) -> list[str]:
        """Returns the results since the last call."""
        results = self.results()[self.reported :]
        self.reported += len(results)
        return results

    def stop(self) -> None:
        self.wait_for_progress()
        self.machine.run(f"systemctl stop {self.unit}")


class Writer(threading.Thread):
    """Creates a policy every second. As a client behind a load balancer would, it tries another
    node when one fails.
    """

    def __init__(self, nodes: list[SystemdMachine], token: str, prefix: str, in_zone: bool) -> None:
        super().__init__(daemon=True)
        self.nodes = nodes
        self.token = token
        self.prefix = prefix
        self.labels = {"kuma.io/origin": "zone"} if in_zone else {}
        self.acknowledged: list[str] = []
        self.failed: list[str] = []
        self.stopping = threading.Event()
        self.start()

    def put(self, nodes: Iterator[SystemdMachine], name: str) -> str:
        """Makes one attempt on the next node, and returns the name."""
        node = next(nodes)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        rule = {
            "targetRef": {"kind": "Mesh"},
            "default": {"connectionLimits": {"maxConnections": 1000}},
        }
        spec = {"targetRef": {"kind": "Dataplane", "labels": {"app": "absent"}}, "to": [rule]}
        policy = resource("MeshCircuitBreaker", name, spec) | {"labels": self.labels}
        url = f"https://{node.address}:5682/meshes/default/meshcircuitbreakers/{name}"
        headers = {"Authorization": f"Bearer {self.token}"}
        response = request(url, "PUT", policy, headers=headers, tls=context, timeout=10)
        if response.status not in (200, 201):
            raise Failure(f"{response.status} {response.text}")
        return name

    def run(self) -> None:
        nodes = itertools.cycle(self.nodes)
        for name in (f"{self.prefix}-{number}" for number in itertools.count()):
            put = partial(self.put, nodes, name)
            try:
                wait_until(put, f"a node accepts {name}", timeout=WRITE_TIMEOUT, interval=0.2)
            except Failure as failure:
                self.failed.append(str(failure))
            else:
                self.acknowledged.append(name)
            if self.stopping.wait(1):
                return

    def missing_on(self, node: SystemdMachine) -> set[str]:
        listed = node.run("ikadactl get meshcircuitbreakers --size 1000 -o json")
        items = json.loads(listed)["items"]
        return set(self.acknowledged) - {
            item.get("labels", {}).get("kuma.io/display-name", item["name"]) for item in items
        }

    def wait_until_synced(self, node: SystemdMachine) -> None:
        what = f"{node.name} has every write of the global"
        wait_until_equal(lambda: self.missing_on(node), set(), what, interval=POLL_INTERVAL)


@contextlib.contextmanager
def no_plain_answers(machine: SystemdMachine) -> Iterator[None]:
    """Calls the application from outside the mesh all the time, and fails if it ever answers."""
    answers: list[str] = []
    stopping = threading.Event()

    def probe() -> None:
        while not stopping.wait(0.02):
            connection = HTTPConnection(machine.address, 8080, timeout=0.3)
            with contextlib.suppress(OSError, HTTPException), contextlib.closing(connection):
                connection.request("GET", "/")
                # The status counts even if the body never arrives, so this cannot use `request`.
                if connection.getresponse().status == 200:
                    answers.append(time.strftime("%T"))

    thread = threading.Thread(target=probe, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join()
    assert not answers, f"the application on {machine.name} has answered without mTLS"
