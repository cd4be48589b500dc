"""Compares Ikada with the recordings of Kuma for legacy policies, gateways and metrics: each
proxy's `_config`, and the inspection in `rest/`.

  python -m tests.conformance.recordings [--only REGEX] [--cp FILE]

A scenario passes when the answers are equal, or differ only where exceptions.yaml says so.
Exit status: 0 all passed; 1 a scenario failed; 2 could not run. Recordings: IKADA_RECORDED_DIR,
else ../shared/recorded beside the repository."""

import argparse
import concurrent.futures
import json
import pathlib
import re
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import yaml  # type: ignore[import-untyped]

from tests.runner.prerequisites import shared
from tests.system.harness import (
    PROGRAMS,
)

from . import exceptions
from .differences import differences
from .shared import ReplayNode, load_checker

SUITES = ("legacy", "gateway")
TLS_VERIFICATION = "ikada.io/tls-verification"
# The other files in `rest/` are overviews and insights, which depend on the recorded connections.
INSPECTION = re.compile(r"# GET (\S+/(?:policies|dataplanes|_rules)) -> (\d+)")


def scenarios(
    recorded: pathlib.Path, only: str, suites: tuple[str, ...] = SUITES
) -> list[pathlib.Path]:
    folders = (file.parent for suite in suites for file in recorded.glob(f"{suite}/*/proxies.json"))
    return sorted(folder for folder in folders if re.search(only, name_of(folder)))


def name_of(folder: pathlib.Path) -> str:
    return f"{folder.parent.name}/{folder.name}"


def documents(pki: Any, folder: pathlib.Path) -> list[dict[str, Any]]:
    written = yaml.safe_load_all(pki.fill((folder / "input.yaml").read_text()))
    return [as_migrated(document) for document in written if document]


def as_migrated(document: dict[str, Any]) -> dict[str, Any]:
    """Marks a server that Kuma does not verify, as `ikadactl migrate` does."""
    tls = document.get("networking", {}).get("tls", {})
    is_unverified = document["type"] == "TrafficTrace" or (
        document["type"] == "ExternalService" and tls.get("enabled") and "caCert" not in tls
    )
    if not is_unverified:
        return document
    labels = document.get("labels", {}) | {TLS_VERIFICATION: "skip"}
    return document | {"labels": labels}


def comparable(value: Any, key: str = "") -> Any:
    """Removes the times and the mark of `as_migrated` from an answer of the inspection, and sorts
    what Kuma takes from a map.
    """
    if key == "conf":
        # The order of a route's rules decides which one wins.
        return value
    if isinstance(value, dict):
        return {
            k: comparable(v, k)
            for k, v in value.items()
            if k not in ("creationTime", "modificationTime", TLS_VERIFICATION)
        }
    if isinstance(value, list):
        items = [comparable(v) for v in value]
        if key == "listeners":
            return sorted(items, key=lambda v: v["port"])
        return (
            sorted(items, key=lambda v: json.dumps(v, sort_keys=True))
            if key in ("items", "attachments", "rules", "routes")
            else items
        )
    return re.sub(r"\b240\.\d+\.\d+\.\d+", "VIP", value) if isinstance(value, str) else value


def answers(
    check: ModuleType, cp: ReplayNode, folder: pathlib.Path, proxies: dict[str, Any]
) -> Iterator[tuple[str, Any, Any]]:
    """Yields what was asked, Kuma's answer and Ikada's."""
    for name, proxy in proxies.items():
        response = cp.call(f"/meshes/{proxy['mesh']}/dataplanes/{name}/_config")
        ours = check.normal(response.json()["xds"]) if response.ok else {"error": response.text}
        yield name, check.recorded(str(folder), name, False), ours
    for file in sorted(folder.glob("rest/*.txt")):
        head, _, body = file.read_text().partition("\n")
        if (asked := INSPECTION.match(head)) and asked[2] == "200":
            yield (
                file.stem,
                comparable(json.loads(body)),
                comparable(cp.call(asked[1]).json()),
            )


def compare(
    check: ModuleType, pki: Any, folder: pathlib.Path, options: argparse.Namespace
) -> tuple[list[str], set[str]]:
    """Asks until the answers fit or the time is over. Returns the differences and the exceptions
    that were needed.
    """
    proxies = json.loads((folder / "proxies.json").read_text())
    streams = dict[str, Any]()
    with (
        tempfile.TemporaryDirectory(prefix="ikada-recordings-") as work,
        ReplayNode(check, pathlib.Path(work), options.cp) as cp,
    ):
        try:
            if rejected := cp.put_all(documents(pki, folder)):
                return rejected, set()
            end = time.monotonic() + options.timeout
            while True:
                for name, proxy in proxies.items():
                    if name not in streams or not streams[name].open:
                        streams[name] = cp.open_stream(proxy["mesh"], name, proxy["metadata"])
                # The first answers come before the controllers have run.
                time.sleep(0.5)
                is_last_try = time.monotonic() > end
                found = list[str]()
                used = set[str]()
                for asked, kuma, ikada in answers(check, cp, folder, proxies):
                    found += differences(
                        asked,
                        exceptions.expected(f"{name_of(folder)}/{asked}", kuma, ikada, used),
                        ikada,
                    )
                    if found and not is_last_try:
                        break
                if not found or is_last_try:
                    return found, used
        finally:
            for stream in streams.values():
                stream.close()


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--only",
        default="",
        metavar="REGEX",
        help="run the scenarios whose names match, such as legacy/04",
    )
    parser.add_argument(
        "--cp",
        type=pathlib.Path,
        default=PROGRAMS / "ikada-cp",
        metavar="FILE",
        help="[%(default)s]",
    )
    parser.add_argument(
        "--timeout",
        type=float,
        default=30,
        metavar="SECONDS",
        help="how long to wait for answers that fit [%(default)s]",
    )
    options = parser.parse_args()
    recorded = shared("recorded")
    folders = scenarios(recorded, options.only, (*SUITES, "monitoring"))
    if not folders or not options.cp.is_file():
        print(
            f"{options.cp} is missing: make build"
            if folders
            else f"no such scenarios in {recorded}: set IKADA_RECORDED_DIR",
            file=sys.stderr,
        )
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))
    check = load_checker(recorded)
    failed = 0
    with (
        tempfile.TemporaryDirectory(prefix="ikada-recordings-") as keys,
        concurrent.futures.ThreadPoolExecutor(4) as pool,
    ):
        pki = check.Pki(keys)
        # The certificates are made here, because two threads would write the same files.
        for folder in folders:
            documents(pki, folder)
        for folder, (found, used) in zip(
            folders, pool.map(lambda f: compare(check, pki, f, options), folders), strict=True
        ):
            remark = f" ({exceptions.REMARK}: {', '.join(sorted(used))})" if used else ""
            print(
                f"{'FAILED' if found else 'passed'} {name_of(folder)}{remark}",
                *found[:12],
                sep="\n     ",
                flush=True,
            )
            failed += bool(found)
    print(f"{len(folders) - failed} of {len(folders)} recorded scenarios passed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
