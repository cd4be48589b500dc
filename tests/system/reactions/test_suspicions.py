"""A sidecar's suspicion of its application lasts as long as there is evidence, and no longer."""

import contextlib
import functools
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.system.harness import Failure, Process, paused, wait_until

from .load import Load
from .mesh import PORT, RECOVERY_SECONDS, assert_holds
from .servers import Database, HttpApp

pytestmark = pytest.mark.sandbox

# The shortest outage. A rule that watched for steady traffic would take instances out after 13 s.
OUTAGE_SECONDS = 20
# This is more than twice the time after which a suspicion without new evidence ends.
FROZEN_SECONDS = 42


def test_all_instances_have_their_share_soon_after_a_shared_database_returns(mesh):
    """Of two instances, the suspected one gets no calls, so only the expiry can bring it back."""
    database = Database()
    servers = {}
    loads = {}
    for name, count, probe_status in (("plain", 4, 200), ("rejects", 2, 500), ("ignores", 2, None)):
        instances = mesh.add(name, count)
        servers[name] = [HttpApp(one, database.responder(probe_status)) for one in instances]
        service = mesh.start(name, instances)
        loads[name] = functools.partial(service.answering_instance, "/orders")
    members = {name: [server.instance for server in servers[name]] for name in servers}

    with contextlib.ExitStack() as stack, ThreadPoolExecutor(len(servers)) as pool:
        running = {name: stack.enter_context(Load(send)) for name, send in loads.items()}
        for name, load in running.items():
            load.wait_for_shares(members[name])

        database.is_up = False
        time.sleep(OUTAGE_SECONDS)
        for instance in members["rejects"] + members["ignores"]:
            instance.wait_until_not_ready()
        list(pool.map(HttpApp.restart, [group[0] for group in servers.values()]))
        # Until the client knows of the restart, all get calls, and a success would clear them.
        wait_until(
            lambda: (
                all(mesh.health_flags(group[0]) == {"healthy"} for group in members.values())
                and all(group[0].is_inbound_ready() for group in members.values())
            ),
            "the restarted applications are Ready",
            timeout=RECOVERY_SECONDS,
        )
        running["plain"].wait_for_calls(10)
        database.is_up = True

        waits = {
            name: pool.submit(running[name].wait_for_shares, members[name]) for name in running
        }
        for name, wait in waits.items():
            print(f"{name}: all instances have their share after {wait.result():.1f} s")


def test_a_frozen_application_stays_avoided_until_it_runs_again(mesh):
    working, frozen = mesh.add("shop", 2)
    HttpApp(working)
    server = Process(mesh.node.folder, "frozen", sys.executable, "-m", "http.server", PORT)
    (server.home / "index.html").write_text(frozen.name)
    with frozen.network():
        server.launch()
    service = mesh.start("shop", [working, frozen])

    with Load(service.answering_instance) as load:
        load.wait_for_shares([working, frozen])
        with paused(server.pid):
            frozen.wait_until_not_ready()
            load.wait_for_shares([working])
            avoided = load.elapsed()
            assert_holds(
                lambda: not load.failures(since=avoided) and not frozen.is_inbound_ready(),
                "calls avoid the frozen application",
                FROZEN_SECONDS,
            )

        print(f"it has its share after {load.wait_for_shares([working, frozen]):.1f} s")


def test_an_interim_response_does_not_hide_that_every_post_fails(mesh):
    working, failing = mesh.add("uploads", 2)
    HttpApp(working)
    HttpApp(failing, lambda _: 500)
    service = mesh.start("uploads", [working, failing])

    def upload() -> str:
        response = service.request("/upload", "POST", expect="100-continue")
        if not response.ok:
            raise Failure(f"status {response.status}")
        return str(response.text)

    with Load(upload) as load:
        failing.wait_until_not_ready()
        load.wait_for_shares([working])
