#!/usr/bin/python
"""An Ansible module for a zone's node. It finds the calls that a batch of machines has made fail.

The step `before` stores what fails already, and `after` fails if anything is new or worse. The
baseline stays on the node until `after` passes or `discard` deletes it. Otherwise a second run
would take the failures of a stopped batch for old ones, and go on to the next.

The diagnosis is that of `ikadactl`, and this module has no thresholds of its own.
"""

# WANT_JSON makes Ansible pass the name of a JSON file with the arguments.

from __future__ import annotations

import json
import subprocess
import sys
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import quote

Json = dict[str, Any]

BASELINES = Path("/var/lib/ikada-ansible/baselines")
LEVELS = {"ok": 1, "warning": 2, "critical": 3}
# Each of these warnings of `check` is about one proxy, whose calls the other instances may take.
PROXY_WARNINGS = {
    "proxy-not-ready",
    "proxy-offline",
    "proxies-offline",
    "proxy-refused",
    "proxy-rejects",
}
# The diagnosis looks back for this long, so shorter samples would add nothing.
SAMPLE_SECONDS = 5
COMMAND_TIMEOUT_SECONDS = 300
LISTED_PROBLEMS = 20


class NoAnswer(Exception):
    """The node cannot say which calls fail."""


@dataclass(frozen=True)
class Problem:
    # A problem of the baseline counts again if this has risen.
    level: int
    text: str


@dataclass
class Reading:
    """The problems of some time, by keys that name their calls or their place."""

    started: float
    problems: dict[str, Problem] = field(default_factory=dict)
    calls_per_second: float = 0

    def add(self, key: str, problem: Problem) -> None:
        if self.lacks(key, problem):
            self.problems[key] = problem

    def lacks(self, key: str, problem: Problem) -> bool:
        return key not in self.problems or self.problems[key].level < problem.level

    def add_incident(self, incident: Json) -> None:
        """Notes count too, because the denial of a client that has just joined is only one."""
        clients = [client["name"] for client in incident["clients"]]
        services = [service["name"] for service in incident["services"]]
        is_scan = incident["cause"] == "proxy-rejects" and incident["severity"] == "ok"
        if is_scan and not clients:
            return

        callers = f" from {', '.join(clients)}" if clients else ""
        heading = f"Calls{callers} to {', '.join(services)} fail." if services else "Calls fail."
        text = " ".join([heading, incident["summary"], *incident["evidence"], incident["fix"]])
        parts = [f"from {client}" for client in clients]
        parts += [f"at {place['name']}" for place in incident["places"] if "name" in place]
        for service in services or [""]:
            for part in ["any", *parts]:
                key = f"calls {incident['mesh']} {service} {part}"
                self.add(key, Problem(LEVELS[incident["severity"]], text))

    def add_silent_proxies(self, mesh: str, top: Json) -> None:
        for silent in top["silent"]:
            name = silent["proxy"]["name"]
            text = f"The calls of {name} cannot be read: {silent['reason']}"
            self.add(f"silent {mesh} {name}", Problem(1, text))

    def add_check(self, report: Json) -> None:
        if report["stale"]:
            raise NoAnswer("The node has no quorum.")

        for incident in report.get("incidents", []):
            self.add_incident(incident)
        for check in report["checks"]:
            for finding in check["findings"]:
                repeats_incident = finding["id"].startswith("calls-")
                counts = finding["severity"] == "critical" or finding["id"] in PROXY_WARNINGS
                if counts and not repeats_incident:
                    text = f"{finding['subject']}: {finding['message']} {finding['fix']}"
                    key = f"finding {finding['id']} {finding['subject']}"
                    self.add(key, Problem(LEVELS[finding["severity"]], text))

    def add_adoption(self, mesh: str, status: Json, since: float, own_services: list[str]) -> None:
        """Adds the callers that were rejected after `since`, or will be when they reconnect."""
        for service in status["services"]:
            for call in service["plainText"]:
                is_recent = call["secondsAgo"] <= time.time() - since
                fails = call["bypasses"] or (call["wasRejected"] and is_recent)
                # Only a port that has just got its sidecar rejects an old caller that it never saw.
                is_scan = not call["accepted"] and call["service"] not in own_services
                is_locked_out = call["outcome"] == "rejected" and "permission" not in call

                if fails and is_locked_out and not is_scan:
                    path = f"from {call['address']} to {call['service']}:{call['port']}"
                    text = f"Calls in plain text {path} are rejected at {call['proxy']}."
                    self.add(f"plain-text {mesh} {path} {call['proxy']}", Problem(1, text))

    def worse_than(self, baseline: Reading) -> list[str]:
        """Returns a text for each problem that is new or worse, with failing calls first."""
        worse = {key: it for key, it in self.problems.items() if baseline.lacks(key, it)}
        keys = sorted(worse, key=lambda key: not key.startswith(("calls ", "plain-text ")))
        return list(dict.fromkeys(worse[key].text for key in keys))


