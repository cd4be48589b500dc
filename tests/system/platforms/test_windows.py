"""ikadactl.exe runs under wine. The tests cover each place where it uses the operating system."""

import json
import tarfile
from pathlib import Path, PureWindowsPath

import pytest

from tests.system.harness import (
    Node,
    attempt,
    run,
)

pytestmark = pytest.mark.sandbox

SECURE_API = "https://127.0.0.1:5682"
# Notepad may save a file like this, with a byte order mark and CRLF.
POLICY = (
    "\ufefftype: MeshTimeout\r\nmesh: default\r\nname: slow\r\nspec:\r\n"
    "  to: [{targetRef: {kind: Mesh}, default: {idleTimeout: 30m}}]\r\n"
)
# Rust's standard library needs this function of Windows 10, which wine 8 lacks.
PROCESS_PRNG = """
unsigned char SystemFunction036(void *, unsigned long);
__declspec(dllexport) int ProcessPrng(void *bytes, unsigned long long length) {
    return SystemFunction036(bytes, length);
}
"""


class WindowsCtl:
    def __init__(self, programs: Path, folder: Path) -> None:
        self.folder = folder
        self.command = ["wine", programs / "ikadactl.exe"]
        self.env = {"WINEPREFIX": str(folder / "wine"), "WINEDEBUG": "-all"}

    def run(self, *arguments: str, stdin: str = "", **env: str) -> str:
        return run(*self.command, *arguments, env=self.env | env, cwd=self.folder, stdin=stdin)

    def error(self, *arguments: str) -> str:
        """Returns the standard error of a command that must fail."""
        done = attempt(*self.command, *arguments, env=self.env, cwd=self.folder)
        assert done.returncode != 0, done.stdout
        return done.stderr


@pytest.fixture(scope="module")
def node(folder: Path) -> Node:
    started = Node(folder, API_SERVER_HTTPS_ENABLED="true")
    started.start()
    return started


@pytest.fixture(scope="module")
def ctl(windows_programs: Path, folder: Path, node: Node) -> WindowsCtl:
    flags = ["-shared", "-xc", "-", "-ladvapi32", "-o", folder / "bcryptprimitives.dll"]
    run("x86_64-w64-mingw32-gcc", *flags, stdin=PROCESS_PRNG)
    return WindowsCtl(windows_programs, folder)


def test_version_names_the_server(ctl: WindowsCtl, node: Node) -> None:
    assert "Server: Kuma" in ctl.run("--address", node.api, "version")


def test_a_unix_socket_is_rejected(ctl: WindowsCtl) -> None:
    error = ctl.error("--address", "unix:api.sock", "get", "meshes")
    assert "must begin with http:// or https://" in error


def test_https_needs_a_ca_file(ctl: WindowsCtl) -> None:
    assert "this system has no CA bundle" in ctl.error("--address", SECURE_API, "get", "meshes")


def test_generated_keys_differ(ctl: WindowsCtl) -> None:
    assert ctl.run("generate", "encryption-key") != ctl.run("generate", "encryption-key")


@pytest.mark.scenario
class TestWithASavedControlPlane:
    """These steps run in order."""

    def test_the_configuration_is_in_the_users_profile(self, ctl: WindowsCtl, node: Node) -> None:
        ca = PureWindowsPath(node.ca.relative_to(ctl.folder))
        flags = ["--name=test", "--overwrite", "--address", SECURE_API, f"--ca-cert-file={ca}"]
        # The second run replaces the file.
        for _ in range(2):
            ctl.run("config", "control-planes", "add", *flags)
        assert list(ctl.folder.glob("wine/drive_c/users/*/.ikadactl/config"))

    def test_a_file_from_notepad_is_applied(self, ctl: WindowsCtl) -> None:
        (ctl.folder / "policies").mkdir()
        (ctl.folder / "policies/slow.yaml").write_bytes(POLICY.encode())
        ctl.run("validate", "-f", "policies")
        assert "Created" in ctl.run("apply", "-f", r"policies\slow.yaml")

    def test_standard_input_is_applied(self, ctl: WindowsCtl) -> None:
        assert "Updated" in ctl.run("apply", "-f", "-", stdin=POLICY.replace("30m", "25m"))

    def test_edit_runs_the_editor(self, ctl: WindowsCtl) -> None:
        (ctl.folder / "edited.yaml").write_bytes(POLICY.replace("30m", "20m").encode())
        ctl.run("edit", "meshtimeout", "slow", VISUAL='copy /Y "edited.yaml"')
        stored = json.loads(ctl.run("get", "meshtimeout", "slow", "-o", "json"))
        assert stored["spec"]["to"][0]["default"]["idleTimeout"].startswith("20m")

    def test_a_backup_is_saved_and_overwritten(self, ctl: WindowsCtl) -> None:
        ctl.run("cluster", "snapshot", "save", "backup")
        ctl.run("cluster", "snapshot", "save", "backup", "--overwrite")
        assert "is intact" in ctl.run("cluster", "snapshot", "verify", "backup")

    def test_a_restore_needs_linux(self, ctl: WindowsCtl) -> None:
        error = ctl.error("cluster", "snapshot", "restore", "backup", "--data-dir=restored")
        assert "Linux machine" in error

    def test_a_support_bundle_is_written(self, ctl: WindowsCtl) -> None:
        ctl.run("support-bundle", "bundle.tar.gz")
        with tarfile.open(ctl.folder / "bundle.tar.gz") as bundle:
            assert len(bundle.getnames()) > 3

    def test_a_deleted_resource_is_an_error(self, ctl: WindowsCtl) -> None:
        ctl.run("delete", "meshtimeout", "slow")
        assert "Error" in ctl.error("get", "meshtimeout", "slow")
