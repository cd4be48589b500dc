"""The tests share one mesh, and each leaves its policies as they were."""

import contextlib
import itertools
import json
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from tests.system.harness import (
    HUB,
    Failure,
    Json,
    Machine,
    Node,
    apps,
    paused,
    resource,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.apps import call
from tests.system.harness.hub import (
    HUB_IPV6,
    start_mtls_node,
)

from .mesh import (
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
    to,
    to_service,
    words,
)

pytestmark = [pytest.mark.short, pytest.mark.sandbox]


@pytest.fixture(scope="module")
def node(hub: None, folder: Path) -> Node:
    # A retry would hide that a first attempt has failed.
    return start_mtls_node(folder, "Everywhere", skipCreatingInitialPolicies=["MeshRetry"])


@pytest.fixture(scope="module")
def running_mesh(node: Node, machine: Machine) -> Mesh:
    return Mesh(node, machine)


@pytest.fixture
def mesh(running_mesh: Mesh, request: pytest.FixtureRequest) -> Mesh:
    """The mesh, with a proxy under test that has never used a service."""
    with running_mesh.lazy.log.open("a") as log:
        print(f"--- {request.node.name}", file=log)
    running_mesh.lazy.start_cold()
    assert running_mesh.load_counts()["catalogue"]
    return running_mesh


def virtual_listeners(machine: Machine) -> set[tuple[str, int]]:
    return {listener for listener in machine.listeners() if listener[0].startswith("24")}


def outcome(machine: Machine, address: str, port: int) -> str:
    try:
        with machine.connect(address, port) as stream:
            return call(stream)
    except ConnectionError:
        return "closed"


def patch_virtual_hosts(name: str, path: str, value: object, *others: Json) -> Json:
    """Returns a MeshProxyPatch that adds a value to the virtual host of each outbound."""
    change = {
        "virtualHost": {
            "operation": "Patch",
            "match": {"origin": "outbound"},
            "jsonPatches": [{"op": "add", "path": path, "value": value}],
        }
    }
    return resource("MeshProxyPatch", name, {"default": {"appendModifications": [change, *others]}})


def crash_envoy(machine: Machine) -> None:
    """Kills Envoy, and waits until ikada-dp has replaced it."""
    killed = machine.envoy_pid()
    os.kill(killed, signal.SIGKILL)
    wait_until(lambda: machine.envoy_pid() > killed, "another Envoy runs")
    machine.wait_until_ready()


def test_a_dns_query_loads_the_service(mesh: Mesh) -> None:
    mesh.assert_first_calls(*CALLS, by_name=True)
    counts = mesh.load_counts()
    assert counts["loadsByDns"] == len(CALLS)
    # The answer comes only after the load, so no connection is held.
    assert counts["loadsByConnection"] == 0


def test_a_connection_to_a_cached_address_loads_the_service(mesh: Mesh) -> None:
    mesh.assert_first_calls(*CALLS)
    counts = mesh.load_counts()
    assert counts["loadsByConnection"] == len(CALLS)
    assert counts["loadsByDns"] == 0
    assert counts["held"] == 0
    # The resources of the detour add no statistics.
    assert not mesh.lazy.admin("/stats?filter=system_first_use|proxy_proto.versions")


def test_concurrent_first_calls_keep_open_connections(mesh: Mesh) -> None:
    with mesh.open_connections():
        mesh.assert_absent(*CROWD_CALLS)
        attempts = list(itertools.product(CROWD_CALLS, (False, False, True)))
        with ThreadPoolExecutor(len(attempts)) as pool:
            list(pool.map(lambda attempt: mesh.assert_same_result(*attempt), attempts))
        # Each of these would drain connections.
        changes = mesh.lazy.admin(
            "/stats?filter=^listener_manager.listener_(modified|removed|in_place_updated)$"
        ).splitlines()
        assert len(changes) == 3
        assert all(line.endswith(": 0") for line in changes), changes


def test_unknown_addresses_are_closed(mesh: Mesh) -> None:
    before = mesh.lazy.clusters()
    for machine in (mesh.eager, mesh.lazy):
        for address in ("240.9.9.9", "241.9.9.9", "242.9.9.9"):
            assert outcome(machine, address, 80) == "closed", machine.name
    assert mesh.lazy.clusters() == before
    for machine in (mesh.eager, mesh.lazy):
        assert outcome(machine, mesh.address(WEB), 81) == "closed", machine.name


def test_passthrough_rules_hide_no_service(mesh: Mesh) -> None:
    port = apps.serve("outside")

    def policy(**default: object) -> Json:
        return resource("MeshPassthrough", "outside", {"default": default})

    def outside(*addresses: str) -> set[str]:
        """Returns the first lines of what both machines get from these addresses."""
        calls = itertools.product((mesh.eager, mesh.lazy), addresses)
        return {outcome(machine, address, port).splitlines()[0] for machine, address in calls}

    answered = {"200 outside answers /"}
    assert outside(HUB, HUB_IPV6) == answered
    with mesh.applied(policy(passthroughMode="None")):
        assert outside(HUB, HUB_IPV6) == {"closed"}
        mesh.assert_first_calls(CHAT, CROWD_CALLS[0])
        # An ExternalService is also reached at its real address, which is outside the ranges of
        # virtual IPs.
        with mesh.applied(
            legacy_external("four", f"{HUB}:{port}"), legacy_external("six", f"[{HUB_IPV6}]:{port}")
        ):
            wait_until_equal(lambda: outside(HUB, HUB_IPV6), answered, "the real addresses answer")
    # Envoy chooses a filter chain by the port first, and these are the ports of services too.
    matches = [
        {"type": "IP", "value": HUB, "protocol": "tcp", "port": port},
        {"type": "Domain", "value": "*.example.test", "protocol": "http", "port": 80},
        {"type": "CIDR", "value": "0.0.0.0/0", "protocol": "tcp", "port": WEB.port},
    ]
    with mesh.applied(policy(passthroughMode="Matched", appendMatch=matches)):
        assert outside(HUB) == answered
        assert outside(HUB_IPV6) == {"closed"}
        mesh.assert_first_calls(WEB, CROWD_CALLS[1])


def test_a_new_service_on_an_inspected_port_keeps_open_connections(mesh: Mesh) -> None:
    only_tls = {
        "default": {"appendMatch": [{"type": "IP", "value": HUB, "protocol": "tls", "port": 443}]}
    }
    # Its server speaks first, so the TLS inspector must stop waiting for the client.
    service = external("mail", apps.serve("mail", apps.greet_and_echo))
    service["spec"]["match"] = {"port": 443, "protocol": "tcp"}
    mail = Call("mail.extsvc.mesh.local", 443, server_first, CHAT.expected, ("mail",))
    with (
        mesh.applied(resource("MeshPassthrough", "outside", only_tls)),
        mesh.open_connections(),
        mesh.applied(service),
    ):
        wait_until(lambda: mesh.assert_same_result(mail), "the new service answers")
        draining = "/stats?filter=^listener_manager.total_listeners_draining$"
        wait_until(lambda: ": 0" in mesh.lazy.admin(draining), "no listener drains")


def test_patches_lead_to_other_clusters(mesh: Mesh) -> None:
    def patch(prefix: str, action: Json, *others: Json) -> Json:
        first = {"match": {"prefix": prefix}, "route": action}
        return patch_virtual_hosts(prefix[1:], "/routes/0", first, *others)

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
    bank = mesh.get("external-services/bank")
    mesh.cp.delete_batch(bank)
    wait_until(lambda: "bank" not in words(mesh.lazy.clusters()), "the ExternalService has left")
    with mesh.applied(
        patch("/own", {"cluster": "patched"}, added),
        patch("/other", {"cluster": mesh.cluster("crowd0")}),
    ):
        mesh.assert_first_calls(
            to_service("store", get("/other"), "200 crowd answers", also=("crowd0",))
        )
        mesh.assert_first_calls(
            to_service("flaky", get("/own"), "200 patched answers"), by_name=True
        )
    mesh.cp.apply_batch(legacy_external("bank", bank["networking"]["address"]))
    mesh.wait_for(BANK)
    # Nobody can know which cluster this route needs.
    with mesh.applied(patch("/any", {"clusterHeader": "x-key"})):
        mesh.assert_same_result(
            to_service(
                "blue",
                lambda stream: call(stream, "/any", mesh.cluster("crowd1")),
                "200 crowd answers",
            )
        )
        wait_until(
            lambda: "clusterHeader" in mesh.get("dataplanes/lazy/_loaded").get("reason", ""),
            "the API says why all is loaded",
        )


def test_no_request_fails_while_a_proxy_leaves_the_catalogue_and_returns(mesh: Mesh) -> None:
    unknowable = {"match": {"prefix": "/any"}, "route": {"clusterHeader": "x-key"}}
    obstacle = patch_virtual_hosts("any", "/routes/0", unknowable)
    checked = to("MeshHealthCheck", "web", default={"tcp": {}})
    is_over = threading.Event()

    def keep_calling() -> None:
        while not is_over.wait(0.01):
            mesh.result(mesh.lazy, WEB, by_name=True)

    with ThreadPoolExecutor(1) as pool, contextlib.ExitStack() as stack:
        stack.callback(is_over.set)
        calls = pool.submit(keep_calling)
        wait_until(lambda: all(mesh.presence(WEB)), "the service is in use")
        # Only the node generates a service that has a health check.
        with mesh.applied(checked):
            assert mesh.load_counts()["catalogue"]
        with mesh.applied(obstacle):
            wait_until(lambda: not mesh.load_counts()["catalogue"], "the catalogue has gone")
            mesh.assert_same_result(CHAT, by_name=True)
        with mesh.applied(route("blue", set_header("x-changed", "yes"))):
            assert mesh.load_counts()["catalogue"]
            mesh.assert_same_result(to_service("blue", get(), "x-changed: yes"), by_name=True)
    calls.result()
    assert mesh.lazy.admin("/stats?filter=listener_removed").strip().endswith(": 0")


def test_a_producers_health_check_starts_at_the_first_use(mesh: Mesh) -> None:
    # The first round takes longer than a first connection may wait.
    check = to("MeshHealthCheck", "blue", default={"http": {"path": "/hang"}})
    check["labels"] = {"kuma.io/policy-role": "producer"}
    check["spec"]["targetRef"] = {"kind": "Dataplane", "name": "lazy"}
    with mesh.applied(check):
        mesh.assert_first_calls(to_service("blue", get(), "200 blue answers"))
        wait_until(lambda: "/hang" in mesh.lazy.admin("/config_dump"), "Envoy has the check")


def test_changes_apply_when_the_rollout_ends(mesh: Mesh) -> None:
    warm = to_service("blue", get(), "200 blue answers", "x-changed: yes")
    cold = to_service("green", get(), "200 green answers", "x-changed: yes")
    mesh.assert_first_calls(replace(warm, expected=()))
    with mesh.applied(*(route(name, set_header("x-changed", "yes")) for name in ("blue", "green"))):
        mesh.assert_same_result(warm)
        mesh.assert_first_calls(cold)
        # An Envoy that cannot take a change to a service in use holds the rollout back.
        with paused(mesh.lazy.envoy_pid()), pytest.raises(Failure, match="default/lazy"):
            mesh.cp.apply_and_wait(route("blue", set_header("x-changed", "again")), timeout=2)


def test_services_come_move_and_go(mesh: Mesh) -> None:
    new = Call("new.extsvc.mesh.local", 80, get(), ("200 second answers",), ("new",))
    mesh.cp.apply_batch(external("new", apps.serve("first")))
    try:
        mesh.wait_for(replace(new, expected=("200 first answers",)))
        address = mesh.address(new)
        mesh.cp.apply_and_wait(external("new", apps.serve("second")))
        mesh.assert_first_calls(new)
        mesh.cp.apply_and_wait(external("new", apps.serve("third")))
        mesh.assert_same_result(replace(new, expected=("200 third answers",)))
    finally:
        mesh.cp.delete_batch(external("new", 1))
    wait_until(lambda: (address, 80) not in mesh.lazy.listeners(), "the listener has left Envoy")
    wait_until(lambda: "new" not in words(mesh.lazy.clusters()), "the cluster has left Envoy")


def test_a_rejection_at_first_use_is_reported(mesh: Mesh) -> None:
    def is_reported() -> bool:
        return "unknown-socket" in json.dumps(
            mesh.get("dataplanes/lazy/_overview")["dataplaneInsight"]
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
    with mesh.applied(resource("MeshProxyPatch", "broken", spec)):
        mesh.assert_absent(broken)
        assert not is_reported()
        assert not outcome(mesh.lazy, mesh.address(broken), 80).startswith("200")
        wait_until(is_reported, "the insight has Envoy's reason")
        mesh.assert_first_calls(WEB)
    wait_until(lambda: mesh.assert_same_result(broken), "the corrected service answers")


def test_the_api_says_what_is_loaded(mesh: Mesh) -> None:
    def listeners() -> set[str]:
        return set(mesh.get("dataplanes/lazy/_loaded")["listeners"])

    def counts() -> Json:
        return dict(mesh.get("dataplanes/lazy/_overview")["dataplaneInsight"].get("firstUse", {}))

    wait_until(lambda: mesh.get("dataplanes/lazy/_loaded")["onFirstUse"], "the API knows the mode")
    assert not mesh.get(f"dataplanes/{mesh.eager.name}/_loaded")["onFirstUse"]
    before = listeners()
    names = set(mesh.lazy.admin("/listeners").splitlines())
    mesh.assert_first_calls(WEB, by_name=True)
    mesh.assert_first_calls(CHAT)
    added = {
        line.split("::")[0] for line in set(mesh.lazy.admin("/listeners").splitlines()) - names
    }
    assert len(added) == 2
    assert listeners() - before == added
    wanted = {"known": len(virtual_listeners(mesh.eager)), "loaded": 2}
    wait_until(
        lambda: all(wanted.items() <= one.items() for one in (counts(), mesh.load_counts())),
        f"the insight and ikada-dp count {wanted}",
    )
    shown = mesh.cp.ctl("inspect", "dataplane", "lazy", "--type=loaded")
    assert all(name in shown for name in added), shown
    assert "loads each service at its first use" in shown
    assert "blue" not in shown


def test_a_scan_loads_what_the_other_mode_has(mesh: Mesh) -> None:
    assert not virtual_listeners(mesh.lazy)
    for address, port in virtual_listeners(mesh.eager):
        mesh.lazy.connect(address, port).close()
    wait_until(
        lambda: virtual_listeners(mesh.lazy) == virtual_listeners(mesh.eager),
        "Envoy has every listener",
    )
    extra = {
        name
        for name in mesh.eager.clusters() ^ mesh.lazy.clusters()
        if "system_first_use" not in name
    }
    assert not extra, f"only one of the modes has the clusters {extra}"


def test_a_hot_restart_keeps_connections_and_services(mesh: Mesh) -> None:
    old = mesh.lazy.envoy_pid()
    with mesh.open_connections(), ThreadPoolExecutor(1) as pool:
        # Envoy holds this connection when the reload is asked for, because ikada-dp cannot answer.
        with paused(mesh.lazy.pid):
            held = mesh.connect(mesh.lazy, CROWD_CALLS[0])
            apps.send(held)
            reload = pool.submit(mesh.lazy.reload)
        # First uses fall into the steps of the reload.
        for one in CROWD_CALLS[1:-1]:
            mesh.assert_same_result(one)
            time.sleep(0 if reload.done() else 0.2)
        reload.result()
        with held:
            assert "200 crowd answers" in apps.receive(held)
    assert mesh.lazy.envoy_pid() != old
    wait_until(
        lambda: all(all(mesh.presence(one)) for one in (WEB, CHAT, *CROWD_CALLS[:-1])),
        "the new Envoy has the services in use",
    )
    mesh.assert_first_calls(CROWD_CALLS[-1])


def test_a_failed_hot_restart_and_a_crash_lose_no_service(mesh: Mesh) -> None:
    def is_successor(pid: int) -> bool:
        return "--restart-epoch\x001\x00" in Path(f"/proc/{pid}/cmdline").read_text()

    new = Call("new.extsvc.mesh.local", 80, get(), ("200 new answers",), ("new",))
    changed = to_service("blue", get(), "200 blue answers", "x-changed: yes")
    mesh.assert_first_calls(replace(changed, expected=()))
    with mesh.open_connections(), ThreadPoolExecutor(1) as pool, contextlib.ExitStack() as stack:
        reload = pool.submit(mesh.lazy.reload)
        wait_until(lambda: is_successor(mesh.lazy.envoy_pid()), "the new Envoy runs", interval=0.01)
        successor = mesh.lazy.envoy_pid()
        os.kill(successor, signal.SIGSTOP)
        # The new ikada-dp can know these services only from its predecessor.
        with paused(mesh.cp.pid):
            mesh.assert_first_calls(CROWD_CALLS[0])
            mesh.assert_first_calls(to_service("green", get(), "200 green"), by_name=True)
        # The new Envoy has no stream, so the old one follows the control plane.
        stack.enter_context(
            mesh.applied(
                route("blue", set_header("x-changed", "yes")), external("new", apps.serve("new"))
            )
        )
        wait_until(lambda: mesh.assert_same_result(changed), "the old Envoy has the changed route")
        wait_until(lambda: mesh.assert_same_result(new), "the old Envoy has the new service")
        # The control plane would repair a rollback.
        stack.enter_context(paused(mesh.cp.pid))
        os.kill(successor, signal.SIGKILL)
        assert "nothing was reloaded" in str(reload.exception())
        mesh.assert_first_calls(CROWD_CALLS[1], to_service("store", get(), "200 store"))
        mesh.assert_same_result(changed)
        mesh.assert_same_result(new)
    wait_until(lambda: "new" not in words(mesh.lazy.clusters()), "the service has left Envoy")
    mesh.lazy.reload()
    mesh.assert_loaded(WEB, *CROWD_CALLS[:2])
    # The first crash is that of an Envoy beside its predecessor, and the second one ends both.
    for one in CROWD_CALLS[2:4]:
        crash_envoy(mesh.lazy)
        mesh.assert_first_calls(one)
        mesh.assert_loaded(WEB)


def test_a_restart_keeps_the_services_in_use(mesh: Mesh) -> None:
    mesh.assert_first_calls(WEB, by_name=True)
    mesh.assert_first_calls(CHAT)
    mesh.lazy.restart()
    mesh.assert_loaded(WEB, CHAT)
    mesh.assert_same_result(WEB)
    mesh.assert_first_calls(CROWD_CALLS[0])


def test_policies_apply_to_a_first_request_without_the_control_plane(mesh: Mesh) -> None:
    log = mesh.lazy.work_dir / "access.log"
    line = "%KUMA_SOURCE_SERVICE% %REQ(x-routed)% %REQ(x-patched)% %RESPONSE_CODE%"
    file = {"path": str(log), "format": {"type": "Plain", "plain": line}}
    logged = to("MeshAccessLog", "blue", default={"backends": [{"type": "File", "file": file}]})
    logged["spec"]["targetRef"] = {"kind": "Dataplane", "name": "lazy"}
    header = {"header": {"key": "x-patched", "value": "patched"}}
    with mesh.applied(
        route("blue", set_header("x-routed", "routed")),
        to("MeshTimeout", "blue", default={"http": {"requestTimeout": "200ms"}}),
        logged,
        patch_virtual_hosts("header", "/requestHeadersToAdd", [header]),
    ):
        assert mesh.load_counts()["catalogue"]
        with paused(mesh.cp.pid):
            mesh.assert_first_calls(to_service("blue", get("/hang"), "504 "), by_name=True)
            # This signal makes Envoy flush its logs, which it otherwise does every 10 s.
            os.kill(mesh.lazy.envoy_pid(), signal.SIGUSR1)
            wait_until_equal(log.read_text, "client routed patched 504\n", "the request is logged")


def test_first_use_outlives_the_control_plane_and_envoy(mesh: Mesh) -> None:
    mesh.cp.kill()
    try:
        mesh.assert_first_calls(*CALLS[::2], by_name=True)
        mesh.assert_first_calls(*CALLS[1::2])
        crash_envoy(mesh.lazy)
        mesh.assert_loaded(*CALLS)
        mesh.assert_same_result(WEB)
        mesh.assert_first_calls(CROWD_CALLS[0])
        mesh.assert_first_calls(CROWD_CALLS[1], by_name=True)
        # The node sends external services, but this one comes from the saved catalogue.
        mesh.assert_first_calls(Call("store.mesh", 80, get(), ("200 store",), ()), by_name=True)
    finally:
        mesh.cp.start()
    # The rollout cannot wait for a proxy that has not connected again.
    with mesh.applied(route("blue", set_header("x-changed", "yes"))):
        changed = to_service("blue", get(), "x-changed: yes")
        wait_until(lambda: mesh.assert_same_result(changed), "a change arrives")
    mesh.assert_first_calls(CROWD_CALLS[2])


def test_why_sends_through_a_transparent_proxy(mesh):
    def send(machine: Machine, service: str) -> Json:
        answer = mesh.cp.ctl("why", machine.name, service, "--send", "-o", "json", check=False)
        return dict(json.loads(answer or "{}"))

    mesh.assert_absent(WEB, CHAT)
    # The node must have stored that the restarted proxy is connected.
    wait_until(lambda: send(mesh.lazy, "store").get("outcome") == "reached", "a call is sent")
    for machine in (mesh.lazy, mesh.eager):
        for service in ("web", "chat", "pay", "everywhere"):
            answer = send(machine, service)
            assert answer.get("outcome") == "reached", (machine.name, service, answer)
            assert ("status" in answer) == (service != "chat")
        assert send(machine, "unused")["hop"]["role"] == "serverSidecar"
