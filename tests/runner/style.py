"""Checks the rules of style that clippy and ruff have no lint for.

- A statement binds or assigns one value, and not several through a tuple.
- A public Rust function has a typed error, and not a `String`.
- A Rust comment fits into 100 columns. The stable rustfmt leaves comments as they are.
"""

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from typing import NamedTuple

from .prerequisites import ROOT

COLUMNS = 100
PACKED = "give each binding or assignment its own statement"
UNTYPED = "an error that leaves its crate needs a type other than String"
TOO_WIDE = f"wrap this comment at {COLUMNS} columns"

COMMENT_OR_LITERAL = re.compile(
    r"""//[^\n]*|\b[bc]?r(#*)".*?"\1|"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)'""", re.DOTALL
)
STARTS_WITH_TUPLE = re.compile(r"(?:^ *(?:let )?|=> )\(", re.MULTILINE)
ASSIGNS_TUPLE = re.compile(r"(?::[^=]*)?\s=\s+\(")
ENDS_STATEMENT = re.compile(r"\s*[;,}]")
RETURNS_RESULT = re.compile(r"\bpub (?:async |const )?fn [^{]*?-> (?:\w+::)*Result<")


class Violation(NamedTuple):
    line: int
    advice: str


def items_in_brackets(code: str, start: int, brackets: str = "()[]{}") -> tuple[list[str], int]:
    """Splits a list at its commas, from behind its opening bracket. Also returns where it ends."""
    items = []
    depth = 0
    for at in range(start, len(code)):
        depth += (code[at] in brackets[::2]) - (code[at] in brackets[1::2])
        if depth < 0 or (depth == 0 and code[at] == ","):
            items.append(code[start:at].strip())
            start = at + 1
        if depth < 0:
            break
    return [item for item in items if item], start


def check_rust(text: str) -> Iterator[Violation]:
    code = COMMENT_OR_LITERAL.sub(lambda found: "_" + "\n" * found[0].count("\n"), text)
    for found in STARTS_WITH_TUPLE.finditer(code):
        _, end = items_in_brackets(code, found.end())
        if assignment := ASSIGNS_TUPLE.match(code, end):
            values, end = items_in_brackets(code, assignment.end())
            # `let (Some(a), Some(b)) = (x, y) else` is one test, and may stay.
            if len(values) > 1 and ENDS_STATEMENT.match(code, end):
                yield Violation(code.count("\n", 0, found.start()) + 1, PACKED)
    for found in RETURNS_RESULT.finditer(code):
        types, _ = items_in_brackets(code, found.end(), "<>()[]")
        if types[1:] == ["String"]:
            yield Violation(code.count("\n", 0, found.start()) + 1, UNTYPED)
    for number, line in enumerate(text.splitlines(), 1):
        # A row of a table and a URL cannot be wrapped.
        if len(line) > COLUMNS and re.match(r" *//[/!]? [^|]", line) and "://" not in line:
            yield Violation(number, TOO_WIDE)


def check_python(text: str) -> Iterator[Violation]:
    for node in ast.walk(ast.parse(text)):
        match node:
            case ast.Assign(targets=[ast.Tuple()], value=ast.Tuple()):
                yield Violation(node.lineno, PACKED)


def main() -> int:
    listing = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output([*listing, "*.rs", "*.py", ":!proto"], cwd=ROOT, text=True)
    count = 0
    for name in names.splitlines():
        path = ROOT / name
        if not path.exists():
            continue
        check = check_rust if path.suffix == ".rs" else check_python
        for violation in check(path.read_text()):
            print(f"{name}:{violation.line}: {violation.advice}")
            count += 1
    return 1 if count else 0


if __name__ == "__main__":
    sys.exit(main())
