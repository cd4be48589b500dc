"""The cases. Each begins with a proxy under test that has never used a service, and leaves the
mesh's policies as they were.
"""

import contextlib
import itertools
import json
import os
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import apps
from apps import GREETING, call, expect
from bed import HUB, HUB_IPV6, Failure, Json, Machine, fetch, paused, resource, run, until
from mesh import (
    BANK,
    CALLS,
    CHAT,
    CROWD_CALLS,
    WEB,
    Call,
    Mesh,
    external,
    get,
    legacy_external,
    route,
    server_first,
    set_header,
    to_service,
    words,
)

CASES: dict[str, Callable[[Mesh], None]] = {}


def case(function: Callable[[Mesh], None]) -> None:
    CASES[function.__name__] = function


def status(mesh: Mesh) -> Json:
    return dict(json.loads(fetch(mesh.lazy.connect_to_launcher(), "/services")))


@contextlib.contextmanager
def applied(mesh: Mesh, *resources: Json) -> Iterator[None]:
    try:
        mesh.cp.apply_and_wait(*resources)
        yield
    finally:
        mesh.cp.delete(*resources)


def virtual_listeners(machine: Machine) -> set[tuple[str, int]]:
    return {listener for listener in machine.listeners() if listener[0].startswith("24")}


def outcome(machine: Machine, address: str, port: int) -> str:
    try:
        with machine.connect(address, port) as stream:
            return call(stream)
    except ConnectionError:
        return "closed"


@contextlib.contextmanager
def open_connections(mesh: Mesh) -> Iterator[None]:
    """Keeps an HTTP and a TCP connection that were held, and two that were not. All must still work
    at the end.
    """
    mesh.assert_absent(WEB, CHAT)
    with contextlib.ExitStack() as stack:
        pairs = []
        for _ in range(2):
            web, chat = (stack.enter_context(mesh.connect(mesh.lazy, one)) for one in (WEB, CHAT))
            expect("a new connection", call(web), "200 web answers")
            assert chat.recv(100) == GREETING
            pairs.append((web, chat))
        yield
        for (web, chat), kind in zip(pairs, ("was held", "was not held"), strict=True):
            # A listener that drains would close the connection after the first of them.
            for _ in range(2):
                expect(f"a connection that {kind}", call(web), "200 web answers")
            chat.sendall(b"!")
            assert chat.recv(100) == b"!", f"a TCP connection that {kind} is closed"


@case
def first_calls_by_name(mesh: Mesh) -> None:
    mesh.first_calls(*CALLS, by_name=True)
    # The answer comes only after the load, so no connection is held.
    assert (found := status(mesh))["loadsByDns"] == len(CALLS) and found[
        "loadsByConnection"
    ] == 0, found


@case
def first_calls_by_cached_address(mesh: Mesh) -> None:
    mesh.first_calls(*CALLS)
    assert (found := status(mesh))["loadsByConnection"] == len(CALLS) and found[
        "loadsByDns"
    ] == found["held"] == 0, found
    # The detour would count each connection twice more.
    assert not (
        counted := mesh.lazy.admin("/stats?filter=system_first_use|proxy_proto.versions")
    ), counted


@case
def concurrent_first_calls_keep_open_connections(mesh: Mesh) -> None:
    with open_connections(mesh):
        mesh.assert_absent(*CROWD_CALLS)
        attempts = list(itertools.product(CROWD_CALLS, (False, False, True)))
        with ThreadPoolExecutor(len(attempts)) as pool:
            list(pool.map(lambda attempt: mesh.same_result(*attempt), attempts))
        # Each of these would drain connections.
        changes = mesh.lazy.admin(
            "/stats?filter=^listener_manager.listener_(modified|removed|in_place_updated)$"
        ).splitlines()
        assert len(changes) == 3 and all(line.endswith(": 0") for line in changes), changes


