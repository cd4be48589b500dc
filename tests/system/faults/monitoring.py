"""What `ikadactl check` and Prometheus report.

Prometheus has the shipped configuration and alerts. Only their addresses and times are changed.
"""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]

from tests.runner import tools
from tests.system.harness import (
    ROOT,
    Failure,
    Json,
    Node,
    Process,
    fetch_json,
    free_port,
    wait_until_equal,
)

SHIPPED = ROOT / "deploy/monitoring"


def alert_rules() -> list[Json]:
    groups = yaml.safe_load((SHIPPED / "alerts.yml").read_text())["groups"]
    return [rule for group in groups for rule in group["rules"]]


def runbook_entry(alert: str) -> str:
    runbook = (ROOT / "docs/operate/runbook.md").read_text()
    entry = runbook.partition(f"### {alert}\n")[2].partition("\n#")[0]
    return " ".join(entry.split())


def shortened(rule: Json) -> Json:
    """Cuts each range to between 15 and 40 seconds, and `for` to one second.

    The thresholds stay. alerts.test.yml tests the real durations.
    """

    def short_range(found: re.Match[str]) -> str:
        minutes = int(found[1]) * (1 if found[2] == "m" else 60)
        return f"[{min(max(3 * minutes, 15), 40)}s]"

    short = rule | {"expr": re.sub(r"\[(\d+)([mh])\]", short_range, rule["expr"])}
    if "for" in rule:
        short["for"] = "1s"
    return short


@dataclass(frozen=True)
class Observation:
    # The ids of the findings, and the names of the alerts that fire.
    firing: set[str]
    # The same, and the pending alerts.
    raised: set[str]


class Monitor:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.address = f"127.0.0.1:{free_port()}"
        self.scraped: list[Node] = []
        # `ikadactl check` runs on each of these nodes, with these flags and variables.
        self.checked: list[Node] = []
        self.check_flags: list[object] = []
        self.check_env: dict[str, str] = {}
        self.last_findings: list[Json] = []

    def start(self, nodes: list[Node], *, with_proxies: bool = False, interval: str = "2s") -> None:
        """Starts Prometheus. The scrape interval is also the time that a scrape may take."""
        self.scraped = list(nodes)
        self.checked = list(nodes)
        config = yaml.safe_load((SHIPPED / "prometheus.yml").read_text())
        config["global"] = {"scrape_interval": interval, "evaluation_interval": "1s"}
        of_nodes, of_proxies = config["scrape_configs"]
        targets = [f"127.0.0.1:{node.diagnostics_port}" for node in nodes]
        of_nodes["static_configs"] = [{"targets": targets}]
        url = f"http://127.0.0.1:{nodes[0].mads_port}/http_sd"
        discovery = {"url": url, "refresh_interval": "1s"}
        of_proxies["http_sd_configs"] = [discovery] if with_proxies else []
        group = {"name": "all", "rules": [shortened(rule) for rule in alert_rules()]}

        program = tools.monitoring_program("prometheus")
        assert program, tools.PROMETHEUS.problem
        prometheus = Process(
            self.folder,
            "prometheus",
            program.absolute(),
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=data",
            f"--web.listen-address={self.address}",
        )
        (prometheus.home / "alerts.yml").write_text(yaml.safe_dump({"groups": [group]}))
        (prometheus.home / "prometheus.yml").write_text(yaml.safe_dump(config))
        prometheus.launch()

    def get(self, path: str) -> Any:
        return fetch_json(f"http://{self.address}/api/v1/{path}")["data"]

    def query(self, expression: str) -> list[Json]:
        return list(self.get(f"query?query={expression}")["result"])

    def wait_until_ready(self, proxies: int = 0) -> None:
        targets = len(self.scraped) + proxies
        wait_until_equal(lambda: len(self.query("up==1")), targets, "all targets are up")
        self.wait_until_silent()

    def wait_until_silent(self) -> None:
        wait_until_equal(lambda: self.observe().raised, set(), "nothing is reported")

    def observe(self) -> Observation:
        self.last_findings = [
            finding
            for node in self.checked
            for finding in node.findings(*self.check_flags, env=self.check_env)
        ]
        for finding in self.last_findings:
            assert finding.keys() >= {"id", "severity", "subject", "message", "fix"}
        rules = [rule for group in self.get("rules")["groups"] for rule in group["rules"]]
        for rule in rules:
            check_evaluation(rule)
        firing = {finding["id"] for finding in self.last_findings}
        firing |= {rule["name"] for rule in rules if rule["state"] == "firing"}
        pending = {rule["name"] for rule in rules if rule["state"] == "pending"}
        return Observation(firing, firing | pending)


def check_evaluation(rule: Json) -> None:
    if rule["health"] != "ok":
        raise Failure(f"Prometheus has not evaluated {rule['name']}: {rule.get('lastError')}")
    for alert in rule["alerts"]:
        # A label that the expression drops leaves a gap in the summary.
        summary = alert["annotations"]["summary"]
        if any(gap in summary for gap in ("  ", " .", "<no value>")):
            raise Failure(f"a summary lacks a label: {summary}")
