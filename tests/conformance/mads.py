"""Compares Ikada's MADS port with the recordings of Kuma in `monitoring/`.

  python -m tests.conformance.mads [--only REGEX] [--proxies]

It sends the requests of mads.txt, and compares the labels of `/http_sd` with those that Prometheus
made of Kuma's answer. With --proxies it starts real proxies in a network namespace instead, scrapes
every target that is advertised, and sends requests.txt. Exit status: 0 all passed; 1 a scenario
failed; 2 could not run.
"""

import argparse
import concurrent.futures
import dataclasses
import http.client
import json
import pathlib
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from functools import partial
from typing import Any

from tests.runner.prerequisites import shared
from tests.system.harness import (
    ENVOY,
)

from . import exceptions, recorded_requests
from .differences import differences
from .proxies import UNSHARE, obstacle
from .recorded_machine import Machine
from .recordings import documents, name_of, scenarios
from .shared import ReplayNode, holds_within, load_checker

EXCHANGE = re.compile(
    r"## (.*)\n> (\w+) (\S+) +\(Content-Type: (.*)\)\n> (.*)\n"
    r"< (\d+) after ([\d.]+) s +\((.*)\)\n((?:(?!## ).*\n)*)"
)
# The Dataplane that is written during a long poll.
LATE = {
    "type": "Dataplane",
    "mesh": "shop",
    "name": "late",
    "networking": {
        "address": "127.0.0.9",
        "inbound": [{"port": 21000, "servicePort": 8000, "tags": {"kuma.io/service": "late"}}],
    },
}
# Prometheus adds the first three itself. The zone is Ikada's addition.
OTHER_LABELS = {"job", "__scrape_interval__", "__scrape_timeout__", "__meta_ikada_zone"}
# kuma-dp's OpenTelemetry library adds the first. ikada-dp adds the second under a MeshMetric too,
# and not only under Mesh.metrics.
IGNORED_LABELS = ("otel_scope_", "kuma_io_mesh_traffic=")


@dataclasses.dataclass
class Answer:
    status: int
    headers: dict[str, str]
    text: str

    def body(self) -> Any:
        return json.loads(self.text) if self.text.startswith(("{", "[")) else self.text.strip()

    def has_resources(self) -> bool:
        return self.status == 200

    def resources(self) -> dict[str, Any]:
        """Returns the resources by the names of their targets. The recording shortens some to
        `NAME ADDRESS ...`.
        """
        listed = self.body().get("resources", []) if self.has_resources() else []
        return {r.split()[0] if isinstance(r, str) else r["targets"][0]["name"]: r for r in listed}

    def comparable(self, whole: set[str]) -> dict[str, Any]:
        """Leaves out the version and the order, and all but the address of each resource that is
        not in `whole`.
        """
        body = self.body()
        resources = self.resources()
        if self.has_resources():
            body = {
                key: value
                for key, value in body.items()
                if key not in ("version_info", "resources")
            }
        addresses = {
            name: r.split()[1] if isinstance(r, str) else r["targets"][0]["address"]
            for name, r in resources.items()
        }
        return {
            "status": self.status,
            "headers": self.headers,
            "body": body,
            "targets": addresses,
            "whole": {n: resources[n] for n in whole},
        }


def send(
    address: str, method: str, path: str, body: str = "", content_type: str = "none"
) -> Answer:
    connection = http.client.HTTPConnection(address, timeout=150)
    try:
        connection.request(
            method,
            path,
            body or None,
            {} if content_type == "none" else {"Content-Type": content_type},
        )
        response = connection.getresponse()
        headers = {
            name: value for name in ("Allow", "Content-Type") if (value := response.getheader(name))
        }
        return Answer(response.status, headers, response.read().decode())
    finally:
        connection.close()


