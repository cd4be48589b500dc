from unittest.mock import Mock

import pytest

from tests.system.harness import Failure, Process, wait_until, wait_until_equal


def test_false_values_and_failed_requests_are_retried():
    condition = Mock(side_effect=[None, 0, [], Failure(), ConnectionError(), "first", "second"])
    assert wait_until(condition, interval=0) == "first"


def test_a_failed_assertion_is_not_retried():
    with pytest.raises(AssertionError):
        wait_until(Mock(side_effect=[AssertionError(), True]))


def test_a_timeout_names_the_condition_and_the_last_value():
    with pytest.raises(Failure, match="until it votes: the last value was 0"):
        wait_until(lambda: 0, "it votes", timeout=0)
    with pytest.raises(Failure, match="expected 3, found 2"):
        wait_until_equal(lambda: 2, 3, timeout=0)


def test_the_expected_value_may_be_false():
    probe = Mock(side_effect=[["web"], Failure(), []])
    wait_until_equal(probe, [], interval=0)
    assert probe.call_count == 3


def test_waiting_for_a_process_that_has_exited_fails_with_its_log(folder):
    process = Process(folder, "echo", "echo", "last words")
    process.launch()
    with pytest.raises(AssertionError, match="last words"):
        process.wait_while_running(lambda: False, "it is ready")
