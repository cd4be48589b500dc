"""Sends the requests that were recorded with Kuma through real proxies of Ikada, and compares the
answers and what the applications saw.

  python -m tests.conformance.recorded_requests [--only REGEX]

Each scenario of legacy policies or gateways runs in a network namespace of its own, without a way
out. Which instance answers is left to chance, as long as the recorded one can. Exit status: 0 all
passed; 1 a scenario failed; 2 could not run."""

import argparse
import collections
import concurrent.futures
import dataclasses
import http.client
import json
import pathlib
import re
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import time
import urllib.parse
from collections.abc import Iterator
from functools import partial
from typing import Any

from tests.runner.prerequisites import shared
from tests.system.harness import (
    ENVOY,
    PROGRAMS,
    Json,
    Process,
    fetch,
)

from .proxies import UNSHARE, obstacle
from .recorded_machine import DNS_PORT, Machine, Seen, address_of
from .recordings import documents, name_of, scenarios
from .shared import ReplayNode, holds_within, load_checker

REQUEST = re.compile(
    r"(?:(\d+) times )?([A-Z]+) (http\S+)(?: SNI (\S+))?(?: \[(.*)\])?(?:   # (.*))?"
)
# The recordings leave these headers out.
UNRECORDED = {
    "date",
    "content-length",
    "content-type",
    "x-envoy-upstream-service-time",
    "x-request-id",
    "accept-encoding",
    "x-seen",
}
VARYING = re.compile(
    r"(Hash=|x-b3-\w+id: |x-datadog-[\w-]+: |traceparent: )[^;\]]+|(tracestate: )\S+?(?=; |\])"
)
# A single request is repeated this often until the recorded instance answers it.
ATTEMPTS = 30
# The answers that differ on purpose, by scenario and request. exceptions.yaml has the
# reasons.
ON_PURPOSE = {
    (
        "gateway/03-gatewayroute-filters",
        "GET http://127.0.0.10:8080/home",
    ): "302 [location: https://127.0.0.10:443/index;",
    (
        "gateway/04-https-two-hostnames",
        "GET https://127.0.0.10:8444/ SNI a.example.test [host: b.example.test]",
    ): "421 (certificate of a.example",
    (
        "gateway/07-meshhttproute",
        "GET http://127.0.0.10:8080/away/x?q=1",
    ): "301 [location: https://new.example.test/index;",
    ("legacy/18-externalservice", "GET http://127.0.0.1:22024/b"): "external:9001 saw",
    ("legacy/30-with-meshservices", "6 times GET http://127.0.0.1:22010/"): "x 200 from web-1",
}


@dataclasses.dataclass
class Answer:
    status: str
    line: str
    seen: Seen | None = None

    def summary(self) -> str:
        return f"{self.status} from {self.seen.app}" if self.seen else self.status

    def lines(self) -> list[str]:
        if not self.seen:
            return [self.line]
        request = f"{self.seen.method} {self.seen.path} {listed(self.seen.headers)}"
        return [self.line, f"{self.seen.app} saw: {request}{self.seen.tls}"]


def listed(headers: list[tuple[str, str]]) -> str:
    return (
        "["
        + "; ".join(
            f"{name.lower()}: {value}" for name, value in headers if name.lower() not in UNRECORDED
        )
        + "]"
    )


def comparable(line: str) -> str:
    """Masks identifiers, and sorts the headers."""
    # After a retry, this header has the time that is left.
    line = re.sub(r"(x-envoy-expected-rq-timeout-ms: \d)(?!000)\d{3}\b", r"\1MASKED", line)
    line = VARYING.sub(lambda found: (found[1] or found[2]) + "MASKED", line)
    return re.sub(
        r"\[(.*)\]",
        lambda found: str(
            sorted(h for h in found[1].split("; ") if h.split(":")[0] not in UNRECORDED)
        ),
        line,
    )


def send(machine: Machine, request: re.Match[str]) -> Answer:
    url = urllib.parse.urlsplit(request[3])
    certificate = ""
    headers = {"host": request[4] or url.netloc} | dict(
        header.split(": ", 1) for header in (request[5] or "").split("; ") if header
    )
    connection = http.client.HTTPConnection(url.netloc)
    stage = ""
    try:
        connection.sock = socket.create_connection(
            (address_of(url.hostname or ""), url.port or 80), timeout=20
        )
        if request[4]:
            context = ssl.create_default_context(cafile=machine.pki.files("ca")[0])
            stage = " in the TLS handshake"
            context.check_hostname = False
            # The recordings' CA has no key usage.
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT
            connection.sock = context.wrap_socket(connection.sock, server_hostname=request[4])
            peer: Any = connection.sock.getpeercert()
            certificate = f" (certificate of {peer['subject'][0][0][1]})"
            stage = ""
        connection.putrequest(
            request[2], "/" + request[3].split("/", 3)[3], skip_host=True, skip_accept_encoding=True
        )
        for name, value in (
            headers | ({"content-length": "0"} if request[2] == "POST" else {})
        ).items():
            connection.putheader(name, value)
        connection.endheaders()
        response = connection.getresponse()
        body = response.read()
        index = response.getheader("x-seen")
    except (OSError, http.client.HTTPException) as error:
        outcome = "refused" if isinstance(error, ConnectionRefusedError) else "closed"
        line = f"no answer: connection {outcome}{stage}"
        return Answer(line, line)
    finally:
        connection.close()
    line = f"{response.status}{certificate} {listed(response.getheaders())}" + (
        f" body {body.decode()!r}" if body and not index else ""
    )
    return Answer(str(response.status), line, machine.seen[int(index)] if index else None)


