"""Tests a real control plane against its OpenAPI document with schemathesis: no request may get a
5xx, and every response must match.

The short run takes every operation that is not generated for each kind, and those of a few kinds,
which IKADA_SEED chooses. Operations that make the control plane connect to other hosts are left
out, and so are streams.
"""

import argparse
import contextlib
import json
import os
import random
import re
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
sys.path.insert(0, str(HERE.parent))
from ports import free_port  # type: ignore[import-not-found]

CHECKS = "not_a_server_error,status_code_conformance,content_type_conformance,response_headers_conformance,response_schema_conformance"
START_TIMEOUT = 120
SAMPLED_KINDS = 3
# No proxy may stand between this program and its own control plane.
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def call(method: str, url: str, body: object = None) -> Any:
    data = None if body is None else json.dumps(body).encode()
    try:
        with DIRECT.open(
            urllib.request.Request(url, data, {"Content-Type": "application/json"}, method=method),
            timeout=60,
        ) as response:
            return json.load(response)
    except urllib.error.HTTPError as error:
        raise OSError(f"{method} {url}: {error.code} {error.read().decode()}") from None


@contextlib.contextmanager
def control_plane(folder: Path) -> Iterator[str]:
    """Runs a standalone control plane, and yields the URL of its API."""
    program = Path(os.environ.get("IKADA_BIN_DIR", ROOT / "target/debug")) / "ikada-cp"
    port = free_port()
    settings = {
        "API_SERVER_HTTP_INTERFACE": "127.0.0.1",
        "API_SERVER_HTTP_PORT": port,
        "API_SERVER_HTTPS_ENABLED": "false",
        "API_SERVER_READ_HEADER_TIMEOUT": "60s",
        "DP_SERVER_PORT": free_port(),
        "DIAGNOSTICS_SERVER_PORT": free_port(),
        "MONITORING_ASSIGNMENT_SERVER_PORT": free_port(),
        "RAFT_LISTEN": f"127.0.0.1:{free_port()}",
    }
    env = os.environ | {f"IKADA_{name}": str(value) for name, value in settings.items()}
    url = f"http://127.0.0.1:{port}"
    log = folder / "cp.log"
    with (
        log.open("w") as output,
        subprocess.Popen(
            [program, "run", "--data-dir", folder / "data"], env=env, stdout=output, stderr=output
        ) as process,
    ):
        try:
            deadline = time.monotonic() + START_TIMEOUT
            while not is_ready(url):
                if process.poll() is not None or time.monotonic() > deadline:
                    sys.exit(f"ikada-cp did not start:\n{log.read_text()}")
                time.sleep(0.2)
            yield url
        finally:
            process.kill()
            print(
                "".join(
                    line
                    for line in log.read_text().splitlines(keepends=True)
                    if "ERROR" in line or "panicked" in line
                ),
                end="",
            )


def is_ready(url: str) -> bool:
    try:
        return bool(call("GET", f"{url}/meshes/default"))
    except OSError:
        return False


def store_examples(url: str, paths: dict[str, str]) -> None:
    """Stores one resource of many kinds under the name `web`, so that generated reads find
    something.
    """
    resources = {
        resource["type"]: resource
        for resource in yaml.safe_load_all(
            (ROOT / "crates/rest/api/tests/rest/walk.yaml").read_text()
        )
    }
    policies = (
        (ROOT / "crates/core/admission/tests/generated/examples.yaml")
        .read_text()
        .replace("{n}", "1")
        .replace('"#n"', "8000")
    )
    for policy in yaml.safe_load_all(policies):
        if "spec" in policy:
            resources.setdefault(policy["type"], policy | {"mesh": "default", "name": "web"})
    for kind, resource in resources.items():
        mesh = "/meshes/default" if "mesh" in resource else ""
        call("PUT", f"{url}{mesh}/{paths[kind]}/{resource['name']}", resource)


def select(document: dict[str, Any], method: str, skipped_kinds: list[str]) -> dict[str, Any]:
    """Returns the document with only the operations of these methods that are to be tested."""
    of_skipped_kind = re.compile(rf"(get|put|delete|list|listAll)({'|'.join(skipped_kinds)})")

    def is_tested(name: str, operation: dict[str, Any]) -> bool:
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


def report_successes(file: Path) -> bool:
    """Names the operations that only gave errors. If most did, the requests miss the examples, and
    the run proves little.
    """
    outcomes = [line.split() for line in file.read_text().splitlines()]
    called = {name for name, _ in outcomes}
    succeeded = {name for name, outcome in outcomes if outcome == "True"}
    print(
        f"{len(succeeded)} of {len(called)} operations succeeded in {len(outcomes)} requests. These only gave errors:"
    )
    print(" ".join(sorted(called - succeeded)))
    return 2 * len(succeeded) > len(called)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("length", choices=["short", "long"])
    parser.add_argument(
        "options", nargs=argparse.REMAINDER, help="further options of `schemathesis run`"
    )
    args = parser.parse_args()
    is_short = args.length == "short"
    seed = int(os.environ.get("IKADA_SEED", "0"))
    with (
        tempfile.TemporaryDirectory(prefix="ikada-openapi-") as folder,
        control_plane(Path(folder)) as url,
    ):
        paths = {
            kind["name"]: kind["path"] for kind in call("GET", f"{url}/_resources")["resources"]
        }
        store_examples(url, paths)
        document = call("GET", f"{url}/openapi.json")
        skipped = (
            random.Random(seed).sample(sorted(paths), len(paths) - SAMPLED_KINDS)
            if is_short
            else []
        )
        amount = (
            ["--phases=fuzzing", "--max-examples=8"]
            if is_short
            else ["--phases=coverage,fuzzing", "--max-examples=100"]
        )
        env = os.environ | {"SCHEMATHESIS_HOOKS": str(HERE / "hooks.py"), "NO_PROXY": "127.0.0.1"}
        failed = False
        # Reads come first, while the examples are intact.
        for method in ("get", "put|post", "delete"):
            selected = Path(folder) / "openapi.json"
            selected.write_text(json.dumps(select(document, method, skipped)))
            command = [
                sys.executable,
                "-m",
                "schemathesis.cli",
                "run",
                str(selected),
                f"--url={url}",
                f"--checks={CHECKS}",
                f"--seed={seed}",
            ]
            command += [
                "--max-redirects=0",
                "--request-timeout=120",
                "--suppress-health-check=all",
                "--warnings=off",
                "--no-color",
                *amount,
            ]
            failed |= (
                subprocess.run(command + args.options, cwd=folder, env=env, check=False).returncode
                != 0
            )
        failed |= not report_successes(Path(folder) / "outcomes.txt")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
