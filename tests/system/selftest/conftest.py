import subprocess
import sys
import textwrap
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.system.harness import ROOT, TIMEOUT


@pytest.fixture
def run_pytest(tmp_path: Path) -> Callable[[str], subprocess.CompletedProcess[str]]:
    """Runs the source of a test module in another pytest, with the repository's configuration."""

    def run_module(source: str) -> subprocess.CompletedProcess[str]:
        file = tmp_path / "test_inner.py"
        file.write_text("import os, pytest\n" + textwrap.dedent(source))
        flags = [f"--config-file={ROOT}/pytest.ini", f"--confcutdir={tmp_path}", "--verbose"]
        return subprocess.run(
            [sys.executable, "-m", "pytest", *flags, file],
            cwd=ROOT,
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )

    return run_module