@case
def unknown_addresses_are_closed(mesh: Mesh) -> None:
    before = mesh.lazy.clusters()
    for machine in (mesh.eager, mesh.lazy):
        for address in ("240.9.9.9", "241.9.9.9", "242.9.9.9"):
            assert (found := outcome(machine, address, 80)) == "closed", (
                f"{machine.name} gets {found} from {address}"
            )
    assert mesh.lazy.clusters() == before
    for machine in (mesh.eager, mesh.lazy):
        assert (found := outcome(machine, mesh.address(WEB), 81)) == "closed", (
            f"{machine.name} gets {found} from a port that web lacks"
        )


@case
def passthrough_rules_hide_no_service(mesh: Mesh) -> None:
    port = apps.serve("outside")

    def policy(**default: object) -> Json:
        return resource("MeshPassthrough", "outside", {"default": default})

    def assert_outside(expected: str, *addresses: str) -> None:
        for machine, address in itertools.product((mesh.eager, mesh.lazy), addresses):
            expect(f"{machine.name} calls {address}", outcome(machine, address, port), expected)

    assert_outside("200 outside answers", HUB, HUB_IPV6)
    with applied(mesh, policy(passthroughMode="None")):
        assert_outside("closed", HUB, HUB_IPV6)
        mesh.first_calls(CHAT, CROWD_CALLS[0])
        # An ExternalService is also reached at its real address, which is outside the ranges of
        # virtual IPs.
        with applied(
            mesh,
            legacy_external("four", f"{HUB}:{port}"),
            legacy_external("six", f"[{HUB_IPV6}]:{port}"),
        ):
            until(
                "the real addresses answer",
                lambda: assert_outside("200 outside answers", HUB, HUB_IPV6),
            )
    # Envoy chooses a filter chain by the port first, and these are the ports of services too.
    matches = [
        {"type": "IP", "value": HUB, "protocol": "tcp", "port": port},
        {"type": "Domain", "value": "*.example.test", "protocol": "http", "port": 80},
        {"type": "CIDR", "value": "0.0.0.0/0", "protocol": "tcp", "port": WEB.port},
    ]
    with applied(mesh, policy(passthroughMode="Matched", appendMatch=matches)):
        assert_outside("200 outside answers", HUB)
        assert_outside("closed", HUB_IPV6)
        mesh.first_calls(WEB, CROWD_CALLS[1])


@case
def a_new_service_on_an_inspected_port_keeps_open_connections(mesh: Mesh) -> None:
    only_tls = {
        "default": {"appendMatch": [{"type": "IP", "value": HUB, "protocol": "tls", "port": 443}]}
    }
    # Its server speaks first, so the TLS inspector must stop waiting for the client.
    service = external("mail", apps.serve("mail", apps.greet_and_echo))
    service["spec"]["match"] = {"port": 443, "protocol": "tcp"}
    mail = Call("mail.extsvc.mesh.local", 443, server_first, CHAT.expected, ("mail",))
    with (
        applied(mesh, resource("MeshPassthrough", "outside", only_tls)),
        open_connections(mesh),
        applied(mesh, service),
    ):
        until("the new service answers", lambda: mesh.same_result(mail))
        until(
            "no listener drains",
            lambda: (
                ": 0"
                not in mesh.lazy.admin("/stats?filter=^listener_manager.total_listeners_draining$")
            ),
        )


