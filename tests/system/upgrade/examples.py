"""Reads the resources of the last release's manual and examples from git."""

import re
import textwrap
from collections.abc import Iterator

import yaml  # type: ignore[import-untyped]

from tests.system.harness import ROOT, Json, run
from tests.system.harness.releases import LAST_RELEASE

SOURCES = ("README.md", "docs/*.md", "deploy/kubernetes/*.yaml")
CODE_BLOCK = re.compile(r"^ *```(yaml|sh)\n(.*?)^ *```", re.MULTILINE | re.DOTALL)
HERE_DOCUMENT = re.compile(r"<<'?EOF'?[^\n]*\n(.*?)^EOF", re.MULTILINE | re.DOTALL)
ECHOED = re.compile(r"echo '(\{type: .*?\})'")
RESOURCE_START = r"type: [A-Z]|apiVersion: kuma\.io"


def yaml_texts(page: str) -> Iterator[str]:
    for language, indented in CODE_BLOCK.findall(page):
        block = textwrap.dedent(indented)
        if language == "yaml":
            yield block
        else:
            yield from ECHOED.findall(block)
            # Only Secrets take their data from a command.
            yield from (text for text in HERE_DOCUMENT.findall(block) if "data: $(" not in text)


def rest_form(custom: Json) -> Json:
    metadata = custom["metadata"]
    head = {"type": custom["kind"], "name": metadata["name"], "labels": metadata.get("labels", {})}
    body: Json = custom["spec"] if custom["kind"] == "Mesh" else {"spec": custom["spec"]}
    return head | body


def resources_in(text: str) -> Iterator[Json]:
    if not re.search(rf"^\{{?({RESOURCE_START})", text, re.MULTILINE):
        return
    for document in yaml.safe_load_all(text):
        if document.get("apiVersion", "").startswith("kuma.io/"):
            yield rest_form(document)
        elif {"type", "name"} <= document.keys():
            yield document


def released_examples() -> dict[str, list[Json]]:
    """Returns the complete resources of each file, by a name such as `mesh-recipes`."""
    examples = {}
    files = run("git", "grep", "-lE", RESOURCE_START, LAST_RELEASE, "--", *SOURCES, cwd=ROOT)
    for file in files.split():
        content = run("git", "show", file, cwd=ROOT)
        texts = yaml_texts(content) if file.endswith(".md") else [content]
        if resources := [one for text in texts for one in resources_in(text)]:
            *_, section, page, _suffix = re.split(r"[:/.]", file.lower())
            examples[f"{section}-{page}"] = resources
    return examples