def tally(line: str) -> collections.Counter[str]:
    return collections.Counter(
        {what: int(count) for count, what in (part.split(" x ", 1) for part in line.split(", "))}
    )


def of_any_instance(counts: collections.Counter[str]) -> collections.Counter[str]:
    return collections.Counter(re.sub(r"\bweb-\d", "web", what) for what in counts.elements())


def once(machine: Machine, request: re.Match[str], recorded: list[str]) -> list[str] | None:
    """Returns what happened, unless it is what was recorded."""
    asked = [
        line.split(": ", 1)[1] for line in recorded if line.startswith("applications were asked")
    ]
    for _ in range(ATTEMPTS):
        before = len(machine.seen)
        answer = send(machine, request)
        if (
            not answer.seen
            or len(recorded) < 2
            or recorded[1].startswith(answer.seen.app + " ")
            or answer.status != recorded[0][:3]
        ):
            break
    # A mirrored request may arrive after the answer.
    time.sleep(0.5 if asked else 0)
    reached = [
        s
        for s in machine.seen[before:]
        if s.path != "/health" and s.app not in ("zipkin", "datadog")
    ]
    calls = collections.Counter(
        f"{s.app} {s.method} {s.path} (host {dict(s.headers).get('host')})" for s in reached
    )
    same_calls = not asked or of_any_instance(calls) == of_any_instance(tally(asked[0]))
    same_answer = list(map(comparable, answer.lines())) == list(
        map(comparable, recorded[: len(recorded) - len(asked)])
    )
    return None if same_calls and same_answer else [*answer.lines(), str(dict(calls))]


def repeatedly(machine: Machine, request: re.Match[str], recorded: list[str]) -> list[str] | None:
    answers = [send(machine, request) for _ in range(int(request[1]))]
    ours = collections.Counter(answer.summary() for answer in answers)
    theirs = tally(recorded[0])
    if "local_rate_limited" in "".join(recorded):
        fits = of_any_instance(ours) == of_any_instance(theirs)
    elif request[5] or "may" in (request[6] or ""):
        # A hash or an ejection chooses one instance, and may choose the other one.
        fits = of_any_instance(ours) == of_any_instance(theirs) and (
            len(ours) == 1 or not request[5]
        )
    else:
        fits = ours.keys() <= theirs.keys() and {what[:3] for what in ours} == {
            what[:3] for what in theirs
        }
    failures = {comparable(answer.line) for answer in answers}
    fits = fits and all(
        comparable(line) in failures for line in recorded[1:] if " saw: " not in line
    )
    return None if fits else [", ".join(f"{count} x {what}" for what, count in ours.items())]


def missing_reports(
    machine: Machine, work: pathlib.Path, head: str, recorded: list[str]
) -> list[str]:
    """Returns the recorded log lines, spans or health checks that have not appeared yet."""
    if head.startswith("collectors were asked: "):
        recorded = head.split(": ", 1)[1].split(", ")
        ours = [
            f"{s.app} {s.method} {s.path} ({dict(s.headers).get('content-type')})"
            for s in machine.seen
        ]
    elif head.startswith("health checks"):
        named = [
            (
                s,
                sorted(
                    f"{k}: {v}" for k, v in s.headers if k == "host" or k in ("x-from", "x-probe")
                ),
            )
            for s in machine.seen
        ]
        ours = [f"{s.app} {s.method} {s.path} {'; '.join(headers)}" for s, headers in named]
    else:
        ours = (
            machine.collected
            if head.startswith("the TCP collector")
            else (work / f"{head.split()[0]}.log").read_text().splitlines()
        )

    def shape(line: str) -> str:
        return re.sub(r"[0-9a-f-]{16,}|\d+", "N", line)

    return [line for line in recorded if shape(line) not in set(map(shape, ours))]


def sections(folder: pathlib.Path) -> Iterator[tuple[str, list[str]]]:
    """Yields each line of requests.txt that is not indented, with the indented ones after it."""
    for section in re.split(r"\n(?! )", (folder / "requests.txt").read_text().strip()):
        head, *rest = section.splitlines()
        if not head.startswith("#"):
            yield head, [line.strip() for line in rest]


def has_reports(machine: Machine, work: pathlib.Path, head: str, recorded: list[str]) -> bool:
    return not missing_reports(machine, work, head, recorded)


