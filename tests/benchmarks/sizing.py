"""The formulas of docs/start/requirements.md: what each of three nodes needs while one is down.

Those for the rest are the lines through two readings, without proxies and with all of them.
"""

from dataclasses import dataclass

# The two nodes take the proxies of the lost one in this many seconds.
TAKEOVER_SECONDS = 30


@dataclass(frozen=True)
class Rest:
    # The cores of all nodes together, before one is lost.
    cores: float
    # The resident MiB of the largest node, once the proxies have moved.
    mib: float


@dataclass(frozen=True)
class Move:
    """What it costs to move the proxies of a lost leader."""

    # The CPU seconds of both nodes for each proxy.
    cpu: float
    # The most resident MiB of a node meanwhile.
    peak_mib: float


def formulas(proxies: int, without_proxies: Rest, with_proxies: Rest, move: Move) -> str:
    mib = (with_proxies.mib - without_proxies.mib) / proxies
    # Two nodes share the work of three.
    least_cores = without_proxies.cores / 2
    cores = (with_proxies.cores / 2 - least_cores) / proxies
    # A third of the proxies moves, and each node takes half of those.
    further_cores = move.cpu / 3 / 2 / TAKEOVER_SECONDS

    return (
        f"memory: {without_proxies.mib:,.0f} MiB, and {mib:.3f} for each proxy, "
        f"and {move.peak_mib / with_proxies.mib:.2f} times as much in a move; "
        f"cores at rest: {least_cores:.3f}, and {1000 * cores:.4f} for each 1,000 proxies; "
        f"further cores, to take a lost node's proxies in {TAKEOVER_SECONDS} s: "
        f"{1000 * further_cores:.3f} for each 1,000 proxies"
    )
