"""Reads the commands of the manual, so that the tests run what a reader would."""

import re
from dataclasses import dataclass
from pathlib import Path

from tests.system.harness import ROOT

# The comment before a block that only these tests can run.
MARKER = "<!-- not run: needs systemd, so the suite `systemd` runs it -->"


@dataclass(frozen=True)
class Step:
    """Commands, and the machines that each run all of them."""

    machines: list[str]
    commands: list[str]


def sections(page: Path) -> dict[str, str]:
    """Returns the text below each heading of the second or third level."""
    parts = re.split(r"^#{2,3} (.+)\n", page.read_text(), flags=re.MULTILINE)
    return dict(zip(parts[1::2], parts[2::2], strict=True))


def split_commands(text: str) -> list[str]:
    """Splits at line ends, except after a backslash and within a here-document."""
    return re.findall(
        r"^[^\n]*<<'?EOF'?\n.*?\nEOF$|^(?:[^\n]*\\\n)*[^\n]+", text, re.MULTILINE | re.DOTALL
    )


def steps(page: Path, heading: str) -> list[Step]:
    """Returns the commands after each comment `# on MACHINE…` in the `sh` blocks of a section."""
    found = []
    for indent, block in re.findall(
        r"^( *)```sh\n(.*?)^ *```", sections(page)[heading], re.MULTILINE | re.DOTALL
    ):
        for part in re.sub(f"(?m)^{indent}", "", block).split("# on ")[1:]:
            machines, _, commands = part.partition("\n")
            found.append(Step(machines.split(), split_commands(commands)))
    assert found, f"{page} has no commands under {heading!r}"
    return found


def count_commands(page: Path, *headings: str) -> int:
    """A command counts once for each machine that runs it."""
    found = [step for heading in headings for step in steps(page, heading)]
    return sum(len(step.machines) * len(step.commands) for step in found)


def marked_sections() -> set[str]:
    """Returns PAGE#HEADING for each section with a block that says that these tests run it."""
    pages = (ROOT / "docs").rglob("*.md")
    return {
        f"{page.relative_to(ROOT)}#{heading}"
        for page in pages
        for heading, text in sections(page).items()
        if MARKER in text
    }
