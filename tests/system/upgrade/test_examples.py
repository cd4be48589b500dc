"""An upgrade from the last release changes only what `reasons.py` lists.

After a failure, the test's folder has both observations as `before.json` and `after.json`.
"""

import json
import re
from pathlib import Path

import pytest

from .differences import differences
from .examples import released_examples
from .installation import ExampleInstallation
from .observations import observe
from .reasons import REASONS, VOLATILE

pytestmark = pytest.mark.sandbox


@pytest.fixture(scope="module")
def found(folder: Path, old_programs: Path) -> list[str]:
    """The differences that the upgrade has made."""
    installation = ExampleInstallation(folder, old_programs)
    installation.start()
    before = observe(installation)
    (folder / "before.json").write_text(json.dumps(before))

    installation.upgrade()
    after = observe(installation)
    (folder / "after.json").write_text(json.dumps(after))

    return list(differences(before, after))


def test_the_examples_of_the_manual_are_found():
    assert sum(map(len, released_examples().values())) >= 60


def test_every_difference_has_a_reason(found):
    patterns = [*VOLATILE, *(pattern for group in REASONS.values() for pattern in group)]

    unexplained = [line for line in found if not any(re.fullmatch(one, line) for one in patterns)]

    assert not unexplained, "\n".join(line[:400] for line in unexplained[:50])


@pytest.mark.parametrize("reason", REASONS)
def test_every_reason_explains_a_difference(found, reason):
    for pattern in REASONS[reason]:
        assert any(re.fullmatch(pattern, line) for line in found), pattern
