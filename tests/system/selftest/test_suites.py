from tests.runner.suites import SUITES
from tests.system.harness import ROOT


def test_every_test_file_belongs_to_a_suite():
    jobs = [job for suite in SUITES.values() for job in (*suite.full, *suite.short)]
    arguments = [word for job in jobs for word in job.command if word.startswith("tests/system/")]
    selected = [ROOT / argument.partition("::")[0] for argument in arguments]
    files = ROOT.glob("tests/system/**/test_*.py")
    forgotten = [file for file in files if not any(map(file.is_relative_to, selected))]
    assert forgotten == [], "Add a row to tests/runner/suites.py."
