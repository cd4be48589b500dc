"""Walks the schemas of Gateway API's CRDs. The Rust test `schemas` tries each field that it lists.

After an upgrade of Gateway API, this test rewrites the list and fails once.
"""

from collections.abc import Iterator

import yaml  # type: ignore[import-untyped]

from tests.system.harness import ROOT, Json

from .gateway_api_suite import UPSTREAM, download

FIELDS = ROOT / "crates/core/k8s-gateway/src/tests/fields.txt"


def leaves(schema: Json, path: str) -> Iterator[tuple[str, list[str]]]:
    """Yields the path of each field that has no fields itself, with the values that it allows."""
    if "properties" in schema:
        for name, field in schema["properties"].items():
            yield from leaves(field, f"{path}.{name}" if path else name)
    elif "items" in schema:
        yield from leaves(schema["items"], f"{path}[]")
    else:
        yield path, [str(value) for value in schema.get("enum", [])]


def test_the_list_has_every_field_of_both_channels():
    crds = download(UPSTREAM) / "config/crd"
    fields: dict[tuple[str, str], list[str]] = {}
    for file in sorted((crds / "standard").glob("*.yaml")):
        for channel in ("standard", "experimental"):
            for document in yaml.safe_load_all((crds / channel / file.name).read_text()):
                if document["kind"] != "CustomResourceDefinition":
                    continue
                kind = document["spec"]["names"]["kind"]
                stored = next(one for one in document["spec"]["versions"] if one["storage"])
                spec = stored["schema"]["openAPIV3Schema"]["properties"]["spec"]
                fields |= {(kind, path): values for path, values in leaves(spec, "")}
    lines = [" ".join([*field, *values]) for field, values in sorted(fields.items())]
    listed = FIELDS.read_text().splitlines()
    if listed != lines:
        FIELDS.write_text("\n".join(lines) + "\n")
    assert listed == lines
