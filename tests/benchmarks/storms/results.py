"""The figures of the storms, and when a storm has failed."""

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path

DENIAL_SECONDS = 5
# A storm counts as slower than the baseline's only beyond this factor and these further seconds.
NOISE_FACTOR = 1.1
NOISE_SECONDS = 1
COLUMNS = [
    "Storm",
    "Cores of a node",
    "Until all are configured, s",
    "Their number fell",
    "Further streams lost (configured ones)",
    "Elections",
    "Failed calls",
    "Failed writes",
    "Slowest denial, s",
    "Proxies deleted",
    "Most connections",
    "Nodes' CPU s",
    "Result",
]


@dataclass
class StormRow:
    storm: str
    quota: float | None = None
    # It stays None unless the storm ends.
    seconds: float | None = None
    seconds_by_client: dict[str, float] = field(default_factory=dict)
    # The largest fall in the number of configured proxies, without those of a node under a fault.
    fall: int = 0
    lost_streams: int = 0
    lost_configured_streams: int = 0
    # The rise of Raft's term.
    elections: int = 0
    expected_elections: int = 0
    calls: int = 0
    failed_calls: int = 0
    writes: int = 0
    failed_writes: int = 0
    denials: int = 0
    slowest_denial: float = 0
    deleted: int = 0
    most_connections: int = 0
    nodes_cpu: float = 0
    error: str = ""

    def problems(self) -> list[str]:
        conditions = {
            self.error: bool(self.error),
            "the number of configured proxies fell": self.fall > 0,
            "there was a further election": self.elections > self.expected_elections,
            "calls failed": self.failed_calls > 0,
            f"a denial took over {DENIAL_SECONDS} s": self.slowest_denial > DENIAL_SECONDS,
            "healthy proxies were deleted": self.deleted > 0,
        }
        return [problem for problem, applies in conditions.items() if applies]

    def __str__(self) -> str:
        clients = (f"{kind} {seconds:.1f}" for kind, seconds in self.seconds_by_client.items())
        problems = "; ".join(self.problems())
        cells = [
            self.storm,
            "no quota" if self.quota is None else f"{self.quota:.3f}",
            "never" if self.seconds is None else f"{self.seconds:.1f} ({', '.join(clients)})",
            f"by {self.fall:,}" if self.fall else "no",
            f"{self.lost_streams:,} ({self.lost_configured_streams:,})",
            f"{self.elections}, {self.expected_elections} expected",
            f"{self.failed_calls:,} of {self.calls:,}",
            f"{self.failed_writes:,} of {self.writes:,}",
            f"{self.slowest_denial:.2f} of {self.denials:,}",
            f"{self.deleted:,}",
            f"{self.most_connections:,}",
            f"{self.nodes_cpu:.1f}",
            f"FAILED: {problems}" if problems else "ok",
        ]
        return f"| {' | '.join(cells)} |"


@dataclass
class ReturnCost:
    """The CPU time of all nodes for one proxy, without the background."""

    new_milliseconds: float
    return_milliseconds: float
    background_cores: float

    def __str__(self) -> str:
        return (
            f"A new proxy costs the nodes {self.new_milliseconds:.2f} ms, and one that returns "
            f"{self.return_milliseconds:.2f} ms, which is "
            f"{self.return_milliseconds / self.new_milliseconds:.2f} times that. "
            f"The background of {self.background_cores:.3f} cores is subtracted."
        )


@dataclass
class RunResults:
    """What the programs of one release have shown."""

    programs: str
    rows: list[StormRow] = field(default_factory=list)
    return_cost: ReturnCost | None = None
    notes: list[str] = field(default_factory=list)
    # Why the run has ended early. It is cleared after the last storm.
    error: str = "it was interrupted"

    def save(self, file: Path) -> None:
        file.write_text(json.dumps(asdict(self)))

    @staticmethod
    def load(file: Path) -> RunResults:
        fields = json.loads(file.read_text())
        fields["rows"] = [StormRow(**row) for row in fields["rows"]]
        if cost := fields["return_cost"]:
            fields["return_cost"] = ReturnCost(**cost)
        return RunResults(**fields)

    def has_failed(self) -> bool:
        return bool(self.error) or any(row.problems() for row in self.rows)

    def __str__(self) -> str:
        lines = [f"{self.programs}:", *self.notes]
        if self.return_cost:
            lines.append(str(self.return_cost))
        if self.rows:
            lines += ["", f"| {' | '.join(COLUMNS)} |", "|---" * len(COLUMNS) + "|"]
            lines += map(str, self.rows)
        if self.error:
            lines.append(f"The run has ended early: {self.error}.")
        return "\n".join(lines)


def is_slower(seconds: float, baseline_seconds: float) -> bool:
    return seconds > baseline_seconds * NOISE_FACTOR + NOISE_SECONDS
