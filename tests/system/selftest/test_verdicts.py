"""A test that did not run never looks like a pass."""

import pytest

SKIPPED = "may neither skip nor expect a failure"


@pytest.mark.parametrize(
    ("source", "reason"),
    [
        ("@pytest.mark.skip\ndef test_it(): pass", SKIPPED),
        ("@pytest.mark.xfail\ndef test_it(): assert False", SKIPPED),
        ("@pytest.mark.parametrize('case', [])\ndef test_it(case): pass", SKIPPED),
        ("pytest.skip(allow_module_level=True)", SKIPPED),
        ("def test_it(): pytest.exit('early', returncode=0)", "These tests did not run"),
        ("def test_it(): return False", "should return None"),
        ("class TestIt:\n  def __init__(self): pass", "cannot collect"),
    ],
    ids=["skip", "xfail", "no cases", "skipped module", "exit", "returned result", "not collected"],
)
def test_the_run_fails(run_pytest, source, reason):
    result = run_pytest(f"def test_passes(): pass\n{source}")
    assert result.returncode != 0
    assert reason in result.stdout


def test_the_steps_after_a_failure_fail_without_running(run_pytest):
    result = run_pytest("""
        @pytest.mark.scenario
        class TestSteps:
            def test_first(self): assert False
            def test_second(self): pass
        def test_other(): pass
    """)
    assert "did not run, because test_first has failed" in result.stdout
    assert "1 failed, 1 passed, 1 error" in result.stdout
