"""The five storms. Each begins with three nodes of which the first leads.

The last node is never lost for long, because the load generator writes its churn there.
"""

import math
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from tests.system.harness import run
from tests.system.harness.sandbox import require_sandbox

from ..measured_nodes import MeasuredNode
from .watch import StormWatch

# The simulated proxies connect from these addresses. Real sidecars and writes do not.
GENERATOR_SOURCES = "127.0.10.0/24"
POWER_OFF_SECONDS = 5
# Split votes can make one election take several terms.
MOST_TERMS_OF_ELECTION = 3


@contextmanager
def simulated_proxies_cut_off() -> Iterator[None]:
    require_sandbox()
    commands = [
        "add table ip outage",
        "add chain ip outage arrivals { type filter hook input priority 0; }",
        f"add rule ip outage arrivals ip saddr {GENERATOR_SOURCES} drop",
        f"add rule ip outage arrivals ip daddr {GENERATOR_SOURCES} drop",
    ]
    run("nft", "; ".join(commands))
    try:
        yield
    finally:
        run("nft", "delete table ip outage")


def stop(watch: StormWatch, nodes: list[MeasuredNode], number: int) -> None:
    """Signals the nodes, and waits until they have exited and their proxies have noticed it."""
    mesh = watch.mesh
    watch.faulty.update(nodes)
    for node in nodes:
        watch.cluster.stop(node, number)

    names = ", ".join(node.name for node in nodes)
    mesh.wait(
        f"the proxies have left {names}",
        lambda: not any(node.is_running() or mesh.proxies_of(node) for node in nodes),
    )


def launch(watch: StormWatch, node: MeasuredNode) -> None:
    watch.mesh.print_progress(f"starting {node.name}")
    watch.faulty.remove(node)
    watch.cluster.launch(node)


def wait_for_election(watch: StormWatch) -> None:
    """The elections after the first new leader are not expected."""
    watch.row.expected_elections = 1
    watch.mesh.wait("a node leads", lambda: watch.cluster.leader_at < math.inf)

    terms = watch.cluster.elected_term - watch.term_before
    watch.row.expected_elections = min(terms, MOST_TERMS_OF_ELECTION)
    watch.mesh.print_progress(f"a node leads after {watch.cluster.leader_at - watch.began:.1f} s")


def network_outage(watch: StormWatch) -> None:
    mesh = watch.mesh
    watch.faulty.update(mesh.nodes)
    with simulated_proxies_cut_off():
        mesh.pause("the network is down", mesh.options.outage_seconds)
        mesh.wait("all have given up their nodes", lambda: mesh.report["streams"] == 0)
        # A report reads its counts one after another, so only the next has all losses.
        mesh.poll("the network is down")

    watch.faulty.clear()
    watch.start_clock()


def power_loss(watch: StormWatch) -> None:
    """All nodes are killed, and the former leader returns late. The proxies keep running."""
    mesh = watch.mesh
    late, *others = mesh.nodes
    watch.cluster.expect_election()
    stop(watch, mesh.nodes, signal.SIGKILL)
    mesh.pause("the power is off", POWER_OFF_SECONDS)

    watch.start_clock()
    for node in others:
        launch(watch, node)
    wait_for_election(watch)

    mesh.pause(f"{late.name} is late", mesh.options.late_seconds)
    launch(watch, late)
    mesh.wait(f"{late.name} is ready", lambda: watch.cluster.is_ready(late))


def loss_of_leader(watch: StormWatch) -> None:
    watch.cluster.expect_election()
    stop(watch, [watch.mesh.nodes[0]], signal.SIGKILL)
    wait_for_election(watch)


def rolling_restart(watch: StormWatch) -> None:
    """Each node stops as soon as the one before is ready. The leader comes last."""
    watch.row.expected_elections = 1
    for node in reversed(watch.mesh.nodes):
        restart(watch, node)


def restart(watch: StormWatch, node: MeasuredNode) -> None:
    stop(watch, [node], signal.SIGTERM)
    launch(watch, node)
    watch.mesh.wait(f"{node.name} is ready", lambda: watch.cluster.is_ready(node))


def mass_start(watch: StormWatch) -> None:
    watch.mesh.has_proxies = True
    watch.previous = watch.mesh.generator.step("start")


@dataclass(frozen=True)
class StormKind:
    cause: Callable[[StormWatch], None]
    # Two nodes carry all proxies for a while.
    loses_node: bool = False
    begins_with_proxies: bool = True


STORMS = {
    "start": StormKind(mass_start, begins_with_proxies=False),
    "outage": StormKind(network_outage),
    "leader": StormKind(loss_of_leader, loses_node=True),
    "power": StormKind(power_loss, loses_node=True),
    "rolling": StormKind(rolling_restart, loses_node=True),
}
