"""The shipped configuration and alerts of Prometheus, with only their addresses and their times
changed.
"""

import re
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]

ROOT = Path(__file__).resolve().parents[2]
SHIPPED = ROOT / "deploy/monitoring"


def rules() -> list[dict[str, Any]]:
    return [
        rule
        for group in yaml.safe_load((SHIPPED / "alerts.yml").read_text())["groups"]
        for rule in group["rules"]
    ]


def runbook_entry(alert: str) -> str:
    entry = (
        (ROOT / "docs/operate/runbook.md")
        .read_text()
        .partition(f"### {alert}\n")[2]
        .partition("\n#")[0]
    )
    return " ".join(entry.split())


def shortened(rule: dict[str, Any]) -> dict[str, Any]:
    """A range lasts 15 to 40 seconds, and `for` one second. The thresholds stay. alerts.test.yml
    tests the real durations.
    """

    def seconds(found: re.Match[str]) -> str:
        return f"[{min(max(int(found[1]) * (3 if found[2] == 'm' else 180), 15), 40)}s]"

    return (
        rule
        | {"expr": re.sub(r"\[(\d+)([mh])\]", seconds, rule["expr"])}
        | ({"for": "1s"} if "for" in rule else {})
    )


def write_configuration(
    folder: Path, nodes: list[str], discovery: list[str], interval: str
) -> Path:
    config = yaml.safe_load((SHIPPED / "prometheus.yml").read_text())
    config["global"] = {"scrape_interval": interval, "evaluation_interval": "1s"}
    of_nodes, of_proxies = config["scrape_configs"]
    of_nodes["static_configs"] = [{"targets": nodes}]
    of_proxies["http_sd_configs"] = [{"url": url, "refresh_interval": "1s"} for url in discovery]
    (folder / "alerts.yml").write_text(
        yaml.safe_dump(
            {"groups": [{"name": "all", "rules": [shortened(rule) for rule in rules()]}]}
        )
    )
    (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
    return folder / "prometheus.yml"