def act(check: Any, cp: ReplayNode, resources: list[dict[str, Any]], heading: str) -> None:
    """Does what the heading of an exchange says has happened."""

    def named(kind: str, name: str) -> dict[str, Any]:
        return next(r for r in resources if (r["type"], r["name"]) == (kind, name))

    if deleted := re.match(r"(\w+) (\S+) is deleted", heading):
        cp.call(check.path_of(named(deleted[1], deleted[2])), "DELETE")
    elif mesh := re.search(r"mesh (\S+) has no metrics any more", heading):
        cp.put_all(
            [{key: value for key, value in named("Mesh", mesh[1]).items() if key != "metrics"}]
        )
    elif heading.startswith("a Dataplane is written"):
        cp.put_all([LATE])
    elif heading.startswith("and deleted"):
        cp.call(check.path_of(LATE), "DELETE")


def exchanges(
    check: Any,
    cp: ReplayNode,
    folder: pathlib.Path,
    resources: list[dict[str, Any]],
    used: set[str],
) -> Iterator[str]:
    recording = (folder / "mads.txt").read_text()
    versions = dict[str, str]()
    found = EXCHANGE.findall(recording)
    if not found or len(found) != recording.count("\n## "):
        yield "mads.txt has an exchange in an unknown form"
    for heading, method, path, content_type, body, status, seconds, headers, text in found:
        kuma = Answer(
            int(status),
            dict(re.findall(r"([A-Z][\w-]+): (.*?)(?=; [A-Z]|$)", headers)),
            text.strip(),
        )
        for theirs, ours in versions.items():
            body = body.replace(theirs, ours)
        is_during_poll = " s into " in heading
        if not is_during_poll:
            act(check, cp, resources, heading)
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            start = time.monotonic()
            pending = pool.submit(
                send, f"127.0.0.1:{cp.mads_port}", method, path, body, content_type
            )
            if is_during_poll:
                time.sleep(1)
                act(check, cp, resources, heading)
            ikada = pending.result()
        if kuma.status == ikada.status == 304 and time.monotonic() - start < float(seconds) - 0.5:
            yield f"{heading}: the long poll ended before {seconds} s"
        if kuma.has_resources() and ikada.has_resources():
            versions[kuma.body()["version_info"]] = ikada.body()["version_info"]
        whole = {
            name for name, resource in kuma.resources().items() if isinstance(resource, dict)
        } & ikada.resources().keys()
        expected = exceptions.expected(
            f"{name_of(folder)}/{heading}", kuma.comparable(whole), ikada.comparable(whole), used
        )
        yield from differences(heading, expected, ikada.comparable(whole))


def discovered(cp: ReplayNode, client: str = "") -> dict[str, dict[str, str]]:
    """Returns the labels of each target of `/http_sd`, by the name of its Dataplane."""
    groups = send(f"127.0.0.1:{cp.mads_port}", "GET", f"/http_sd?client_id={client}").body()
    return {
        group["labels"]["instance"]: group["labels"] | {"__address__": group["targets"][0]}
        for group in groups
    }


def recorded_targets(folder: pathlib.Path) -> dict[str, Any]:
    return {
        target["discoveredLabels"]["instance"]: target
        for target in json.loads((folder / "prometheus-targets.json").read_text())
    }


def replay(folder: pathlib.Path, work: pathlib.Path) -> Iterator[str]:
    check = load_checker(folder.parent.parent)
    used = set[str]()
    resources = documents(check.Pki(str(work)), folder)
    with ReplayNode(check, work) as cp:
        yield from cp.put_all(resources)
        ours = discovered(cp)
        for name, target in recorded_targets(folder).items():
            pair = (
                {k: v for k, v in labels.items() if k not in OTHER_LABELS}
                for labels in (target["discoveredLabels"], ours.get(name, {}))
            )
            yield from differences(f"http_sd/{name}", *pair)
        yield from exchanges(check, cp, folder, resources, used)
    if used:
        print(f"{name_of(folder)} {exceptions.REMARK}: {', '.join(sorted(used))}")


def scrape(url: str) -> str | None:
    """Returns the metrics at a plain HTTP URL, or None if there are none."""
    address, path = url.removeprefix("http://").split("/", 1)
    try:
        answer = send(address, "GET", f"/{path}")
    except OSError, http.client.HTTPException:
        return None
    return answer.text if answer.status == 200 and "\nenvoy_" in answer.text else None


