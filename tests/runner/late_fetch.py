"""Makes the download of a suite's tools a part of each of its jobs.

A job that never starts then downloads nothing, and the job's timeout also ends a download that
hangs.

Usage: python -m tests.runner.late_fetch SUITE FOLDER COMMAND...
"""

import fcntl
import os
import signal
import sys
from dataclasses import replace

from . import tools
from .jobs import Job
from .prerequisites import ROOT, Need, obstacle, proxy_settings
from .suites import SUITES

DOWNLOAD_SECONDS = 600


def pending(needs: tuple[Need, ...]) -> list[Need]:
    """Returns the needs that only a download can meet."""
    return [need for need in needs if need.can_be_fetched() and not need.is_met()]


def wrap(job: Job, suite: str) -> Job:
    """Returns a job that fetches the suite's tools, and then becomes `job`."""
    return replace(
        job,
        command=[sys.executable, "-m", __name__, suite, str(job.cwd), *job.command],
        cwd=ROOT,
        env=job.env | proxy_settings(),
        timeout=job.timeout + DOWNLOAD_SECONDS,
    )


def main(suite: str, folder: str, *command: str) -> None:
    # Suites share tools, and a tool that is half unpacked looks installed.
    with open(__file__) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if problem := obstacle(SUITES[suite].needs):
            sys.exit(f"Error: {problem}")
        tools.link_monitoring_programs()

    for name in proxy_settings():
        del os.environ[name]
    # Python ignores these signals, and the command would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    sys.stdout.flush()
    os.chdir(folder)
    os.execvp(command[0], command)


if __name__ == "__main__":
    main(*sys.argv[1:])
