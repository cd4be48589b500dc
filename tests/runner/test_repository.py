"""Tests the site's links, the page of alerts, the workflows and the choice of etcd."""

import re

import pytest
import yaml  # type: ignore[import-untyped]

from . import book, targets, tools
from .prerequisites import ROOT


def test_a_missing_page_anchor_or_picture_is_a_broken_link(tmp_path):
    links = ("b.html#there", "b.html#gone", "c.html", "#there", "https://example.org/d")
    anchors = "".join(f'<a href="{link}">link</a>' for link in links)
    (tmp_path / "a.html").write_text(f'{anchors}<img src="e.svg">')
    (tmp_path / "b.html").write_text('<h1 id="there">There</h1>')
    broken = ("#there", "b.html#gone", "c.html", "e.svg")
    assert book.broken_links(tmp_path) == [f"a.html: {link}" for link in broken]


def test_only_links_that_leave_the_site_lead_to_the_repository():
    text = book.relinked("README.md", "", {"CHANGELOG.md", book.CONTENTS})
    assert "](CHANGELOG.md)" in text
    assert "](contents.md)" in text
    assert f"]({book.REPOSITORY}/blob/main/LICENSE)" in text


def test_the_manual_has_the_severity_and_the_delay_of_each_alert():
    groups = yaml.safe_load((ROOT / "deploy/monitoring/alerts.yml").read_text())["groups"]
    rules = [rule for group in groups for rule in group["rules"]]
    shipped = {(one["alert"], one["labels"]["severity"], one.get("for", "0m")) for one in rules}
    runbook = (ROOT / "docs/operate/runbook.md").read_text()
    entries = re.findall(r"^### (\w+)\n\n\*\*(\w+), (\w+)\.\*\*", runbook, re.MULTILINE)
    listed = {(alert, severity.lower(), delay) for alert, severity, delay in entries}
    assert listed == shipped


def test_the_workflows_only_call_make_targets():
    text = "".join(file.read_text() for file in (ROOT / ".github/workflows").iterdir())
    commands = re.findall(r"\brun: (.*)", text)
    assert commands
    for command in commands:
        call = re.fullmatch(r"(?:sudo [^;&|]* )?make ([a-z-]+)( [A-Z_]+=\w+)*", command)
        assert call, command
        assert call[1] in targets.table()


@pytest.mark.parametrize(("version", "is_recent"), [("3.4.16", False), ("3.6.0", True)])
def test_the_store_benchmark_needs_a_recent_etcd(tmp_path, monkeypatch, version, is_recent):
    etcd = tmp_path / "etcd"
    etcd.write_text(f"#!/bin/sh\necho 'etcd Version: {version}'\n")
    etcd.chmod(0o755)
    monkeypatch.setattr(tools, "ETCD_DIR", tmp_path)
    assert tools.ETCD.is_met() == is_recent
