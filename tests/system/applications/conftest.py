"""The options of the suite."""

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("applications")
    group.addoption("--seeds", type=int, help="how many seeds run, from IKADA_SEED on")
    group.addoption("--only-seed", type=int, help="run this seed without the others of its group")
