"""Tests a real control plane against its OpenAPI document with schemathesis: no request may get a
5xx, and every response must match.

The short run takes every operation that is not generated for each kind, and those of a few kinds,
which IKADA_SEED chooses. Operations that make the control plane connect to other hosts are left
out, and so are streams.
"""

import json
import os
import random
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml  # type: ignore[import-untyped]

from tests.system.harness import ROOT, Json, Node, wait_until

CHECKS = (
    "not_a_server_error",
    "status_code_conformance",
    "content_type_conformance",
    "response_headers_conformance",
    "response_schema_conformance",
)
AMOUNTS = {
    "short": ["--phases=fuzzing", "--max-examples=8"],
    "long": ["--phases=coverage,fuzzing", "--max-examples=100"],
}
SAMPLED_KINDS = 3
SEED = int(os.environ.get("IKADA_SEED", "0"))


@pytest.fixture(scope="module", params=[pytest.param("short", marks=pytest.mark.short), "long"])
def length(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def node(folder: Path, length: str) -> Node:
    started = Node(folder, f"cp-{length}", API_SERVER_READ_HEADER_TIMEOUT="60s")
    started.start()
    wait_until(lambda: started.get("/meshes/default"), "the default mesh exists")
    store_examples(started)
    return started


def paths_of_kinds(node: Node) -> dict[str, str]:
    return {kind["name"]: kind["path"] for kind in node.get("/_resources")["resources"]}


def store_examples(node: Node) -> None:
    """Stores a resource named `web` of many kinds, so that generated reads find something."""
    walk = (ROOT / "crates/rest/api/tests/rest/walk.yaml").read_text()
    resources = {resource["type"]: resource for resource in yaml.safe_load_all(walk)}
    policies = (ROOT / "crates/core/admission/tests/generated/examples.yaml").read_text()
    for policy in yaml.safe_load_all(policies.replace("{n}", "1").replace('"#n"', "8000")):
        if "spec" in policy:
            resources.setdefault(policy["type"], policy | {"mesh": "default", "name": "web"})
    paths = paths_of_kinds(node)
    for kind, resource in resources.items():
        mesh = "/meshes/default" if "mesh" in resource else ""
        node.fetch(f"{mesh}/{paths[kind]}/{resource['name']}", "PUT", resource)


def select(document: Json, method: str, skipped_kinds: list[str]) -> Json:
    """Returns the document with only the operations of these methods that are to be tested."""
    of_skipped_kind = re.compile(rf"(get|put|delete|list|listAll)({'|'.join(skipped_kinds)})")

    def is_tested(name: str, operation: Json) -> bool:
        is_stream = "text/event-stream" in operation["responses"].get("200", {}).get("content", {})
        is_safe = not is_stream and not operation.get("x-ikada-connects-to-other-hosts")
        return (
            is_safe
            and bool(re.fullmatch(method, name))
            and not of_skipped_kind.fullmatch(operation["operationId"])
        )

    paths = {
        path: {name: operation for name, operation in item.items() if is_tested(name, operation)}
        for path, item in document["paths"].items()
    }
    return document | {"paths": {path: item for path, item in paths.items() if item}}


class TestGeneratedRequests:
    """These tests run in order. Reads come first, while the examples are intact."""

    @pytest.mark.parametrize("methods", ["get", "put|post", "delete"])
    def test_responses_match_the_document(self, node, length, methods):
        kinds = sorted(paths_of_kinds(node))
        skipped_count = len(kinds) - SAMPLED_KINDS if length == "short" else 0
        skipped = random.Random(SEED).sample(kinds, skipped_count)
        document = node.home / "openapi.json"
        document.write_text(json.dumps(select(node.get("/openapi.json"), methods, skipped)))
        flags = [
            f"--url={node.api}",
            f"--checks={','.join(CHECKS)}",
            f"--seed={SEED}",
            "--max-redirects=0",
            "--request-timeout=120",
            "--suppress-health-check=all",
            "--warnings=off",
            "--no-color",
            *AMOUNTS[length],
        ]
        command = [sys.executable, "-m", "schemathesis.cli", "run", document, *flags]
        hooks = Path(__file__).with_name("hooks.py")
        env = os.environ | {"SCHEMATHESIS_HOOKS": str(hooks), "NO_PROXY": "127.0.0.1"}
        code = subprocess.run(command, cwd=node.home, env=env, check=False).returncode
        log = node.log.read_text().splitlines()
        print(*(line for line in log if "ERROR" in line or "panicked" in line), sep="\n")
        assert code == 0

    def test_most_operations_have_succeeded(self, node):
        """Otherwise the requests miss the examples, and only error responses were validated."""
        outcomes = [line.split() for line in (node.home / "outcomes.txt").read_text().splitlines()]
        called = {name for name, _ in outcomes}
        succeeded = {name for name, outcome in outcomes if outcome == "True"}
        print("These operations gave only errors:", *sorted(called - succeeded))
        assert 2 * len(succeeded) > len(called)
