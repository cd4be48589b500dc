"""Compares the costs with the targets. A gap is a cost divided by its target."""

import math
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass, field
from itertools import pairwise
from typing import NamedTuple

from tests.system.harness import Json

from .feature import Feature
from .measurement import Costs

# Ten times the size may cost 13 times as much.
GROWTH_ALLOWANCE = 1.3
# Smaller costs are mostly noise, and count as these.
LEAST_CPU_SECONDS = 0.02
LEAST_MIB = 20
KUMA_SHARE = 0.2
# The budgets are for meshes up to this size.
BUDGET_SERVICES = 10_000
LEFTOVER_CPU_SECONDS = 0.2
# Progress is due after 2 s. The rest allows for drawing and noticing it.
SILENCE_SECONDS = 2.5


class TargetGap(NamedTuple):
    ratio: float
    reason: str


@dataclass
class FeatureResult:
    feature: Feature
    # Both by the number of services.
    ikada: dict[int, Costs] = field(default_factory=dict)
    kuma: dict[int, Costs] = field(default_factory=dict)

    def by_size(self, is_kuma: bool) -> dict[int, Costs]:
        return self.kuma if is_kuma else self.ikada

    def growth_gaps(self) -> Iterator[TargetGap]:
        for (small, before), (large, after) in pairwise(sorted(self.ikada.items())):
            if before.failure or after.failure or self.feature.is_abandoned:
                continue
            growths = {
                "CPU time": after.cpu / max(before.cpu, LEAST_CPU_SECONDS),
                "the node's memory": after.server_mib / max(before.server_mib, LEAST_MIB),
                "the client's memory": after.client_mib / max(before.client_mib, LEAST_MIB),
            }
            for what, growth in growths.items():
                reason = f"{what} grows {growth:.1f} times from {small:,} to {large:,}"
                yield TargetGap(growth / (GROWTH_ALLOWANCE * large / small), reason)

    def kuma_share(self, size: int) -> float | None:
        """The true share is lower if Kuma has timed out, and higher if its cost is mostly noise."""
        kuma = self.kuma.get(size)
        ikada = self.ikada.get(size)
        if not kuma or not ikada or ikada.failure or (kuma.failure and not kuma.has_timed_out):
            return None
        return ikada.cpu / max(kuma.cpu, LEAST_CPU_SECONDS)

    def gaps_at(self, size: int, costs: Costs) -> Iterator[TargetGap]:
        if costs.failure:
            yield TargetGap(math.inf, f"FAILED at {size:,}: {costs.failure}")

        budget = self.feature.budget
        if budget and size <= BUDGET_SERVICES:
            yield TargetGap(costs.cpu / budget, f"{costs.cpu:.2f} s of {budget:g} at {size:,}")
        if share := self.kuma_share(size):
            yield TargetGap(share / KUMA_SHARE, f"{share:.2f} of Kuma's at {size:,}")
        if not self.feature.writes:
            reason = f"works {costs.leftover_cpu:.2f} s for nobody at {size:,}"
            yield TargetGap(costs.leftover_cpu / LEFTOVER_CPU_SECONDS, reason)
        if costs.silence > SILENCE_SECONDS:
            reason = f"silent for {costs.silence:.1f} s at {size:,}"
            yield TargetGap(costs.silence / SILENCE_SECONDS, reason)

    def gaps(self) -> list[TargetGap]:
        """The worst is the first."""
        of_sizes = (gap for size, costs in self.ikada.items() for gap in self.gaps_at(size, costs))
        return sorted([*self.growth_gaps(), *of_sizes], key=lambda gap: -gap.ratio)

    def worst_gap(self) -> float:
        return max((gap.ratio for gap in self.gaps()), default=0)

    def misses(self) -> list[str]:
        return [gap.reason for gap in self.gaps() if gap.ratio > 1]

    def load(self, row: Json) -> None:
        self.ikada = {int(size): Costs(**costs) for size, costs in row["ikada"].items()}
        self.kuma = {int(size): Costs(**costs) for size, costs in row["kuma"].items()}

    def to_json(self) -> Json:
        gap = self.worst_gap()
        return {
            "name": self.feature.name,
            "call": self.feature.call,
            "gap": gap if math.isfinite(gap) else None,
            "misses": self.misses(),
            "ikada": {size: asdict(costs) for size, costs in self.ikada.items()},
            "kuma": {size: asdict(costs) for size, costs in self.kuma.items()},
        }


def worst_first(results: Iterable[FeatureResult]) -> list[FeatureResult]:
    return sorted((it for it in results if it.ikada), key=lambda it: -it.worst_gap())


def cpu_cell(costs: Costs | None) -> str:
    if not costs:
        return ""
    mark = ">" if costs.has_timed_out else "!" if costs.failure else ""
    return f"{mark}{costs.server_cpu:.3f} + {costs.client_cpu:.3f}"


def kuma_cell(result: FeatureResult) -> str:
    shares = []
    for size, kuma in sorted(result.kuma.items()):
        share = result.kuma_share(size)
        mark = "<" if kuma.has_timed_out else ">" if kuma.cpu < LEAST_CPU_SECONDS else ""
        shares.append("-" if share is None else f"{mark}{share:.2g}")
    return " / ".join(shares)


def table(results: list[FeatureResult]) -> str:
    sizes = sorted({size for result in results for size in result.ikada})
    columns = ["Gap", "Row", *(f"CPU s at {size:,}" for size in sizes), "MiB", "Of Kuma", "Misses"]
    rows = [columns, ["---"] * len(columns)]
    for result in worst_first(results):
        largest = result.ikada[max(result.ikada)]
        rows.append(
            [
                f"{result.worst_gap():.2f}",
                result.feature.name,
                *(cpu_cell(result.ikada.get(size)) for size in sizes),
                f"{largest.server_mib:.0f} + {largest.client_mib:.0f}",
                kuma_cell(result),
                "; ".join(result.misses()).replace("|", "/"),
            ]
        )
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)
