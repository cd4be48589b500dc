"""The nodes' CPU time for a new proxy, and for one that returns with a current configuration.

There is no quota, no churn and no real sidecar, and 100 proxies connect at a time. A return is to
another node, and includes the end of the earlier stream.
"""

import time
from collections.abc import Callable
from functools import partial

from ..proxy_cost import REST, Reading
from .mesh import AFTERMATH_SECONDS, StormMesh
from .results import ReturnCost


def measure_cpu(mesh: StormMesh, work: Callable[[], None]) -> Reading:
    before = Reading(time.monotonic(), mesh.nodes.cpu.read())
    work()
    return Reading(time.monotonic(), mesh.nodes.cpu.read()) - before


def measure_return(mesh: StormMesh) -> ReturnCost:
    """It needs a mesh whose proxies have not started."""

    def start() -> None:
        mesh.start_proxies()
        mesh.wait_for_batch()
        mesh.pause("the writes for new proxies end", AFTERMATH_SECONDS)

    def reconnect() -> None:
        mesh.run_step("the proxies return", "reconnect", resume=True, paced=True, away="0s")
        mesh.pause("the writes for returned proxies end", AFTERMATH_SECONDS)

    mesh.set_churn(False)
    mesh.nodes.settle(30)
    new = measure_cpu(mesh, start)
    background = measure_cpu(mesh, partial(mesh.pause, "measuring the background", REST))
    returned = measure_cpu(mesh, reconnect)
    mesh.set_churn(True)

    cores = background.cpu / background.seconds
    return ReturnCost(
        new_milliseconds=1000 * (new.cpu - cores * new.seconds) / mesh.options.proxies,
        return_milliseconds=1000 * (returned.cpu - cores * returned.seconds) / mesh.options.proxies,
        background_cores=cores,
    )
