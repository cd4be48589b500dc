"""What an installation gives its proxies and its users' scripts."""

import json
import time
from collections.abc import Iterator

import yaml  # type: ignore[import-untyped]

from tests.system.harness import Json, Node, attempt, wait_until

from .installation import QUICK_START, ExampleInstallation

COMMANDS_OF_NODES = (
    "check -ojson",
    "cluster status --check -ojson",
    "cluster members -ojson",
    "token list -ojson",
    "get meshes -ojson",
    "get hostnamegenerators -ojson",
    "inspect zones -ojson",
    "inspect zoneingresses -ojson",
    "inspect zoneegresses -ojson",
    f"inspect dataplanes -m {QUICK_START} -ojson",
    "history --all-meshes --limit 1000 -ojson",
    "export --include-secrets --include-proxies",
    "auth can-i --list --as jane --as-group team-web --as-group sso:shop",
    "get meshtimeout missing -ojson",
)
COMMANDS_OF_MESHES = (
    "get meshservices -ojson",
    "inspect idle-policies -ojson",
    "why running web -ojson",
    "why client web -ojson",
    "why transparent west/web -ojson",
    "why edge-1 web -ojson",
    "ca status -ojson",
    "convert --dry-run",
)
COMMANDS_OF_FILES = ("validate --strict", "diff --exit-code -ojson", "apply --atomic --dry-run")
QUIET_SECONDS = 3


def result_of(node: Node, command: str, *flags: object) -> Json:
    """Text for people is left out, because it may change."""
    done = attempt(*node.ctl_command(*command.split(), *flags))
    assert "Usage:" not in done.stderr, done.stderr

    result: Json = {"exit": done.returncode}
    if done.stdout and "-ojson" in command:
        result["output"] = json.loads(done.stdout)
    elif command.startswith(("export", "convert")):
        result["output"] = list(yaml.load_all(done.stdout, yaml.CBaseLoader))
    return result


def command_results(installation: ExampleInstallation) -> Iterator[tuple[str, Json]]:
    for node in installation.nodes:
        for command in COMMANDS_OF_NODES:
            yield f"{command} on {node.name}", result_of(node, command)
    for mesh, file in installation.files.items():
        for command in COMMANDS_OF_MESHES:
            yield f"{command} in {mesh}", result_of(installation.east, command, "-m", mesh)
        for command in COMMANDS_OF_FILES:
            yield f"{command} in {mesh}", result_of(installation.east, command, "-f", file)


def envoy_dump(node: Node, role: str) -> Json:
    """The node shows no generated configuration of a zone proxy, so this asks its Envoy."""
    dump = json.loads(node.ctl("inspect", f"zone{role}", role, "--include-eds"))
    parts = {key: value for config in dump["configs"] for key, value in config.items()}
    return {
        "Listener": [one["active_state"]["listener"] for one in parts.get("dynamic_listeners", [])],
        "Cluster": [one["cluster"] for one in parts.get("dynamic_active_clusters", [])],
        "ClusterLoadAssignment": {
            one["endpoint_config"]["cluster_name"]: one["endpoint_config"]
            for one in parts.get("dynamic_endpoint_configs", [])
        },
    }


def configurations(installation: ExampleInstallation) -> Iterator[tuple[str, Json]]:
    yield "proxy ingress", envoy_dump(installation.west, "ingress")
    yield "proxy egress", envoy_dump(installation.east, "egress")
    for mesh in installation.files:
        path = f"/meshes/{mesh}/dataplanes"
        for proxy in installation.east.get(f"{path}/_overview")["items"]:
            if proxy.get("dataplaneInsight", {}).get("subscriptions"):
                xds = installation.east.get(f"{path}/{proxy['name']}/_config")["xds"]
                by_type = {url.rpartition(".")[2]: resources for url, resources in xds.items()}
                yield f"proxy {proxy['name']} in {mesh}", by_type


def settled_configurations(installation: ExampleInstallation) -> Json:
    readings: list[Json] = [{}]

    def has_settled() -> bool:
        time.sleep(QUIET_SECONDS)
        readings.append(dict(configurations(installation)))
        return readings.pop(0) == readings[0]

    wait_until(has_settled, "the configurations no longer change")
    return readings[0]


def observe(installation: ExampleInstallation) -> Json:
    installation.wait_for_proxies()
    return settled_configurations(installation) | dict(command_results(installation))
