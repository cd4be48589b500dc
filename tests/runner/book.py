"""Builds the manual as a site with mdBook, and checks the links of the result.

The pages are written to be read in the repository. So they are first copied with their paths, and a
link to a file that is no part of the site is pointed at the repository.
"""

import posixpath
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

from . import tools
from .prerequisites import ROOT, TARGET

SITE = TARGET / "site"
CONTENTS = "docs/SUMMARY.md"
# mdBook gives the names README.md and SUMMARY.md a meaning of their own.
RENAMED = {
    "README.md": "index.md",
    "cluster-configs/README.md": "cluster-configs/index.md",
    CONTENTS: "contents.md",
}
PICTURES = (".png", ".svg")
# The path of a relative link, without its anchor.
LINK = re.compile(r"(?<=\]\()[\w./@-]+(?=[#)])")
REPOSITORY = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["repository"]


def resolve(page: str, link: str) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(page), link))


def relinked(page: str, folder: str, files: set[str]) -> str:
    """Returns the text of a page, with links that work from a folder of a site with these files."""

    def replace(link: re.Match[str]) -> str:
        target = resolve(page, link[0])
        if target not in files and (ROOT / target).exists():
            return f"{REPOSITORY}/blob/main/{target}"
        return posixpath.relpath(RENAMED.get(target, target), folder or ".")

    return LINK.sub(replace, (ROOT / page).read_text())


def copy_manual(source: Path) -> None:
    listed = LINK.findall((ROOT / CONTENTS).read_text())
    pages = {CONTENTS, *(resolve(CONTENTS, link) for link in listed)}
    pictures = {
        str(file.relative_to(ROOT))
        for file in (ROOT / "docs").rglob("*")
        if file.suffix in PICTURES
    }
    files = pages | pictures
    for name in files:
        path = RENAMED.get(name, name)
        copy = source / path
        copy.parent.mkdir(parents=True, exist_ok=True)
        if name in pages:
            copy.write_text(relinked(name, posixpath.dirname(path), files))
        else:
            shutil.copy(ROOT / name, copy)
    summary = relinked(CONTENTS, "", files)
    (source / "SUMMARY.md").write_text(f"{summary}\n[All pages]({RENAMED[CONTENTS]})\n")


class Page(HTMLParser):
    """The anchors and the links of an HTML file."""

    def __init__(self, file: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: set[str] = set()
        self.feed(file.read_text())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name == "id":
                self.anchors.add(value)
            elif value and (tag, name) in (("a", "href"), ("img", "src")):
                self.links.add(value)


def broken_links(site: Path) -> list[str]:
    """Links to other sites are not followed, so that the result depends only on the commit."""
    pages = {str(file.relative_to(site)): Page(file) for file in site.rglob("*.html")}
    broken = []
    for name, page in pages.items():
        for link in page.links:
            url = urlsplit(unquote(link))
            if url.scheme:
                continue
            target = resolve(name, url.path) if url.path else name
            anchors = pages[target].anchors if target in pages else set()
            if not (site / target).is_file() or url.fragment not in {"", *anchors}:
                broken.append(f"{name}: {link}")
    return sorted(broken)


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="ikada-book-") as book:
        shutil.copy(ROOT / "docs/book.toml", book)
        shutil.copy(ROOT / "docs/book.css", book)
        copy_manual(Path(book, "src"))
        command = [tools.mdbook() or "mdbook", "build", book, "--dest-dir", str(SITE)]
        subprocess.run(command, check=True)
    if broken := broken_links(SITE):
        sys.exit("\n".join(["The site has broken links:", *broken]))
    print(f"Open {SITE / 'index.html'}")


if __name__ == "__main__":
    try:
        main()
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"The site was not built: {error}")
