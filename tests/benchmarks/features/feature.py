"""What a row of the benchmark consists of."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum, auto

from .answers import Answer


class SetupName(StrEnum):
    """The state in which a row finds the control plane."""

    # The company, without connected proxies.
    STORED = auto()
    # Only its Dataplanes.
    WORKLOADS = auto()
    # Only its Mesh.
    BLANK = auto()
    # A node without a mesh, beside one with the company.
    MIGRATION = auto()
    # The company, of which a third is being adopted.
    ADOPTED = auto()
    # A global with the policies, and two zones with half of the services each.
    ZONES = auto()
    # The load generator's mesh, with one simulated proxy for each service.
    CONNECTED = auto()


@dataclass(frozen=True)
class Feature:
    name: str
    # The arguments of ikadactl, or a method and a path. `{NAME}` is a placeholder of the setup.
    call: str
    setup: SetupName = SetupName.STORED
    # The JSON body of a request, or `@` and its file.
    body: str = ""
    # A shell command that prepares the row. It is not measured.
    before: str = ""
    # The most CPU seconds that the row may take.
    budget: float | None = None
    exit_codes: tuple[int, ...] = (0,)
    # Raises a `Failure` if the answer is wrong or incomplete.
    verify: Callable[[Answer], None] | None = None
    # Asking again continues an incomplete answer.
    resumes: bool = False
    # Kuma does the same job, by default for the same call.
    in_kuma: bool = False
    kuma_call: str = ""
    # The nodes have just started, and have cached nothing.
    is_first: bool = False
    # The store has exactly what the company's files have.
    matches_files: bool = False
    # The client is killed while the node works.
    is_abandoned: bool = False
    # It writes, so the nodes' work afterwards is still wanted.
    writes: bool = False
    # Later rows would notice what it or `before` writes, so they get new nodes.
    spoils: bool = False

    @property
    def is_route(self) -> bool:
        return self.call.split()[0].isupper()
