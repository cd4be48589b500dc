"""Replays the recorded differences between Ikada and Kuma against one control plane, and compares
each answer with Kuma's.

  python -m tests.conformance.differences [--only REGEX] [--cp FILE]

A case passes when the answers are equal, or differ only where exceptions.yaml says so.
Exit status: 0 all passed; 1 a case failed; 2 could not run. Recordings: IKADA_RECORDED_DIR, else
../shared/recorded beside the repository."""

import argparse
import dataclasses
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
from .shared import ReplayNode, load_checker

FEATURES = [
    "feature-" + name
    for name in (
        "tcp-accesslog-via-named-pipe",
        "otel-via-kuma-dp",
        "strict-inbound-ports",
        "reuse-port",
        "embedded-dns",
    )
]
# Virtual IPs depend on the order of the cases, and so does the ETag of a DNS table.
VARYING = re.compile(r"\b24[0-3](\.\d+){3}|::ffff:f[0-3][0-9a-f]{2}:[0-9a-f]+|^[0-9a-f]{64}$")
# Cases that cannot be compared with Kuma's answer, and why.
NOT_COMPARED = {
    "54-bandwidth-with-space": "Kuma panics",
}


@dataclasses.dataclass
class Case:
    name: str
    question: str
    documents: list[dict[str, Any]]
    kuma: Any
    writes: dict[str, Any] = dataclasses.field(default_factory=dict)
    stream: Any = None

    @property
    def path(self) -> str | None:
        """What the case asks for; None when it compares the answers to its writes."""
        found = re.search(r"`GET (\S+)`", self.question)
        return found[1] if found else None


def metadata(case: Case) -> dict[str, Any]:
    unified = ["feature-unified-resource-naming"] if "and unified naming" in case.question else []
    return {
        "dataplane.admin.address": "127.0.0.1",
        "dataplane.admin.port": "9901",
        "dataplane.dns.port": "15053",
        "dataplane.proxyType": "dataplane",
        "dataplane.readinessReporter.port": "9902",
        "features": FEATURES + unified,
        "ipv6Enabled": False,
        "workdir": "/run/dp",
    }


def masked(value: Any) -> Any:
    """Removes or masks what differs between any two runs."""
    if isinstance(value, dict):
        kept = {k: v for k, v in value.items() if k not in ("creationTime", "modificationTime")}
        return {
            k: "MASKED" if k in ("inlineBytes", "maxDirectResponseBodySizeBytes") else masked(v)
            for k, v in kept.items()
        }
    if isinstance(value, str):
        return VARYING.sub("MASKED", value)
    return [masked(v) for v in value] if isinstance(value, list) else value


def answer(cp: ReplayNode, case: Case) -> Any:
    """Ikada's answer, reduced to what Kuma's recorded answer covers."""
    if not case.path:
        return {path: case.writes.get(path) for path in case.kuma}
    if rejected := {path: write for path, write in case.writes.items() if write["status"] >= 300}:
        return {"rejected writes": rejected}
    proxy = re.fullmatch(r"/meshes/(.+)/dataplanes/(.+)/_config", case.path)
    if proxy and not (case.stream and case.stream.open):
        case.stream = cp.open_stream(proxy[1], proxy[2], metadata(case))
    response = cp.call(case.path)
    if response.status != 200:
        return {"status": response.status, "body": response.text}
    if not proxy:
        return response.json()
    xds = response.json()["xds"]
    return {
        kind: xds.get(kind)
        if names is None
        else {name: xds.get(kind, {}).get(name) for name in names}
        for kind, names in case.kuma.items()
    }


def differences(path: str, kuma: Any, ikada: Any) -> Iterator[str]:
    if isinstance(kuma, dict) and isinstance(ikada, dict):
        for key in sorted(kuma.keys() | ikada.keys()):
            yield from differences(f"{path}/{key}", kuma.get(key), ikada.get(key))
    elif isinstance(kuma, list) and isinstance(ikada, list) and len(kuma) == len(ikada):
        for at, pair in enumerate(zip(kuma, ikada, strict=True)):
            yield from differences(f"{path}/{at}", *pair)
    elif kuma != ikada:
        lines = [path, f"Kuma  {json.dumps(kuma)[:300]}", f"Ikada {json.dumps(ikada)[:300]}"]
        yield "\n       ".join(lines)


def replay(
    check: ModuleType, cp: ReplayNode, cases: list[Case], timeout: float
) -> dict[str, list[str]]:
    """Writes all cases, then asks until each answer fits or the time is over. Returns the
    differences of the cases that failed.
    """
    for case in cases:
        for document in case.documents:
            response = cp.call(check.path_of(document), "PUT", document)
            text = response.text
            case.writes[check.path_of(document)] = {
                "status": response.status,
                "body": json.loads(text) if text.startswith("{") else text or {},
            }
    failed: dict[str, list[str]] = {}
    end = time.monotonic() + timeout
    waiting = cases
    while waiting and time.monotonic() < end:
        # The first answers come before the controllers have run.
        time.sleep(1)
        failed = {}
        for case in waiting:
            ikada = masked(answer(cp, case))
            used = set[str]()
            kuma = exceptions.expected(f"differences/{case.name}", masked(case.kuma), ikada, used)
            if found := list(differences("", kuma, ikada)):
                failed[case.name] = found
            else:
                print(
                    f"passed {case.name}"
                    + (f" ({exceptions.REMARK}: {', '.join(sorted(used))})" if used else ""),
                    flush=True,
                )
        waiting = [case for case in waiting if case.name in failed]
    return failed


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--only", default="", metavar="REGEX", help="run the cases whose names match"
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
        default=60,
        metavar="SECONDS",
        help="how long to wait for an answer that fits [%(default)s]",
    )
    options = parser.parse_args()
    recorded = shared("recorded")
    folders = sorted(
        f.parent
        for f in recorded.glob("differences/*/case.md")
        if re.search(options.only, f.parent.name)
    )
    if not folders or not options.cp.is_file():
        print(
            f"{options.cp} is missing: make build"
            if folders
            else f"no such cases in {recorded}: set IKADA_RECORDED_DIR",
            file=sys.stderr,
        )
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))
    check = load_checker(recorded)
    cases = []
    with tempfile.TemporaryDirectory(prefix="ikada-differences-") as work:
        for folder in folders:
            if folder.name in NOT_COMPARED:
                print(f"skipped {folder.name}: {NOT_COMPARED[folder.name]}")
                continue
            documents = [
                d
                for d in yaml.safe_load_all(
                    check.Pki(work).fill((folder / "input.yaml").read_text())
                )
                if d
            ]
            question = (folder / "case.md").read_text().splitlines()[0]
            cases.append(
                Case(
                    folder.name,
                    question,
                    documents,
                    json.loads((folder / "stock.json").read_text()),
                )
            )
        with ReplayNode(check, pathlib.Path(work), options.cp) as cp:
            failed = replay(check, cp, cases, options.timeout)
    for name, found in failed.items():
        print(f"FAILED {name}", *found[:12], sep="\n     ")
    print(f"{len(cases) - len(failed)} of {len(cases)} recorded differences passed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