@case
def patches_lead_to_other_clusters(mesh: Mesh) -> None:
    def patch(prefix: str, action: Json, *others: Json) -> Json:
        operations = [
            {
                "op": "add",
                "path": "/routes/0",
                "value": {"match": {"prefix": prefix}, "route": action},
            }
        ]
        change = {
            "virtualHost": {
                "operation": "Patch",
                "match": {"origin": "outbound"},
                "jsonPatches": operations,
            }
        }
        return resource(
            "MeshProxyPatch", prefix[1:], {"default": {"appendModifications": [change, *others]}}
        )

    address = {"socketAddress": {"address": HUB, "portValue": apps.serve("patched")}}
    endpoints = {
        "clusterName": "patched",
        "endpoints": [{"lbEndpoints": [{"endpoint": {"address": address}}]}],
    }
    added = {
        "cluster": {
            "operation": "Add",
            "value": json.dumps(
                {"name": "patched", "connectTimeout": "5s", "loadAssignment": endpoints}
            ),
        }
    }
    # The listener on its real address would get the routes too, and load their clusters at once.
    mesh.cp.delete(bank := mesh.cp.get("external-services/bank"))
    until("the ExternalService has left", lambda: "bank" in words(mesh.lazy.clusters()))
    with applied(
        mesh,
        patch("/own", {"cluster": "patched"}, added),
        patch("/other", {"cluster": mesh.cluster("crowd0")}),
    ):
        mesh.first_calls(to_service("store", get("/other"), "200 crowd answers", also=("crowd0",)))
        mesh.first_calls(to_service("flaky", get("/own"), "200 patched answers"), by_name=True)
    mesh.cp.apply(legacy_external("bank", bank["networking"]["address"]))
    mesh.wait_for(BANK)
    # Nobody can know which cluster this route needs.
    with applied(mesh, patch("/any", {"clusterHeader": "x-key"})):
        mesh.same_result(
            to_service(
                "blue",
                lambda stream: call(stream, "/any", mesh.cluster("crowd1")),
                "200 crowd answers",
            )
        )
        until(
            "the API says why all is loaded",
            lambda: "clusterHeader" not in mesh.cp.get("dataplanes/lazy/_loaded").get("reason", ""),
        )


@case
def changes_apply_when_the_rollout_ends(mesh: Mesh) -> None:
    warm, cold = (
        to_service(name, get(), f"200 {name} answers", "x-changed: yes")
        for name in ("blue", "green")
    )
    mesh.first_calls(replace(warm, expected=()))
    with applied(
        mesh, *(route(name, set_header("x-changed", "yes")) for name in ("blue", "green"))
    ):
        mesh.same_result(warm)
        mesh.first_calls(cold)
        # An Envoy that cannot take a change to a service in use holds the rollout back.
        with paused(mesh.lazy.envoy_pid()):
            try:
                mesh.cp.apply_and_wait(route("blue", set_header("x-changed", "again")), timeout=2)
            except Failure as failure:
                expect("the rollout", str(failure), "default/lazy")
            else:
                raise Failure("the rollout has ended although Envoy is stopped")


@case
def services_come_move_and_go(mesh: Mesh) -> None:
    new = Call("new.extsvc.mesh.local", 80, get(), ("200 second answers",), ("new",))
    mesh.cp.apply(external("new", apps.serve("first")))
    try:
        mesh.wait_for(replace(new, expected=("200 first answers",)))
        address = mesh.address(new)
        mesh.cp.apply_and_wait(external("new", apps.serve("second")))
        mesh.first_calls(new)
        mesh.cp.apply_and_wait(external("new", apps.serve("third")))
        mesh.same_result(replace(new, expected=("200 third answers",)))
    finally:
        mesh.cp.delete(external("new", 1))
    until(
        "the deleted service has left Envoy",
        lambda: (address, 80) in mesh.lazy.listeners() or "new" in words(mesh.lazy.clusters()),
    )


@case
def a_rejection_at_first_use_is_reported(mesh: Mesh) -> None:
    def is_reported() -> bool:
        return "unknown-socket" in json.dumps(
            mesh.cp.get("dataplanes/lazy/_overview")["dataplaneInsight"]
        )

    broken = CROWD_CALLS[0]
    change = {
        "cluster": {
            "operation": "Patch",
            "match": {"name": mesh.cluster("crowd0")},
            "value": "transportSocket: {name: unknown-socket}",
        }
    }
    spec = {
        "targetRef": {"kind": "Dataplane", "name": "lazy"},
        "default": {"appendModifications": [change]},
    }
    with applied(mesh, resource("MeshProxyPatch", "broken", spec)):
        mesh.assert_absent(broken)
        assert not is_reported()
        assert not outcome(mesh.lazy, mesh.address(broken), 80).startswith("200")
        until("the insight has Envoy's reason", lambda: not is_reported())
        mesh.first_calls(WEB)
    until("the corrected service answers", lambda: mesh.same_result(broken))


