"""What the tools say about a client that calls only by address. The tests run in order."""

import contextlib
import json
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.harness import (
    HUB,
    Failure,
    HubSidecar,
    Json,
    Machine,
    Node,
    apps,
    dataplane,
    resource,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.hub import LOAD_ON_FIRST_USE, start_mtls_node

pytestmark = [pytest.mark.short, pytest.mark.sandbox]

WEB_PORT = 8000
DB_PORT = 8001
WEB = f"{HUB}:{WEB_PORT}"
DB = f"{HUB}:{DB_PORT}"
CLIENT = {"spiffeID": {"type": "Exact", "value": "spiffe://default/client"}}
BLOCK = resource("MeshTrafficPermission", "block", {"rules": [{"default": {"deny": [CLIENT]}}]})


class Mesh:
    """`client` calls `web` over HTTP and `db` over TCP, at the address of their strict inbounds."""

    def __init__(self, folder: Path) -> None:
        self.cp: Node = start_mtls_node(folder, "Exclusive")
        inbounds = [
            apps.served_inbound("web", WEB_PORT, apps.answer_briefly),
            apps.served_inbound("db", DB_PORT, apps.greet_and_echo),
        ]
        self.server = HubSidecar(self.cp, dataplane("server", HUB, inbounds))
        self.server.start()
        self.client = Machine(self.cp, "nginx")
        self.client.load_services(LOAD_ON_FIRST_USE)
        self.client.start()
        wait_until_equal(self.call_web, "200 ok", "the call by address gets through")

    def call_web(self) -> str:
        """Makes one request on a new connection."""
        try:
            with self.client.connect(HUB, WEB_PORT) as stream:
                return apps.call(stream)
        except OSError as error:
            return repr(error)

    @contextlib.contextmanager
    def load(self) -> Iterator[None]:
        stop = threading.Event()

        def repeat() -> None:
            while not stop.wait(0.05):
                self.call_web()

        thread = threading.Thread(target=repeat)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()

    def top(self) -> Json:
        return dict(json.loads(self.cp.ctl("top", "--once", "-o", "json", check=False)))

    def rates_of_client(self, cause: str = "") -> Json | None:
        """Returns the rates of the calls to `web`, once they have only this cause of failure."""
        for row in self.top().get("clients", []):
            rates = row["rates"]
            causes = [failure["cause"] for failure in rates.get("failures", [])]
            is_of_client = (row["client"]["name"], row["service"]["name"]) == ("client", "web")
            if is_of_client and rates["calls"] and causes == cause.split():
                return dict(rates)
        return None


@pytest.fixture(scope="module")
def mesh(hub: None, folder: Path) -> Mesh:
    return Mesh(folder)


def test_top_and_the_map_give_the_calls_to_the_service(mesh: Mesh) -> None:
    def edges() -> list[Json]:
        found = mesh.cp.get("/meshes/default/_service-map")["edges"]
        return [edge for edge in found if edge["state"] == "active" and edge.get("verdict")]

    def called_services() -> list[str]:
        return [one["service"]["name"] for one in mesh.top()["services"] if one["rates"]["calls"]]

    with mesh.load():
        wait_until(mesh.rates_of_client, "top has the calls")
        assert wait_until(called_services, "top has a called service") == ["web"]
        (edge,) = wait_until(edges, "the map has the calls")

    assert (edge["to"], edge["verdict"], edge["service"]) == ("service/default/web", "allowed", WEB)


def test_why_predicts_the_call_and_sends_it(mesh: Mesh) -> None:
    predicted = mesh.cp.ctl_exiting(0, "why", "client", WEB)
    request = mesh.cp.ctl_exiting(0, "why", "client", WEB, "--send")
    # This is the first use of that address.
    connection = mesh.cp.ctl_exiting(0, "why", "client", DB, "--send")
    outside = mesh.cp.ctl_exiting(1, "why", "client", f"{HUB}:8009", "--send")

    assert f"nginx -> web at {WEB}: ALLOWED" in predicted
    assert "The call has mTLS" in predicted
    assert f"Endpoint {WEB}, Dataplane server" in predicted
    assert f"Sent GET / to {WEB}" in request
    assert "status 200" in request
    assert f"Sent a TCP connection to {DB}" in connection
    assert "nothing was sent" in outside


def test_a_denial_is_predicted_and_then_named(mesh: Mesh) -> None:
    def denying_policies() -> list[str]:
        """Rates also cover the calls from before the denial for a while."""
        rates = mesh.rates_of_client("denied")
        if not rates or rates["failed"] != rates["calls"]:
            raise Failure(f"not all calls are denied: {rates}")
        return [policy["name"] for policy in rates["failures"][0].get("policies", [])]

    preview = mesh.cp.ctl("diff", "-f", mesh.cp.write_resources(BLOCK), check=False)
    mesh.cp.apply_and_wait(BLOCK)

    with mesh.load():
        assert wait_until(denying_policies, "top names the policy") == ["block"]
    sent = mesh.cp.ctl_exiting(2, "why", "client", WEB, "--send")
    predicted = mesh.cp.ctl_exiting(2, "why", "client", WEB)
    mesh.cp.delete_batch(BLOCK)

    assert "client -> web in mesh default: allowed now, then denied" in preview
    assert "MeshTrafficPermission block denies the client" in predicted
    assert "status 403" in sent
    assert f"sidecar server of zone default at {WEB} denied the call" in sent
    wait_until_equal(mesh.call_web, "200 ok", "the call is allowed again")


def test_diff_knows_that_the_call_needs_ikadas_mode(mesh: Mesh) -> None:
    changed = mesh.cp.get("/meshes/default")
    changed["labels"]["ikada.io/defaults"] = "kuma"

    preview = mesh.cp.ctl_exiting(1, "diff", "-f", mesh.cp.write_resources(changed))

    assert f"client in zone default -> web at {WEB}" in preview
    assert "closes a connection in plain text" in preview


def test_tune_permissions_keeps_the_client_allowed(mesh: Mesh) -> None:
    shadow = mesh.cp.ctl("tune", "permissions", "--shadow")
    mesh.cp.ctl("tune", "permissions", "--enforce", "--accept-risks", "--wait")

    assert '"observed-web" Created' in shadow
    assert "observed-web allows the client" in mesh.cp.ctl_exiting(0, "why", "client", WEB)
    assert mesh.call_web() == "200 ok"


def test_a_connection_that_fails_counts_once_and_has_its_cause(mesh: Mesh) -> None:
    def retries_per_failure() -> float | None:
        """A reading between the attempts of a call distorts this while there are few calls."""
        rates = mesh.rates_of_client("connectionFailed")
        return rates["retries"] / rates["failed"] if rates else None

    # The Dataplane stays, so the address is still listed.
    mesh.server.kill()
    wait_until(lambda: mesh.call_web() != "200 ok", "the server is gone")

    with mesh.load():
        wait_until_equal(retries_per_failure, pytest.approx(2, rel=0.2), "top has the failures")
        causes = wait_until(
            lambda: [incident["cause"] for incident in mesh.top()["incidents"]],
            "top has an incident",
        )

    assert causes == ["proxy-unreachable"]
