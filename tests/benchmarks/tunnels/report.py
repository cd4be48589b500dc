"""Prints tables as the manual has them, and collects whether the goals are met."""

from dataclasses import dataclass, field

MIB = 1 << 20


def print_header(title: str, *columns: str) -> None:
    print()
    print_row(title, *columns)
    print("|---" * (1 + len(columns)) + "|", flush=True)


def print_row(*cells: str) -> None:
    print("|", " | ".join(cells), "|", flush=True)


@dataclass(frozen=True)
class Goal:
    description: str
    measured: str
    is_met: bool


@dataclass
class Goals:
    all: list[Goal] = field(default_factory=list)

    def add(self, description: str, measured: str, is_met: bool) -> None:
        self.all.append(Goal(description, measured, is_met))

    def print(self) -> None:
        print_header("Goal", "Measured", "Verdict")
        for goal in self.all:
            print_row(goal.description, goal.measured, "met" if goal.is_met else "MISSED")

    def are_met(self) -> bool:
        return all(goal.is_met for goal in self.all)