def run_ikadactl(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = ["ikadactl", *arguments]
    try:
        return subprocess.run(
            command, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_SECONDS, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise NoAnswer(f"`{' '.join(command)}` has failed: {error}") from error


def ask(*arguments: str, highest_status: int = 0) -> Json:
    """Exit codes up to `highest_status` report a finding, if they come with an answer."""
    done = run_ikadactl(*arguments, "--output", "json")
    if 0 <= done.returncode <= highest_status and done.stdout.startswith("{"):
        return dict(json.loads(done.stdout))

    reason = (done.stderr or done.stdout).strip()[:1000]
    raise NoAnswer(f"`ikadactl {' '.join(arguments)}` has failed: {reason}")


def measure(seconds: float, since: float, own_services: list[str]) -> Reading:
    """Incidents count at any time during `seconds`, and the states of proxies at the end."""
    reading = Reading(started=time.time())
    deadline = time.monotonic() + seconds
    meshes = [mesh["name"] for mesh in ask("get", "meshes")["items"]]

    latest: dict[str, Json] = {}
    while meshes and (not latest or time.monotonic() < deadline):
        for mesh in meshes:
            top = ask("top", "--mesh", mesh, "--limit", "1000", "--wait", f"{SAMPLE_SECONDS}s")
            latest[mesh] = top
            for incident in top["incidents"]:
                reading.add_incident(incident)

    for mesh, top in latest.items():
        reading.add_silent_proxies(mesh, top)
        reading.calls_per_second += sum(row["rates"]["calls"] for row in top["services"])

    reading.add_check(ask("check", highest_status=2))

    # 0.6.0 lacks the command, and knows no callers in plain text.
    if run_ikadactl("adopt", "--help").returncode == 0:
        for mesh in meshes:
            status = ask("adopt", "status", "--mesh", mesh, highest_status=1)
            reading.add_adoption(mesh, status, since, own_services)
    return reading


class Batch:
    """Each machine has a copy of the baseline, because the next run may form other batches."""

    def __init__(self, machines: list[str], services: list[str], folder: Path) -> None:
        self.machines = machines
        self.services = services
        self.folder = folder
        self.files = [folder / f"{quote(machine, safe='')}.json" for machine in machines]

    def oldest_baseline(self) -> Reading | None:
        stored = [json.loads(file.read_text()) for file in self.files if file.exists()]
        if not stored:
            return None

        oldest = min(stored, key=lambda baseline: baseline["started"])
        problems = {key: Problem(**problem) for key, problem in oldest["problems"].items()}
        return Reading(oldest["started"], problems)

    def before(self, seconds: float) -> Json:
        earlier = self.oldest_baseline()
        baseline = earlier or measure(seconds, since=0, own_services=self.services)

        self.folder.mkdir(parents=True, exist_ok=True)
        text = json.dumps(asdict(baseline))
        for file in self.files:
            written = file.with_suffix(".tmp")
            written.write_text(text)
            written.replace(file)
        return {"resumed": earlier is not None}

    def after(self, seconds: float) -> Json:
        baseline = self.oldest_baseline()
        if baseline is None:
            raise NoAnswer(f"The baseline in {self.folder} is gone.")

        reading = measure(seconds, since=time.time(), own_services=self.services)
        names = ", ".join(self.machines)
        if problems := reading.worse_than(baseline):
            return {
                "failed": True,
                "msg": f"New problems after the batch of {names}: {len(problems)}. No later batch "
                "was changed. Repair them and run the playbook again, or accept them with "
                f"`--limit {','.join(self.machines)} -e ikada_proxy_check=false`.",
                "problems": problems[:LISTED_PROBLEMS],
            }

        self.discard()
        return {
            "summary": f"Nothing new fails after the batch of {names}. The zone's proxies have "
            f"measured {reading.calls_per_second:.1f} calls a second."
        }

    def discard(self) -> Json:
        for file in self.files:
            file.unlink(missing_ok=True)
        return {}


def run_step(arguments: Json, folder: Path) -> Json:
    batch = Batch(arguments["machines"], arguments["services"], folder)
    try:
        if arguments["step"] == "before":
            return batch.before(float(arguments["seconds"]))
        if arguments["step"] == "after":
            return batch.after(float(arguments["seconds"]))
        return batch.discard()
    except NoAnswer as error:
        return {"failed": True, "msg": f"It is not known whether calls fail. {error}"}


if __name__ == "__main__":
    result = run_step(json.loads(Path(sys.argv[1]).read_text()), BASELINES)
    print(json.dumps({"changed": False, **result}))
