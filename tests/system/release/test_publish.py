"""Signs files as the release workflow does, and verifies them by the manual's commands."""

import hashlib
import re
import shutil
import sys
from pathlib import Path

import pytest

from tests.system.harness import ROOT, Failure, run


def new_key() -> str:
    return run("openssl", "ecparam", "-genkey", "-noout", "-name", "prime256v1")


def publish(step: str, folder: Path, key: str = "", source: Path = ROOT) -> str:
    flags = (
        f"--packages={folder}",
        f"--public-key={folder}/release-key.pem",
        f"--envoy={folder}/envoy",
        f"--envoy-releases=file://{folder}/releases",
    )
    script = source / "packaging/publish.py"
    return run(sys.executable, script, *flags, step, env={"IKADA_SIGNING_KEY": key})


def write_package(folder: Path, content: str) -> None:
    (folder / "ikada.deb").write_text(content)
    (folder / "SHA256SUMS").write_text(run("sha256sum", "ikada.deb", cwd=folder))


def verify(folder: Path) -> str:
    page = (ROOT / "docs/operate/packages.md").read_text()
    [commands] = re.findall(r"```sh\n(openssl .*?)```", page, re.DOTALL)
    return run("bash", "-c", commands, cwd=folder)


@pytest.fixture
def key(tmp_path):
    """A private key. Its public key is in `tmp_path`, beside a package."""
    private = new_key()
    run("openssl", "pkey", "-pubout", "-out", tmp_path / "release-key.pem", stdin=private)
    write_package(tmp_path, "built")
    return private


def test_the_manuals_commands_accept_only_what_was_signed(tmp_path, key):
    publish("sign", tmp_path, key)
    assert verify(tmp_path) == "Verified OK\nikada.deb: OK\n"
    (tmp_path / "ikada.deb").write_text("changed")
    with pytest.raises(Failure, match="FAILED"):
        verify(tmp_path)
    write_package(tmp_path, "changed")
    with pytest.raises(Failure, match=r"Verification [Ff]ailure"):
        verify(tmp_path)


def test_a_wrong_key_or_a_changed_file_gives_no_signature(tmp_path, key):
    with pytest.raises(Failure, match="Set IKADA_SIGNING_KEY"):
        publish("sign", tmp_path)
    with pytest.raises(Failure, match="does not verify"):
        publish("sign", tmp_path, new_key())
    (tmp_path / "ikada.deb").write_text("changed")
    with pytest.raises(Failure, match="does not have the checksum"):
        publish("sign", tmp_path, key)
    assert not (tmp_path / "SHA256SUMS.sig").exists()


def copy_source(folder: Path) -> None:
    """The copy has the version 1.2.3, and names no Envoy."""
    shutil.copytree(ROOT / "packaging", folder / "packaging")
    (folder / "Cargo.toml").write_text('[workspace.package]\nversion = "1.2.3"\n')
    (folder / "packaging/envoy.sha256").write_text("# A comment.\n")


def pin_envoy(source: Path, content: bytes) -> None:
    checksum = hashlib.sha256(content).hexdigest()
    (source / "packaging/envoy.sha256").write_text(f"{checksum}  envoy-1.2.0-linux-x86_64\n")


def test_envoy_is_taken_only_with_its_checksum(tmp_path):
    copy_source(tmp_path)
    released = tmp_path / "releases/v1.2.0/envoy-1.2.0-linux-x86_64"
    released.parent.mkdir(parents=True)
    released.write_bytes(b"released")

    pin_envoy(tmp_path, b"other")
    with pytest.raises(Failure, match="does not have the checksum"):
        publish("envoy", tmp_path, source=tmp_path)
    assert not (tmp_path / "envoy").exists()

    pin_envoy(tmp_path, b"released")
    publish("envoy", tmp_path, source=tmp_path)
    assert (tmp_path / "envoy").read_bytes() == b"released"


def test_without_a_checksum_the_release_goes_on_and_takes_no_earlier_envoy(tmp_path):
    copy_source(tmp_path)
    (tmp_path / "envoy").write_bytes(b"downloaded earlier")

    printed = publish("envoy", tmp_path, source=tmp_path)

    assert "names no Envoy for amd64" in printed
    assert not (tmp_path / "envoy").exists()


@pytest.mark.parametrize(
    ("lines", "error"),
    [
        (f"{'0' * 63}  envoy-1.2.0-linux-x86_64\n", "Each line must be"),
        (f"{'0' * 64}  envoy-1.2.0-linux-amd64\n", "Each line must be"),
        (f"{'0' * 64}  envoy-1.2.0-linux-x86_64\n" * 2, "several files"),
    ],
    ids=["short checksum", "unknown machine", "two files"],
)
def test_a_mistake_in_the_checksums_stops_the_release(tmp_path, lines, error):
    copy_source(tmp_path)
    (tmp_path / "packaging/envoy.sha256").write_text(lines)

    with pytest.raises(Failure, match=error):
        publish("envoy", tmp_path, source=tmp_path)


@pytest.mark.usefixtures("key")
def test_a_release_needs_its_tag_its_chart_a_date_and_an_envoy(tmp_path):
    copy_source(tmp_path)
    chart = tmp_path / "deploy/helm/ikada/Chart.yaml"
    chart.parent.mkdir(parents=True)
    chart.write_text("version: 1.2.3\nappVersion: 1.2.2\n")
    changelog = tmp_path / "CHANGELOG.md"
    changelog.write_text("# Changelog\n## 1.2.3 (not yet released)\n")
    git = ("git", "-C", tmp_path, "-c", "user.name=test", "-c", "user.email=test@example.org")
    run(*git, "init")
    run(*git, "commit", "--allow-empty", "--message=release")
    with pytest.raises(Failure, match=r"(?s)lacks the tag.*appVersion.*YYYY-MM-DD.*envoy.sha256"):
        publish("check", tmp_path, source=tmp_path)

    run(*git, "tag", "v1.2.3")
    pin_envoy(tmp_path, b"released")
    chart.write_text("version: 1.2.3\nappVersion: 1.2.3\n")
    changelog.write_text("# Changelog\n## 1.2.3 (2026-01-31)\n")
    assert "is release 1.2.3" in publish("check", tmp_path, source=tmp_path)