@case
def the_api_says_what_is_loaded(mesh: Mesh) -> None:
    def listeners() -> set[str]:
        return set(mesh.cp.get("dataplanes/lazy/_loaded")["listeners"])

    def counts() -> Json:
        return dict(
            mesh.cp.get("dataplanes/lazy/_overview")["dataplaneInsight"].get("firstUse", {})
        )

    until(
        "the API knows the mode", lambda: not mesh.cp.get("dataplanes/lazy/_loaded")["onFirstUse"]
    )
    assert not mesh.cp.get("dataplanes/eager/_loaded")["onFirstUse"]
    before = listeners()
    names = set(mesh.lazy.admin("/listeners").splitlines())
    mesh.first_calls(WEB, by_name=True)
    mesh.first_calls(CHAT)
    added = {
        line.split("::")[0] for line in set(mesh.lazy.admin("/listeners").splitlines()) - names
    }
    assert len(added) == 2 and listeners() - before == added, (
        f"Envoy has added {added}, and the API {listeners() - before}"
    )
    wanted = {"known": len(virtual_listeners(mesh.eager)), "loaded": 2}
    until(
        f"the insight and ikada-dp count {wanted}",
        lambda: [one for one in (counts(), status(mesh)) if not wanted.items() <= one.items()],
    )
    shown = mesh.cp.ctl("inspect", "dataplane", "lazy", "--type=loaded")
    expect("ikadactl inspect", shown, *added, "loads each service at its first use")
    assert "blue" not in shown, shown


@case
def a_scan_loads_what_the_other_mode_has(mesh: Mesh) -> None:
    assert not virtual_listeners(mesh.lazy), virtual_listeners(mesh.lazy)
    for address, port in virtual_listeners(mesh.eager):
        mesh.lazy.connect(address, port).close()
    until(
        "Envoy has every listener",
        lambda: virtual_listeners(mesh.eager) ^ virtual_listeners(mesh.lazy),
    )
    extra = {
        name
        for name in mesh.eager.clusters() ^ mesh.lazy.clusters()
        if "system_first_use" not in name
    }
    assert not extra, f"only one of the modes has the clusters {extra}"


@case
def a_hot_restart_keeps_connections_and_services(mesh: Mesh) -> None:
    old = mesh.lazy.envoy_pid()
    with open_connections(mesh), ThreadPoolExecutor(1) as pool:
        # Envoy holds this connection when the reload is asked for, because ikada-dp cannot answer.
        with paused(mesh.lazy.pid):
            held = mesh.connect(mesh.lazy, CROWD_CALLS[0])
            apps.send(held)
            reload = pool.submit(
                run, mesh.lazy.bed / "ikada-dp", "reload", f"--work-dir={mesh.lazy.home}/work"
            )
        # First uses fall into the steps of the reload.
        for one in CROWD_CALLS[1:-1]:
            mesh.same_result(one)
            time.sleep(0 if reload.done() else 0.2)
        reload.result()
        with held:
            expect("the held connection", apps.receive(held), "200 crowd answers")
    assert mesh.lazy.envoy_pid() != old
    until(
        "the new Envoy has the services in use",
        lambda: not all(all(mesh.presence(one)) for one in (WEB, CHAT, *CROWD_CALLS[:-1])),
    )
    mesh.first_calls(CROWD_CALLS[-1])


