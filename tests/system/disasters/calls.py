"""What goes on during every procedure: allowed calls, denied calls, and a limited user's writes."""

import collections
import contextlib
import itertools
import socket
import ssl
import threading
import time
from http.client import HTTPConnection, HTTPException

from tests.system.harness import Failure, Json, Traffic, request, resource, wait_until_equal

from .host import Host
from .site import WEB_PORTS, Site, apply, permission, shortened

PAUSE_SECONDS = 0.15
CALL_TIMEOUT = 20
# A restored zone waits a minute for its proxies, after the first has found it.
POLICY_TIMEOUT = 150
ALLOWED = 200
DENIED = 403


def connect(client: Host, zone: str) -> HTTPConnection:
    connection = HTTPConnection("127.0.0.1", WEB_PORTS[zone], timeout=CALL_TIMEOUT)
    with client.network():
        connection.connect()
    # Otherwise it would connect again from outside the machine.
    connection.auto_open = 0
    return connection


def send(connection: HTTPConnection) -> tuple[int, str]:
    connection.request("GET", "/")
    response = connection.getresponse()
    return response.status, response.read().decode()


def statuses(client: Host) -> list[int]:
    """Calls the service `web` of each zone once."""
    found = []
    for zone in WEB_PORTS:
        with contextlib.closing(connect(client, zone)) as connection:
            found.append(send(connection)[0])
    return found


class Calls(Traffic):
    """Calls `web` in a zone, in turn on a new connection and on one that stays open."""

    def __init__(self, client: Host, zone: str, status: int) -> None:
        super().__init__(f"{client.name} to web in {zone}", PAUSE_SECONDS)
        self.client = client
        self.zone = zone
        self.status = status
        self.kept: HTTPConnection | None = None
        self.is_new = itertools.cycle((True, False))

    def call(self) -> tuple[int, str]:
        if next(self.is_new):
            with contextlib.closing(connect(self.client, self.zone)) as connection:
                return send(connection)

        kept = self.kept or connect(self.client, self.zone)
        self.kept = None
        answer = send(kept)
        # The answer may have said that the connection closes.
        self.kept = kept if kept.sock else None
        return answer

    def send_once(self) -> None:
        try:
            status, body = self.call()
        except (OSError, HTTPException) as error:
            raise Failure(f"{self.url}: {error!r}") from error
        if status != self.status:
            raise Failure(f"{self.url}: {status} instead of {self.status}: {body}")


class LimitedUser(Traffic):
    """Jane may only write MeshTimeouts. She tries to write a permission on each node in turn."""

    def __init__(self, nodes: list[Host], is_zone: bool) -> None:
        super().__init__("jane", 2 * PAUSE_SECONDS)
        self.nodes = nodes
        self.labels = {"kuma.io/origin": "zone"} if is_zone else {}
        self.turns = itertools.count()
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.tls.check_hostname = False
        self.tls.verify_mode = ssl.CERT_NONE
        self.get_token()

    def get_token(self) -> None:
        arguments = f"--name jane --group team --valid-for {shortened(8760)}s"
        self.token = self.nodes[0].run(f"ikadactl generate user-token {arguments}").strip()

    def write(self, node: Host, kind: str, default: Json, timeout: float) -> int:
        """Writes a policy that selects no proxy, and returns the status."""
        target = {"kind": "Dataplane", "labels": {"app": "absent"}}
        policy = resource(kind, "jane", {"targetRef": target, "rules": [{"default": default}]})
        return request(
            f"https://{node.address}:5682/meshes/default/{kind.lower()}s/jane",
            "PUT",
            policy | {"labels": self.labels},
            headers={"Authorization": f"Bearer {self.token}"},
            tls=self.tls,
            timeout=timeout,
        ).status

    def write_permission(self, node: Host, timeout: float = CALL_TIMEOUT) -> int:
        default = permission("jane", "intruder")["spec"]["rules"][0]["default"]
        return self.write(node, "MeshTrafficPermission", default, timeout)

    def send_once(self) -> None:
        nodes = list(self.nodes)
        node = nodes[next(self.turns) % len(nodes)]
        with contextlib.suppress(OSError, HTTPException):
            if self.write_permission(node, timeout=2) < 300:
                raise Failure(f"jane has written a permission on {node.name}")

    def assert_has_her_role(self) -> None:
        for node in self.nodes:
            assert self.write_permission(node) == DENIED, node.name
            timeout = {"idleTimeout": "100s"}
            assert self.write(node, "MeshTimeout", timeout, CALL_TIMEOUT) in (200, 201), node.name


class RetiredAddress:
    """Listens where a retired proxy did, and notes who still connects."""

    def __init__(self, host: Host, port: int) -> None:
        self.name = host.name
        self.connections: list[str] = []
        with host.network():
            self.listener = socket.create_server((host.address, port))
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        while True:
            stream, (caller, _) = self.listener.accept()
            stream.close()
            self.connections.append(f"{time.strftime('%T')} {caller} calls the retired {self.name}")


def summarize(failures: list[str]) -> str:
    """Each failure begins with its time. Equal ones share a line."""
    times = collections.defaultdict(list)
    for failure in sorted(failures):
        at, _, text = failure.partition(" ")
        times[text].append(at)
    return "\n".join(f"{len(at)} times, {at[0]} to {at[-1]}: {text}" for text, at in times.items())


class Observer:
    """Runs all of this until the sandbox ends."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.is_canary_allowed = False
        self.retired: list[RetiredAddress] = []
        self.reported = 0

        rules = [{"mesh": "default", "types": ["MeshTimeout"], "access": ["CREATE", "UPDATE"]}]
        role = {"type": "AccessRole", "name": "timeouts", "rules": rules}
        subjects = [{"type": "Group", "name": "team"}]
        binding = {"type": "AccessRoleBinding", "name": "team", "subjects": subjects}
        for node in (site.global_nodes[0], site.east[0]):
            apply(node, role, binding | {"roles": ["timeouts"]})
        self.users = [LimitedUser(site.global_nodes, False), LimitedUser(site.east, True)]

        self.calls = [Calls(site["web-2"], "east", ALLOWED)]
        for zone in WEB_PORTS:
            self.calls.append(Calls(site["app-1"], zone, ALLOWED))
            self.calls.append(Calls(site["intruder-1"], zone, DENIED))
        for traffic in [*self.calls, *self.users]:
            traffic.start()
        for user in self.users:
            user.assert_has_her_role()

    def change_permission(self) -> None:
        """Allows or denies the canary on the global, and waits until both zones enforce that."""
        self.is_canary_allowed = not self.is_canary_allowed
        service = "canary" if self.is_canary_allowed else "nobody"
        apply(self.site.global_nodes[0], permission("canary", service))

        expected = [ALLOWED if self.is_canary_allowed else DENIED] * len(WEB_PORTS)
        wait_until_equal(
            lambda: statuses(self.site["canary-1"]),
            expected,
            "both zones enforce a new permission",
            timeout=POLICY_TIMEOUT,
        )

    def assert_nothing_went_wrong(self) -> None:
        wrong = [one for traffic in self.calls for one in traffic.failures_after(10)]
        wrong += [one for user in self.users for one in user.failures]
        wrong += [one for retired in self.retired for one in retired.connections]
        total = sum(traffic.successes for traffic in self.calls)
        print(f"{time.strftime('%T')} {total - self.reported} calls had the right outcome.")
        self.reported = total

        if wrong:
            raise AssertionError(summarize(wrong))
        for user in self.users:
            user.assert_has_her_role()