def start_proxies(cp: ReplayNode, dataplanes: list[Json], first_port: int) -> None:
    """Starts proxies for stored Dataplanes. The harness's `Sidecar` would register its own."""
    by_readiness_port = {}
    for port, dataplane in enumerate(dataplanes, first_port):
        name = dataplane["name"]
        mesh = dataplane["mesh"]
        flags = [
            f"--cp-address=https://127.0.0.1:{cp.dp_port}",
            "--skip-verify",
            f"--name={name}",
            f"--mesh={mesh}",
            f"--binary-path={ENVOY}",
            f"--work-dir={cp.folder / name}",
            f"--readiness-port={port}",
            "--concurrency=1",
        ]
        proxy = Process(cp.folder, name, PROGRAMS / "ikada-dp", "run", *flags)
        proxy.env = {
            "KUMA_DATAPLANE_RUNTIME_TOKEN": cp.token(mesh, name),
            "KUMA_DNS_ENABLED": json.dumps("transparentProxying" in dataplane["networking"]),
            "KUMA_DNS_PROXY_PORT": str(DNS_PORT),
        }
        proxy.launch()
        by_readiness_port[port] = proxy
    for port, proxy in by_readiness_port.items():
        is_ready = partial(fetch, f"http://127.0.0.1:{port}/ready")
        if not holds_within(90, is_ready):
            raise TimeoutError(f"{proxy.name} is not ready:\n{proxy.last_lines()}")


def inside(folder: pathlib.Path, work: pathlib.Path) -> Iterator[str]:
    """Runs one scenario in this namespace, and yields the differences."""
    check = load_checker(folder.parent.parent)
    pki = check.Pki(str(work))
    resources = documents(pki, folder)
    # Kuma's gateways trust the `x-envoy-` headers of this machine, and Ikada's only if they are
    # told to.
    for gateway in (resource for resource in resources if resource["type"] == "MeshGateway"):
        for listener in gateway["conf"]["listeners"]:
            if listener["protocol"] in ("HTTP", "HTTPS"):
                listener["internalCidrs"] = ["127.0.0.1/32"]
    machine = Machine(pki, work, resources)
    cp = ReplayNode(check, work)
    cp.start()
    yield from cp.put_all(resources)
    proxies = json.loads((folder / "proxies.json").read_text())
    dataplanes = [r for r in resources if r["type"] == "Dataplane" and r["name"] in proxies]
    # The servers start first, because a health check that has failed may not be repeated for a
    # minute.
    clients = [
        d
        for d in dataplanes
        if d["networking"].keys() & {"outbound", "gateway", "transparentProxying"}
    ]
    start_proxies(cp, [d for d in dataplanes if d not in clients], 9911)
    start_proxies(cp, clients, 9931)
    # The controllers react to the proxies that have connected, and the first health checks run.
    time.sleep(4)
    for head, recorded in sections(folder):
        if request := REQUEST.fullmatch(head):
            ours = (repeatedly if request[1] else once)(machine, request, recorded)
            deliberate = ON_PURPOSE.get((name_of(folder), head))
            if ours and not (deliberate and deliberate in "".join(ours)):
                yield "\n       ".join(
                    [
                        head,
                        *(f"Kuma  {line}" for line in recorded),
                        *(f"Ikada {line}" for line in ours),
                    ]
                )
        elif not holds_within(30, partial(has_reports, machine, work, head, recorded)):
            yield f"{head} missing: {missing_reports(machine, work, head, recorded)}"
    for name in proxies:
        overview = cp.get(f"/meshes/{proxies[name]['mesh']}/dataplanes/{name}/_overview")
        subscription = overview["dataplaneInsight"]["subscriptions"][-1]
        if int(subscription.get("status", {}).get("total", {}).get("responsesRejected", 0)):
            yield f"the Envoy of {name} rejected its configuration"


def run(folder: pathlib.Path) -> str:
    """Returns the differences of a scenario, or why it could not run."""
    with tempfile.TemporaryDirectory(prefix="ikada-requests-") as work:
        done = subprocess.run(
            [*UNSHARE, sys.executable, "-m", __spec__.name, "--inside", str(folder), work],
            capture_output=True,
            text=True,
            check=False,
        )
    return done.stdout + (done.stderr[-2000:] or "it was killed" if done.returncode else "")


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
    parser.add_argument("--inside", nargs=2, type=pathlib.Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.inside:
        for difference in inside(*options.inside):
            print(f"     {difference}")
        return 0
    folders = scenarios(shared("recorded"), options.only)
    failed = 0
    if (
        why := obstacle(ENVOY)
        or (not shutil.which("nft") and "needs nftables")
        or (not folders and "no such scenarios: set IKADA_RECORDED_DIR")
    ):
        print(why, file=sys.stderr)
        return 2
    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        for folder, found in zip(folders, pool.map(run, folders), strict=True):
            print(
                f"{'FAILED' if found else 'passed'} {name_of(folder)}\n{found}", end="", flush=True
            )
            failed += bool(found)
    print(f"{len(folders) - failed} of {len(folders)} scenarios of recorded requests passed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
