"""Runs the Python of the role ikada_proxy without Ansible, and with a scripted ikadactl."""

import json
import os
import runpy
import types
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.system.harness import (
    ROOT,
    Json,
)

ROLE = ROOT / "deploy/ansible/roles/ikada_proxy"
# It answers from the files beside it. A command without a file fails.
IKADACTL = """\
#!/bin/sh
[ "$2" = --help ] && exit
cat "$(dirname "$0")/$1.json"
"""
DENIAL = {
    "mesh": "default",
    "cause": "denied",
    "severity": "ok",
    "clients": [{"name": "job"}],
    "services": [{"name": "api"}],
    "places": [{"role": "serverSidecar", "name": "api-1"}],
    "summary": "The sidecar of api denies calls.",
    "evidence": [],
    "fix": "Allow them.",
}
REJECTED_CALL = {
    "service": "api",
    "proxy": "api-1",
    "port": 8080,
    "address": "10.0.0.5",
    "outcome": "rejected",
    "secondsAgo": 0,
    "wasRejected": True,
    "bypasses": False,
    "accepted": 0,
}


def load(path: str) -> types.SimpleNamespace:
    return types.SimpleNamespace(**runpy.run_path(str(ROLE / path)))


def proxy_of(workload: Json, adopts_by_default: bool = True) -> Json:
    filters = load("filter_plugins/ikada_workloads.py")
    [proxy] = filters.ikada_proxies([workload], adopts_by_default)
    return dict(proxy)


@dataclass
class Node:
    folder: Path

    def answer(self, command: str, answer: Json) -> None:
        (self.folder / f"{command}.json").write_text(json.dumps(answer))

    def set_incidents(self, *incidents: Json) -> None:
        self.answer("top", {"incidents": incidents, "silent": [], "services": []})

    def set_plain_text(self, *calls: Json) -> None:
        self.answer("adopt", {"services": [{"plainText": calls}]})

    def run(self, step: str, *machines: str) -> Json:
        batch = {"machines": list(machines or ["api-1"]), "services": ["api"]}
        arguments = {"step": step, "seconds": 0, **batch}
        module = load("library/ikada_batch_calls.py")
        return dict(module.run_step(arguments, self.folder / "baselines"))


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    """A node at which nothing fails."""
    (tmp_path / "ikadactl").write_text(IKADACTL)
    (tmp_path / "ikadactl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)

    created = Node(tmp_path)
    created.answer("get", {"items": [{"name": "default"}]})
    created.answer("check", {"stale": False, "checks": []})
    created.set_incidents()
    created.set_plain_text()
    return created


def test_a_workload_becomes_the_arguments_of_enroll_and_join() -> None:
    workload = {"service": "db", "mesh": "shop", "ports": [5432], "units": ["pg"], "users": ["bi"]}

    assert proxy_of(workload) == {
        "service": "db",
        "mesh": "shop",
        "adopt": True,
        "enroll": ["db", "--mesh", "shop", "--port", 5432],
        "join": ["--transparent-proxy", "--application-unit", "pg", "--user", "bi"],
    }


@pytest.mark.parametrize(
    "workload",
    [
        {"service": "job", "users": ["job"]},
        {"service": "db", "ports": [5432], "adopt": False},
        {"service": "edge", "ports": [80], "enroll": ["--gateway"]},
        {"enroll": ["db", "--port", 5432]},
        {"enroll": ["--ingress"]},
    ],
)
def test_only_a_sidecar_with_listed_ports_is_adopted(workload: Json) -> None:
    assert not proxy_of(workload)["adopt"]


@pytest.mark.parametrize(
    ("workload", "message"),
    [
        ({"service": "db", "port": 5432}, "no key `port`"),
        ({"service": "db", "units": "pg"}, "must be a list"),
        ({"service": "db", "adopt": "no"}, "true or false"),
        ({"units": ["pg"]}, "needs the key `service`"),
        ({"enroll": ["db", "--port", 5432, "--adopt"]}, "permissive"),
    ],
)
def test_a_wrong_workload_is_rejected(workload: Json, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        proxy_of(workload)


def test_an_old_failure_does_not_stop_a_batch(node: Node) -> None:
    node.set_incidents(DENIAL)
    node.set_plain_text(REJECTED_CALL)
    node.run("before")

    assert "Nothing new fails" in node.run("after")["summary"]


@pytest.mark.parametrize(
    "change",
    [{"severity": "critical"}, {"clients": [{"name": "shop"}]}, {"places": [{"name": "api-2"}]}],
)
def test_an_old_failure_that_has_grown_stops_a_batch(node: Node, change: Json) -> None:
    node.set_incidents(DENIAL)
    node.run("before")
    node.set_incidents(DENIAL | change)

    [problem] = node.run("after")["problems"]

    assert " to api fail. The sidecar of api denies calls." in problem


def test_a_rejected_caller_in_plain_text_is_named(node: Node) -> None:
    node.run("before")
    node.set_plain_text(
        REJECTED_CALL,
        REJECTED_CALL | {"address": "10.0.0.6", "outcome": "allowed"},
        REJECTED_CALL | {"address": "10.0.0.7", "secondsAgo": 86400},
        REJECTED_CALL | {"address": "10.0.0.8", "permission": "block"},
        REJECTED_CALL | {"address": "10.0.0.9", "service": "db"},
    )

    assert node.run("after")["problems"] == [
        "Calls in plain text from 10.0.0.5 to api:8080 are rejected at api-1."
    ]


@pytest.mark.parametrize("change", [{"wasRejected": True}, {"bypasses": True}])
def test_a_silent_caller_of_the_baseline_counts_when_it_fails(node: Node, change: Json) -> None:
    silent = REJECTED_CALL | {"service": "db", "accepted": 7, "wasRejected": False}
    node.set_plain_text(silent)
    node.run("before")
    node.set_plain_text(silent | change)

    assert "to db:8080" in node.run("after")["problems"][0]


def test_a_stopped_batch_keeps_its_baseline_until_it_is_accepted(node: Node) -> None:
    node.run("before")
    node.set_incidents(DENIAL)
    assert node.run("after")["failed"]

    assert node.run("before", "api-0", "api-1")["resumed"]
    assert node.run("after", "api-0", "api-1")["failed"]

    node.run("discard", "api-0", "api-1")
    assert not node.run("before")["resumed"]


@pytest.mark.parametrize("command", ["get", "top", "check", "adopt"])
def test_a_command_without_an_answer_stops_a_batch(node: Node, command: str) -> None:
    node.run("before")
    (node.folder / f"{command}.json").unlink()

    result = node.run("after")

    assert result["failed"]
    assert f"`ikadactl {command}" in result["msg"]


def test_a_node_without_a_quorum_stops_a_batch(node: Node) -> None:
    node.answer("check", {"stale": True, "checks": []})

    assert "no quorum" in node.run("before")["msg"]