def series(text: str) -> set[tuple[str, frozenset[str]]]:
    """Returns the names and labels of the series, without those in IGNORED_LABELS."""
    found = re.findall(r"^(\w+)\{(.*)\} ", text, re.MULTILINE)
    return {
        (
            name,
            frozenset(
                pair
                for pair in re.findall(r'\w+="[^"]*"', labels)
                if not pair.startswith(IGNORED_LABELS)
            ),
        )
        for name, labels in found
    }


def has_health(url: str, is_up: bool) -> bool:
    return (scrape(url) is not None) == is_up


def replay_request(machine: Machine, head: str, recorded: list[str]) -> Iterator[str]:
    request = recorded_requests.REQUEST.fullmatch(head)
    if not request:
        yield f"requests.txt has an unknown line: {head}"
    elif recorded[0].endswith("among them:"):
        wanted = series("\n".join(recorded[1:]))
        if not holds_within(30, lambda: wanted <= series(scrape(request[3]) or "")):
            yield f"{head} lacks {wanted - series(scrape(request[3]) or '')}"
    else:
        attempt = recorded_requests.repeatedly if request[1] else recorded_requests.once
        if not holds_within(30, lambda: not attempt(machine, request, recorded)):
            yield f"{head}: {attempt(machine, request, recorded)}"


def with_proxies(folder: pathlib.Path, work: pathlib.Path) -> Iterator[str]:
    """Runs in a namespace, and everything that it starts ends with that."""
    check = load_checker(folder.parent.parent)
    pki = check.Pki(str(work))
    resources = documents(pki, folder)
    machine = Machine(pki, work, resources)
    cp = ReplayNode(check, work)
    cp.start()
    yield from cp.put_all(resources)
    proxies = json.loads((folder / "proxies.json").read_text())
    dataplanes = [r for r in resources if r["type"] == "Dataplane" and r["name"] in proxies]
    recorded_requests.start_proxies(cp, dataplanes, 9911)
    health = {name: target["health"] for name, target in recorded_targets(folder).items()}
    # A target behind mTLS was down under Kuma too. One with a `clientId` was not scraped.
    for client in ("", *re.findall(r"clientId: ([\w-]+)", (folder / "input.yaml").read_text())):
        for name, labels in discovered(cp, client).items():
            # The recorded proxies have no certificate files, so a listener with ProvidedTLS speaks
            # plain HTTP, as under Kuma.
            url = f"http://{labels['__address__']}{labels['__metrics_path__']}"
            is_up = health.get(name, "up") == "up"
            if not holds_within(60, partial(has_health, url, is_up)):
                yield f"the target {url} of {name} is {'down' if is_up else 'up'}"
    for head, recorded in recorded_requests.sections(folder):
        yield from replay_request(machine, head, recorded)


def run(folder: pathlib.Path, has_proxies: bool) -> list[str]:
    with tempfile.TemporaryDirectory(prefix="ikada-mads-") as work:
        if not has_proxies:
            return list(replay(folder, pathlib.Path(work)))
        done = subprocess.run(
            [*UNSHARE, sys.executable, "-m", __spec__.name, "--inside", str(folder), work],
            capture_output=True,
            text=True,
            check=False,
        )
        return done.stdout.splitlines() + (
            [done.stderr[-2000:] or "it was killed"] if done.returncode else []
        )


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--only",
        default="",
        metavar="REGEX",
        help="run the scenarios whose names match, such as monitoring/02",
    )
    parser.add_argument(
        "--proxies", action="store_true", help="start real proxies, and scrape them"
    )
    parser.add_argument("--inside", nargs=2, type=pathlib.Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.inside:
        for difference in with_proxies(*options.inside):
            print(difference)
        return 0
    folders = scenarios(shared("recorded"), options.only, ("monitoring",))
    failed = 0
    if why := (options.proxies and obstacle(ENVOY)) or (
        not folders and "no such scenarios: set IKADA_RECORDED_DIR"
    ):
        print(why, file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))
    for folder in folders:
        found = run(folder, options.proxies)
        print(
            f"{'FAILED' if found else 'passed'} {name_of(folder)}",
            *found,
            sep="\n     ",
            flush=True,
        )
        failed += bool(found)
    print(f"{len(folders) - failed} of {len(folders)} recorded scenarios of monitoring passed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
