"""Runs the same applications without a mesh, with all services loaded, and on first use.

A group of seeds shares a new mesh. In each round every seed changes its own services, a fault hits
the machines, and the seeds open connections and go on with those that are open.
"""

import socket
from pathlib import Path
from random import Random

import pytest

from . import faults
from .conversations import END, RESET, Conversation
from .differences import PAGE, ROWS, Difference, Inbound, Outbound, Situation, occurrences, unlisted
from .group import Group
from .mesh import FIRST_SEED, concurrently
from .seeds import Seed
from .servers import Application

pytestmark = pytest.mark.short

FEW_SEEDS = 5
GROUP_SIZE = 20


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "numbers" in metafunc.fixturenames:
        count = metafunc.config.getoption("seeds", None) or FEW_SEEDS
        numbers = range(FIRST_SEED, FIRST_SEED + count)
        groups = [numbers[start : start + GROUP_SIZE] for start in range(0, count, GROUP_SIZE)]
        metafunc.parametrize("numbers", groups, ids=lambda group: f"{group[0]}-{group[-1]}")


def test_the_manual_lists_exactly_the_tolerated_differences():
    assert set(ROWS) == set(Difference)


@pytest.mark.parametrize(
    "fact", ["client", "server", "calls", "instance", "source", "status", "request header cookie"]
)
def test_an_unlisted_difference_is_reported(fact: str):
    direct = Conversation("", Application(is_http=False), socket.socket)
    direct.seen = {fact: RESET}
    situation = Situation(direct, None, Inbound(), Outbound(("blue",)), False, found={fact: END})
    assert unlisted(situation)


@pytest.mark.sandbox(each=True)
def test_applications_see_only_the_listed_differences(
    hub: None, folder: Path, numbers: range, pytestconfig: pytest.Config
):
    print(
        f"To repeat: IKADA_SEED={numbers[0]} .venv/bin/pytest --seeds={len(numbers)} "
        "tests/system/applications/test_three_ways.py\n"
        "With --only-seed=N, one of these seeds goes through the same faults alone."
    )
    only = pytestconfig.getoption("only_seed", None)
    random = Random(f"faults of {numbers[0]}")
    chosen = faults.choose(random)
    group = Group(folder, list(numbers) if only is None else [only], len(chosen), random)
    try:
        for round_number, fault in enumerate(chosen):
            group.note(f"round {round_number}: changes, then {fault.__name__}")
            group.change()
            with fault(group):
                group.talk(round_number)
        concurrently(Seed.finish, group.seeds)
    finally:
        failed = [seed for seed in group.seeds if seed.has_failed]
        for seed in failed:
            history = folder / f"seed-{seed.number}.txt"
            history.write_text("\n".join(seed.history))
            print(f"The steps of seed {seed.number} are in {history}.")
    calls = sum(len(seed.calls) for seed in group.seeds)
    print(f"{calls} calls were made in three ways. Listed differences: {dict(occurrences)}")
    assert not [seed.number for seed in failed], f"these seeds see a difference that {PAGE} lacks"
