"""`ikadactl tune permissions` and `ikadactl apply --watch` with real Envoys. It needs root.

The argument says how often a bad and a harmless change are applied. With 1, only the main cases
run. Each starts from what the last has left."""

import contextlib
import json
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import apps
import bed
from bed import (
    DEADLINE,
    HUB,
    PROGRAMS,
    ROOT,
    ControlPlane,
    Json,
    Sidecar,
    dataplane,
    resource,
    until,
)

# The outbounds on 127.0.0.1. `job` first calls `api` while the proposal is in shadow, and `db` only
# after it is enforced.
WEB_TO_API = 10000
WEB_TO_DB = 10001
JOB_TO_API = 10002
JOB_TO_DB = 10003
EDGE = 8080
IKADACTL = [str(PROGRAMS / "ikadactl"), "--no-config", "--address=http://127.0.0.1:5681"]


def answer_slowly(_: str, stream: socket.socket) -> None:
    while received := stream.recv(4096):
        if received.endswith(b"\r\n\r\n"):
            time.sleep(0.03)
            stream.sendall(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok")


def call(port: int) -> str:
    """Makes one call on a new connection, and returns `ok` or what went wrong."""
    try:
        with socket.create_connection(
            (HUB if port == EDGE else "127.0.0.1", port), DEADLINE
        ) as stream:
            if port in (WEB_TO_DB, JOB_TO_DB):
                # Envoy checks the permission of a TCP connection when the client first sends.
                stream.sendall(b"ping")
                return (
                    "ok"
                    if stream.makefile("rb").read(len(apps.GREETING) + 4) == apps.GREETING + b"ping"
                    else "closed"
                )
            return apps.call(stream).removeprefix("200 ")
    except ConnectionResetError:
        return "closed"
    except OSError as error:
        return repr(error)


def becomes(port: int, wanted: str) -> None:
    until(f"port {port} answers {wanted}", lambda: (found := call(port)) != wanted and found)


@contextlib.contextmanager
def load(*ports: int) -> Iterator[list[str]]:
    """Calls each port up to 25 times a second, and collects the answers."""
    answers: list[str] = []
    stop = threading.Event()

    def repeat(port: int) -> None:
        while not stop.wait(0.04):
            answers.append(call(port))

    threads = [threading.Thread(target=repeat, args=(port,)) for port in ports]
    for thread in threads:
        thread.start()
    try:
        yield answers
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def ctl(command: str, code: int, *parts: str, given: Json | None = None) -> None:
    words = [*IKADACTL, *command.split()]
    done = subprocess.run(
        words,
        input=json.dumps(given),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert done.returncode == code, f"{command}: the exit code is {done.returncode}:\n{done.stdout}"
    apps.expect(command, " ".join(done.stdout.split()), *parts)


class Mesh:
    """`web` and the gateway `edge` call `api` over HTTP, and `web` calls `db` over TCP. A
    permission with `from` allows every client.
    """

    def __init__(self, folder: Path) -> None:
        self.cp = ControlPlane(folder)
        self.cp.start()
        self.cp.create_mesh("Disabled")
        tags = {"kuma.io/service": "edge"}
        definitions: list[Json] = [
            dataplane(
                "api",
                HUB,
                [
                    apps.served_inbound("api", 8000, answer_slowly),
                    apps.served_inbound("db", 8001, apps.greet_and_echo),
                ],
            ),
            self.client("web", 8002, WEB_TO_API, WEB_TO_DB),
            self.client("job", 8003, JOB_TO_API, JOB_TO_DB),
            {
                "type": "Dataplane",
                "mesh": "default",
                "name": "edge",
                "networking": {"address": HUB, "gateway": {"type": "BUILTIN", "tags": tags}},
            },
        ]
        self.proxies: dict[str, Sidecar] = {}
        for number, definition in enumerate(definitions):
            definition["networking"]["admin"] = {"port": 9910 + number}
            self.proxies[definition["name"]] = Sidecar(
                self.cp, definition, "--concurrency=1", readiness_port=9920 + number
            )
        # A change of permissions drains the server's connections. Without a drain time, Envoy would
        # close them in the middle of a call.
        self.proxies["api"].drain_seconds = 4
        listeners = [{"port": EDGE, "protocol": "HTTP"}]
        gateway = {
            "type": "MeshGateway",
            "mesh": "default",
            "name": "edge",
            "selectors": [{"match": tags}],
            "conf": {"listeners": listeners},
        }
        rule = {
            "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
            "default": {"backendRefs": [{"kind": "MeshService", "name": "api"}]},
        }
        route = {
            "targetRef": {"kind": "MeshGateway", "name": "edge"},
            "to": [{"targetRef": {"kind": "Mesh"}, "rules": [rule]}],
        }
        self.cp.apply(*definitions, gateway, resource("MeshHTTPRoute", "edge", route))
        for proxy in self.proxies.values():
            proxy.start()
        for port in (WEB_TO_API, WEB_TO_DB, EDGE):
            becomes(port, "ok")
        until(
            "the proxies are known to be connected",
            lambda: [proxy for proxy in self.cp.get("_permissions")["proxies"] if "error" in proxy],
        )

    @staticmethod
    def client(name: str, port: int, to_api: int, to_db: int) -> Json:
        definition = dataplane(name, HUB, [bed.inbound(name, port)])
        definition["networking"]["outbound"] = [
            {"port": at, "tags": {"kuma.io/service": to}}
            for at, to in ((to_api, "api"), (to_db, "db"))
        ]
        return definition

    def last_message(self) -> str:
        return str(json.loads(self.cp.request("/_history?mesh=default"))["items"][0]["message"])

    def request_timeout(self) -> str:
        return str(
            self.cp.get("meshtimeouts/to-api")["spec"]["to"][0]["default"]["http"]["requestTimeout"]
        )


def least_privilege(mesh: Mesh) -> None:
    lines = [line.strip() for line in (ROOT / "docs/mesh/policies.md").read_text().splitlines()]
    commands = (
        line.removeprefix("ikadactl ").partition(" |")[0]
        for line in lines
        if line.startswith("ikadactl tune permissions")
    )
    report, shadow, enforce, rollback = commands
    with load(WEB_TO_API, WEB_TO_DB, EDGE) as answers:
        ctl(
            report,
            3,
            "edge api",
            "web api",
            "web db",
            "from: * MeshTrafficPermission default/all",
            "observed for less than 1h",
        )
        ctl(f"{report} --min-observed 0s", 0, "Nothing is stored yet")
        ctl(enforce, 1, "Store them in shadow first")
        ctl(shadow, 0, '"observed-api" Created', '"observed-db" Created')
        assert call(JOB_TO_API) == "ok"
        ctl(report, 2, "job api 1 would be denied; --shadow adds it")
        ctl(
            "tune permissions --enforce --min-observed 0s",
            1,
            "would be denied: job to api",
            "--accept-risks",
        )
        ctl(shadow, 0, '"observed-api" Updated', '"observed-db" Unchanged')
        # A proxy that is away is a risk, and one that has forgotten its calls stays allowed.
        mesh.proxies["job"].stop()
        ctl(
            "tune permissions --enforce --min-observed 0s",
            1,
            "not observed, so their calls are unknown: job",
        )
        ctl(f"{report} --min-observed 0s", 3, "their calls are unknown: job")
        mesh.proxies["job"].start()
        until("job is observed again", lambda: "error" in mesh.cp.get("_permissions")["proxies"][0])
        folder = mesh.cp.home / "permissions"
        ctl(
            f"{enforce.removesuffix(' --wait')} --output-dir {folder}",
            0,
            "Delete MeshTrafficPermission default/all",
        )
        assert (folder / "meshtrafficpermission_default_observed-api.yaml").exists()
        ctl(f"apply -f {folder} --atomic --dry-run", 0, "2 resources would change")
        ctl(enforce, 0, '"all" Deleted', "All affected proxies")
        becomes(JOB_TO_DB, "closed")
        assert call(JOB_TO_API) == "ok"
        ctl(report, 3, "job db", "denied now", "is enforced")
        ctl(rollback, 0, '"all" Created')
        becomes(JOB_TO_DB, "ok")
        ctl(enforce, 0, "would be denied: job to db")
        becomes(JOB_TO_DB, "closed")
        mesh.cp.request("/_batch", mesh.cp.get("_allow?client=job&service=db")["batch"])
        becomes(JOB_TO_DB, "ok")
    failed = [answer for answer in answers if answer != "ok"]
    assert answers and not failed, (
        f"{len(failed)} of {len(answers)} legitimate calls failed: {failed[:5]}"
    )
    print(f"   none of {len(answers)} legitimate calls failed")


def timeout(value: str) -> Json:
    item = {
        "targetRef": {"kind": "MeshService", "name": "api"},
        "default": {"http": {"requestTimeout": value}},
    }
    return resource(
        "MeshTimeout", "to-api", {"targetRef": {"kind": "Dataplane", "name": "web"}, "to": [item]}
    )


def watched(seconds: int) -> str:
    return f"apply -f - --watch {seconds}s --rollback-on-error"


def timeouts(mesh: Mesh) -> None:
    runs = int(sys.argv[1])
    with load(WEB_TO_API, WEB_TO_API, WEB_TO_API):
        for run in range(runs):
            good = f"{20 + run}s"
            ctl(watched(3), 0, "web api", "not worse", "stays", given=timeout(good))
            ctl(watched(10), 2, "undid revision", given=timeout("1ms"))
            apps.expect("the history", mesh.last_message(), "the failed calls from web to api rose")
            assert mesh.request_timeout() == good
            becomes(WEB_TO_API, "ok")
    mesh.cp.apply_and_wait(timeout("9s"))
    print(
        f"   {runs} of {runs} bad timeouts were rolled back, and {runs} of {runs} harmless ones stayed"
    )


def too_little_traffic(mesh: Mesh) -> None:
    # The busy calls do not pass what changes.
    with load(WEB_TO_DB, EDGE):
        ctl(watched(3), 3, "too little traffic to judge", given=timeout("1ms"))
    mesh.cp.apply_and_wait(timeout("9s"))


def rejection(mesh: Mesh) -> None:
    # Only Envoy knows that the file is missing.
    context = {
        "@type": "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext"
    }
    tls = {
        "name": "tls",
        "typedConfig": context
        | {"commonTlsContext": {"validationContext": {"trustedCa": {"filename": "/missing"}}}},
    }
    patch = {
        "cluster": {
            "operation": "Add",
            "value": json.dumps({"name": "extra", "connectTimeout": "1s", "transportSocket": tls}),
        }
    }
    given = resource(
        "MeshProxyPatch",
        "broken",
        {
            "targetRef": {"kind": "Dataplane", "name": "web"},
            "default": {"appendModifications": [patch]},
        },
    )
    ctl(watched(1), 2, "undid revision", "the proxy web rejected it", given=given)
    assert mesh.cp.get("meshproxypatches")["total"] == 0


def predicted_denial(mesh: Mesh) -> None:
    job = {"spiffeID": {"type": "Exact", "value": "spiffe://default/job"}}
    deny = resource("MeshTrafficPermission", "no-job", {"rules": [{"default": {"deny": [job]}}]})
    # The permission selects every server, so all pairs of services need traffic.
    with load(WEB_TO_API, WEB_TO_DB, EDGE), load(JOB_TO_API) as answers:
        ctl(watched(6), 0, "denied as predicted", given=deny)
    assert answers[-1].startswith("403"), answers[-1]
    mesh.cp.delete(deny)


def vanished_calls(mesh: Mesh) -> None:
    redirect = {"type": "RequestRedirect", "requestRedirect": {"hostname": "elsewhere.test"}}
    rule = {
        "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
        "default": {"filters": [redirect]},
    }
    to = [{"targetRef": {"kind": "MeshService", "name": "api"}, "rules": [rule]}]
    route = resource(
        "MeshHTTPRoute", "away", {"targetRef": {"kind": "Dataplane", "name": "web"}, "to": to}
    )
    with load(WEB_TO_API, WEB_TO_API, WEB_TO_API):
        ctl(watched(2), 3, "from web to api have become rarer", given=route)
    mesh.cp.delete(route)
    becomes(WEB_TO_API, "ok")


@contextlib.contextmanager
def bad_timeout(mesh: Mesh, printed: str) -> Iterator[subprocess.Popen[str]]:
    """Starts a watch, and waits until it has printed a text. Nothing fails until the caller makes
    calls.
    """
    file = mesh.cp.home / "timeout.yaml"
    file.write_text(json.dumps(timeout("1ms")))
    command = [*IKADACTL, "apply", "-f", str(file), "--watch=11s", "--rollback-on-error"]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        assert process.stdout and any(printed in line for line in process.stdout)
        yield process


def client_leaves(mesh: Mesh) -> None:
    with bad_timeout(mesh, "Measuring") as process:
        process.send_signal(signal.SIGKILL)
    until(
        "the watch has ended",
        lambda: "The client left before the write" not in mesh.cp.log.read_text(),
    )
    assert mesh.request_timeout() == "9s"
    with bad_timeout(mesh, "even if you interrupt") as process:
        process.send_signal(signal.SIGKILL)
    with load(WEB_TO_API):
        until("the node has rolled back", lambda: mesh.request_timeout() != "9s")


def later_change(mesh: Mesh) -> None:
    with bad_timeout(mesh, "even if you interrupt") as process:
        mesh.cp.apply(timeout("2ms"))
        with load(WEB_TO_API, WEB_TO_API):
            apps.expect(
                "the watch",
                process.communicate()[0],
                "It was not rolled back",
                "to-api has changed since",
            )
    assert (process.returncode, mesh.request_timeout()) == (2, "2ms")


def main() -> None:
    mesh = Mesh(bed.enter())
    cases: list[Callable[[Mesh], None]] = [least_privilege, timeouts, rejection]
    if int(sys.argv[1]) > 1:
        cases += [too_little_traffic, predicted_denial, vanished_calls, client_leaves, later_change]
    for case in cases:
        began = time.monotonic()
        case(mesh)
        print(f"ok {time.monotonic() - began:5.1f} s  {case.__name__}", flush=True)


if __name__ == "__main__":
    main()