@case
def a_failed_hot_restart_and_a_crash_lose_no_service(mesh: Mesh) -> None:
    def reload() -> str:
        return run(mesh.lazy.bed / "ikada-dp", "reload", f"--work-dir={mesh.lazy.home}/work")

    def is_successor(pid: int) -> bool:
        return "--restart-epoch\x001\x00" in Path(f"/proc/{pid}/cmdline").read_text()

    new = Call("new.extsvc.mesh.local", 80, get(), ("200 new answers",), ("new",))
    changed = to_service("blue", get(), "200 blue answers", "x-changed: yes")
    mesh.first_calls(replace(changed, expected=()))
    with open_connections(mesh), ThreadPoolExecutor(1) as pool, contextlib.ExitStack() as stack:
        outcome_of_reload = pool.submit(reload)
        until("the new Envoy runs", lambda: not is_successor(mesh.lazy.envoy_pid()), pause=0.01)
        os.kill(successor := mesh.lazy.envoy_pid(), signal.SIGSTOP)
        # Only the previous program can have told this one of these services.
        with paused(mesh.cp.pid):
            mesh.first_calls(CROWD_CALLS[0])
        # The new Envoy has no stream, so the old one follows the control plane.
        stack.enter_context(
            applied(
                mesh,
                route("blue", set_header("x-changed", "yes")),
                external("new", apps.serve("new")),
            )
        )
        until("the old Envoy has the changed route", lambda: mesh.same_result(changed))
        until("the old Envoy has the new service", lambda: mesh.same_result(new))
        # The control plane would repair a rollback.
        stack.enter_context(paused(mesh.cp.pid))
        os.kill(successor, signal.SIGKILL)
        expect("the reload", str(outcome_of_reload.exception()), "nothing was reloaded")
        mesh.first_calls(CROWD_CALLS[1])
        mesh.same_result(changed)
        mesh.same_result(new)
    until("the deleted service has left Envoy", lambda: "new" in words(mesh.lazy.clusters()))
    reload()
    mesh.assert_loaded(WEB, *CROWD_CALLS[:2])
    # The first crash is that of an Envoy beside its predecessor, and the second one ends both.
    for one in CROWD_CALLS[2:4]:
        os.kill(killed := mesh.lazy.envoy_pid(), signal.SIGKILL)
        until("another Envoy runs", lambda: mesh.lazy.envoy_pid() <= killed)
        mesh.lazy.wait_until_ready(mesh.lazy.connect_to_launcher)
        mesh.first_calls(one)
        mesh.assert_loaded(WEB)


@case
def a_restart_keeps_the_services_in_use(mesh: Mesh) -> None:
    mesh.first_calls(WEB, by_name=True)
    mesh.first_calls(CHAT)
    mesh.lazy.stop()
    mesh.lazy.start()
    mesh.assert_loaded(WEB, CHAT)
    mesh.same_result(WEB)
    mesh.first_calls(CROWD_CALLS[0])


@case
def first_use_outlives_the_control_plane_and_envoy(mesh: Mesh) -> None:
    mesh.cp.stop(signal.SIGKILL)
    try:
        mesh.first_calls(*CALLS[::2], by_name=True)
        mesh.first_calls(*CALLS[1::2])
        os.kill(killed := mesh.lazy.envoy_pid(), signal.SIGKILL)
        until("another Envoy runs", lambda: mesh.lazy.envoy_pid() == killed)
        mesh.lazy.wait_until_ready(mesh.lazy.connect_to_launcher)
        mesh.assert_loaded(*CALLS)
        mesh.same_result(WEB)
        mesh.first_calls(CROWD_CALLS[0])
        mesh.first_calls(CROWD_CALLS[1], by_name=True)
    finally:
        mesh.cp.start()
    # The rollout cannot wait for a proxy that has not connected again.
    with applied(mesh, route("blue", set_header("x-changed", "yes"))):
        until(
            "a change arrives",
            lambda: mesh.same_result(to_service("blue", get(), "x-changed: yes")),
        )
    mesh.first_calls(CROWD_CALLS[2])
