"""Tests how `make bench-scale` derives the sizing formulas."""

from tests.benchmarks.sizing import Move, Rest, formulas


def test_the_formulas_are_for_one_of_the_two_nodes_that_are_left():
    without_proxies = Rest(cores=0.06, mib=300)
    with_proxies = Rest(cores=0.41, mib=2550)

    text = formulas(50_000, without_proxies, with_proxies, Move(cpu=0.0018, peak_mib=3060))

    assert "memory: 300 MiB, and 0.045 for each proxy, and 1.20 times" in text
    assert "cores at rest: 0.030, and 0.0035 for each 1,000" in text
    assert "in 30 s: 0.010 for each 1,000" in text
