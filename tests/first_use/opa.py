"""OPA policies with real Envoys. It needs root. Each case starts from what the one before it has
left.
"""

import base64
import collections
import contextlib
import json
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator

import apps
import bed
from bed import HUB, PROGRAMS, Failure, Json, Sidecar, until
from opa_mesh import KEY, MODULE, Mesh, bearer, inline, policy

VALID = bearer(3600)
EXPIRED = bearer(-3600)


def expect(found: object, wanted: object) -> None:
    assert found == wanted, f"got {found!r}, and expected {wanted!r}"


def becomes(status: int, call: Callable[[], int]) -> None:
    until(f"the status is {status}", lambda: (found := call()) != status and found)


def logs(proxy: Sidecar, text: str) -> None:
    until(f"the log has {text!r}", lambda: text not in proxy.log.read_text())


def ctl(mesh: Mesh, *arguments: str, given: Json | None = None) -> tuple[int, str]:
    command = [
        str(PROGRAMS / "ikadactl"),
        "--no-config",
        "--address=http://127.0.0.1:5681",
        *arguments,
    ]
    done = subprocess.run(
        command,
        input=json.dumps(given),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    return done.returncode, done.stdout


def says(answer: tuple[int, str], code: int, text: str) -> None:
    assert answer[0] == code and text in " ".join(answer[1].split()), (
        f"expected {code} and {text!r}, and got {answer[0]}:\n{answer[1]}"
    )


def why(mesh: Mesh, authorization: str) -> tuple[int, str]:
    return ctl(mesh, "why", "client", "server", "--header", f"authorization:{authorization}")


def secret(text: str) -> Json:
    return {
        "type": "Secret",
        "mesh": "default",
        "name": "module",
        "data": base64.b64encode(text.encode()).decode(),
    }


@contextlib.contextmanager
def denied_throughout(mesh: Mesh) -> Iterator[None]:
    """Sends requests with an expired token all the time. None may reach the application."""
    statuses: collections.Counter[int] = collections.Counter()
    done = threading.Event()

    def send() -> None:
        while not done.wait(0.02):
            with contextlib.suppress(OSError):
                statuses[mesh.status(EXPIRED)] += 1

    thread = threading.Thread(target=send, daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
    print(f"   statuses of the expired token: {dict(statuses)}")
    assert statuses[403] and set(statuses) <= {403, 503}, statuses


def tokens(mesh: Mesh) -> None:
    becomes(200, mesh.status)
    says(ctl(mesh, "diff", "-f", "-", given=policy(inline(MODULE))), 3, "OPA policy")
    mesh.cp.apply(
        policy(inline(MODULE), agentConfig={"inlineString": "decision_logs: {console: true}"})
    )
    becomes(403, mesh.status)
    expect(
        [
            mesh.status(token, "/?key=hush")
            for token in (VALID, EXPIRED, bearer(3600, "guest"), VALID[:-2])
        ],
        [200, 403, 403, 403],
    )
    says(why(mesh, VALID), 0, "The OPA policy allows the request")
    says(why(mesh, EXPIRED), 2, "The package envoy.authz of the OPA policy denies")
    logs(mesh.server, "OPA decision")
    assert all(
        hidden not in mesh.server.log.read_text() for hidden in (VALID.split(".")[1], "hush")
    )


def rejections(mesh: Mesh) -> None:
    def apply(resource: Json) -> tuple[int, str]:
        return ctl(mesh, "apply", "-f", "-", given=resource)

    says(apply(policy(inline("package p\n\nallow if { http.send({}) }"))), 1, "line 3: http.send")
    says(
        apply(policy(inline(MODULE), agentConfig={"inlineString": "bundles: {a: {service: b}}"})),
        1,
        "bundles is not supported",
    )
    says(
        apply(policy({"rego": {"secret": "default.ca-builtin-key-ca"}})),
        1,
        "does not begin with a package",
    )
    says(
        apply(policy(inline(MODULE), agentConfig={"inlineString": "status: {console: true}"})),
        0,
        "Ikada ignores status",
    )


def updates_and_restarts(mesh: Mesh) -> None:
    with denied_throughout(mesh):
        mesh.cp.apply(
            policy(inline(MODULE.replace("admin", "guest")), authConfig={"timeout": "20s"})
        )
        becomes(200, lambda: mesh.status(bearer(3600, "guest")))
        mesh.cp.apply(policy(inline(MODULE)))
        becomes(200, lambda: mesh.status(VALID))
        bed.run(mesh.server.bed / "ikada-dp", "reload", f"--work-dir={mesh.server.home}/work")
        becomes(200, lambda: mesh.status(VALID))
        for number in (signal.SIGTERM, signal.SIGKILL):
            mesh.server.stop(number)
            mesh.server.start()
            becomes(200, lambda: mesh.status(VALID))


def results_and_shadows(mesh: Mesh) -> None:
    module = """package orders
default allow := {"allowed": false, "http_status": 402, "body": "pay", "headers": {"x-price": "3"}}
allow := {"allowed": true, "headers": {"x-caller": input.attributes.source.principal}, "request_headers_to_remove": ["authorization"]} if {
  input.parsed_body.coins == 3
  input.parsed_path[0] == "shop"
}"""
    mesh.cp.apply(
        policy(
            inline(module),
            inline("package trial\nallow := false", shadow=True),
            authConfig={"requestBody": {"maxSize": 99}},
        )
    )
    becomes(200, lambda: mesh.status(VALID, "/shop", '{"coins": 3}'))
    seen = mesh.call(VALID, "/shop", '{"coins": 3}').body.decode()
    assert "x-caller: spiffe://default/client" in seen and "authorization" not in seen, seen
    denial = mesh.call(VALID, "/shop/../admin", '{"coins": 3}')
    expect(
        (denial.first_line.split()[1], denial.headers["x-price"], denial.body), ("402", "3", b"pay")
    )
    logs(mesh.server, "trial")


def failures(mesh: Mesh) -> None:
    module = inline("package p\nallow if { count(numbers.range(1, 99999999)) > 0 }")
    mesh.cp.apply(policy(module, authConfig={"statusOnError": 502}))
    becomes(502, mesh.status)
    mesh.cp.apply(policy(module, authConfig={"onAgentFailure": "allow"}))
    becomes(200, mesh.status)
    logs(mesh.server, "needs more than")


def secrets(mesh: Mesh) -> None:
    mesh.cp.apply(secret(MODULE), policy({"rego": {"secret": "module"}}))
    until(
        "the Secret's module decides",
        lambda: [mesh.status(VALID), mesh.status(EXPIRED), mesh.status()] != [200, 403, 403],
    )
    says(why(mesh, VALID), 0, "allows")
    assert KEY in mesh.server.admin("/config_dump")
    assert all(
        KEY not in mesh.cp.request(f"/meshes/default/dataplanes/server/{page}")
        for page in ("xds", "_config")
    )
    says(ctl(mesh, "apply", "-f", "-", given=secret("package p\nallow if {")), 1, "line 2")
    with denied_throughout(mesh):
        says(ctl(mesh, "delete", "secret", "module"), 0, 'read by MeshOPA "jwt"')
        logs(mesh.server, "the previous one stays in use")
        expect(mesh.status(VALID), 200)
        mesh.server.stop()
        with contextlib.suppress(Failure):
            mesh.server.start(deadline=0)
        logs(mesh.server, "requests get no decision")
        until("the proxy is not ready", lambda: "OPA policy" not in readiness(mesh.server))
        becomes(403, lambda: mesh.status(VALID))
        mesh.cp.apply(secret(MODULE))
        mesh.server.wait_until_ready(mesh.server.connect_to_launcher)
    becomes(200, lambda: mesh.status(VALID))


def readiness(proxy: Sidecar) -> str:
    try:
        return bed.fetch(proxy.connect_to_launcher(), "/ready")
    except Failure as failure:
        return str(failure)


def legacy(mesh: Mesh) -> None:
    conf = {
        "policies": [
            {"inlineString": MODULE.replace("admin", "guest")},
            {"inlineString": "package library\nunused := 1"},
        ]
    }
    mesh.cp.apply(
        {
            "type": "OPAPolicy",
            "mesh": "default",
            "name": "old",
            "selectors": [{"match": {"kuma.io/service": "server"}}],
            "conf": conf,
        }
    )
    mesh.cp.apply(policy(inline("package trial\nallow := true", shadow=True)))
    becomes(200, lambda: mesh.status(bearer(3600, "guest")))
    expect(mesh.status(VALID), 403)
    mesh.cp.delete(policy())
    with denied_throughout(mesh):
        says(ctl(mesh, "convert", "--apply"), 0, "OPAPolicy")
        expect([mesh.cp.get(kind)["total"] for kind in ("opa-policies", "meshopas")], [0, 1])
        says(why(mesh, bearer(3600, "guest")), 0, "allows")


def gateway(mesh: Mesh) -> None:
    tags = {"kuma.io/service": "edge"}
    networking = {
        "address": HUB,
        "admin": {"port": 9921},
        "gateway": {"type": "BUILTIN", "tags": tags},
    }
    edge = Sidecar(
        mesh.cp,
        {"type": "Dataplane", "mesh": "default", "name": "edge", "networking": networking},
        readiness_port=9922,
    )
    front = {
        "type": "MeshGateway",
        "mesh": "default",
        "name": "edge",
        "selectors": [{"match": tags}],
    }
    spec = {
        "targetRef": {"kind": "MeshGateway", "name": "edge"},
        "default": {"appendPolicies": [inline(MODULE)]},
    }
    mesh.cp.apply(
        edge.definition,
        front | {"conf": {"listeners": [{"port": 8080, "protocol": "HTTP"}]}},
        bed.resource("MeshOPA", "edge", spec),
    )
    edge.start()
    # The gateway has no route.
    expect([mesh.status(token, at=(HUB, 8080)) for token in (VALID, EXPIRED)], [404, 403])


def main() -> None:
    mesh = Mesh(
        bed.enter(),
        apps.describe_request,
        "--hot-restart",
        "--dynamic-configuration-interval=100ms",
    )
    for case in (
        tokens,
        rejections,
        updates_and_restarts,
        results_and_shadows,
        failures,
        secrets,
        legacy,
        gateway,
    ):
        began = time.monotonic()
        try:
            case(mesh)
        except Exception:
            print(
                f"FAILED {case.__name__}. The server's log ends with:\n{mesh.server.last_lines()}",
                flush=True,
            )
            raise
        print(f"ok {time.monotonic() - began:5.1f} s  {case.__name__}", flush=True)


if __name__ == "__main__":
    main()
