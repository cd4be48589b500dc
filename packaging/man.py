"""Makes the man page of a program from the `--help` of all its commands."""

import re
import time
from collections.abc import Iterator

from release import PROGRAMS, Release

# A line of clap's lists: an option, an argument or a command, and maybe its description.
ITEM = re.compile(r" {2,6}(\S.*?)(?: {2,}(\S.*))?")


def escape(text: str) -> str:
    text = text.replace("\\", r"\e").replace("-", r"\-").replace("'", r"\(aq").replace("`", r"\(ga")
    # A word that is too long for a line, such as a variable's name, may be broken after these
    # characters.
    text = re.sub(r"\S{40,}", lambda word: re.sub(r"[_,|/]", r"\g<0>\\:", word[0]), text)
    return r"\&" + "".join(
        character if character.isascii() else rf"\[u{ord(character):04X}]" for character in text
    )


def helps(release: Release, command: list[str]) -> Iterator[tuple[list[str], list[str]]]:
    """Yields a command and its subcommands, each with the paragraphs of its help."""
    text = release.run(*command, "--help")
    # In clap's long layout, blank lines also separate the options of one list.
    paragraphs = re.split(
        r"\n\n+(?=\S)", "\n".join(line.rstrip() for line in text.strip().splitlines())
    )
    yield command, paragraphs
    for paragraph in paragraphs:
        if re.match(r"(Commands|[\w ]+ commands):\n", paragraph):
            for name in re.findall(r"^  (\S+)", paragraph, re.MULTILINE):
                if name != "help":
                    yield from helps(release, [*command, name])


def roff(paragraph: str) -> Iterator[str]:
    first, *rest = paragraph.splitlines()
    if first.startswith("Usage: "):
        yield from (".PP", rf"\fB{escape(paragraph.removeprefix('Usage: '))}\fR")
    elif (
        rest
        and re.fullmatch(r"[A-Z][\w ]*:", first)
        and not first.startswith("Example")
        and re.match(r" +[-<\[]|  [\w-]+  ", rest[0])
    ):
        yield from (".PP", rf"\fI{escape(first)}\fR")
        for line in filter(None, rest):
            if item := ITEM.fullmatch(line):
                yield from (".TP", rf"\fB{escape(item[1])}\fR", escape(item[2] or ""))
            else:
                yield escape(line.strip())
    else:
        yield ".PP"
        for line in filter(None, paragraph.splitlines()):
            # An indented line is a command or a row of a table.
            yield from (
                (".RS 4", ".nf", escape(line[2:]), ".fi", ".RE")
                if line.startswith("  ")
                else (escape(line),)
            )


def page(release: Release, program: str, summary: str) -> str:
    date = time.strftime("%Y-%m-%d", time.gmtime(release.time))
    lines = [
        f'.TH {program.upper()} 1 {date} "Ikada {release.version}" "Ikada manual"',
        ".nh",
        ".ad l",
    ]
    lines += [".SH NAME", rf"{program} \- {summary}", ".SH DESCRIPTION"]
    (_, top), *commands = helps(release, [program])
    lines += [line for paragraph in top for line in roff(paragraph)]
    lines.append(".SH COMMANDS")
    for command, paragraphs in commands:
        lines.append(f'.SS "{escape(" ".join(command))}"')
        # The options that all commands share are described once, above.
        lines += [
            line
            for paragraph in paragraphs
            if paragraph.startswith("Options:") or paragraph not in top
            for line in roff(paragraph)
        ]
    others = ", ".join(
        rf"\fB{escape(other)}\fR(1)" for other in sorted(PROGRAMS) if other != program
    )
    lines += ['.SH "SEE ALSO"', others, ".PP", f"The manual is at {release.homepage}."]
    return "\n".join(lines) + "\n"
