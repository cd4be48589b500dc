import socket
from pathlib import Path

import pytest


@pytest.mark.sandbox
def test_a_sandbox_has_no_route_and_no_other_process():
    assert "lo" in [name for _, name in socket.if_nameindex()]
    assert Path("/proc/net/route").read_text().splitlines()[1:] == []
    assert {path.name for path in Path("/proc").glob("[0-9]*")} == {"1", "2"}


def test_passes_failures_and_crashes_are_reported(run_pytest):
    result = run_pytest("""
        pytestmark = pytest.mark.sandbox
        def test_passes(): pass
        def test_fails(): assert len("ab") == 3
        def test_exits(): os._exit(0)
        def test_crashes(): os.kill(os.getpid(), 9)
        def test_skips(): pytest.skip()
        def test_follows(): pass
    """)
    assert result.returncode == 1
    assert "4 failed, 2 passed" in result.stdout
    assert "test_passes PASSED" in result.stdout
    assert "test_follows PASSED" in result.stdout
    assert "assert 2 == 3" in result.stdout
    assert "its process has died" in result.stdout


def test_a_sandbox_is_shared_until_a_failure_renews_it(run_pytest):
    result = run_pytest("""
        pytestmark = pytest.mark.sandbox(renew_after_failure=True)
        state = []
        def test_writes(): state.append(1)
        def test_shares(): assert not state
        def test_is_renewed(): assert not state
    """)
    assert "test_shares FAILED" in result.stdout
    assert "1 failed, 2 passed" in result.stdout
