"""The FIPS build rejects algorithms that are not approved, and upgrades keep its packages."""

import json
import re
import socket
import ssl
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.system.harness import (
    PROGRAMS,
    ROOT,
    Failure,
    Node,
    attempt,
    run,
)
from tests.system.harness.packages import PACKAGE_NAMES, build_packages

pytestmark = pytest.mark.sandbox

CHACHA = "ECDHE-ECDSA-CHACHA20-POLY1305:ECDHE-RSA-CHACHA20-POLY1305"


def accepts(ciphers: str, curve: str, version: ssl.TLSVersion) -> bool:
    """Whether the API completes a handshake with OpenSSL."""
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.verify_mode = ssl.CERT_NONE
    client.maximum_version = version
    client.set_ciphers(ciphers)
    client.set_ecdh_curve(curve)
    with socket.create_connection(("127.0.0.1", 5682), timeout=60) as connection:
        try:
            client.wrap_socket(connection).close()
        except ssl.SSLError:
            return False
    return True


@dataclass(frozen=True)
class Build:
    programs: Path
    is_fips: bool
    node: Node


@pytest.fixture(scope="class", params=["fips", "ordinary"])
def build(request: pytest.FixtureRequest, fips_programs: Path, folder: Path) -> Iterator[Build]:
    is_fips = request.param == "fips"
    programs = fips_programs if is_fips else PROGRAMS
    node = Node(
        folder,
        request.param,
        API_SERVER_HTTPS_ENABLED="true",
        DP_SERVER_TLS_CIPHER_SUITES="TLS_AES_128_GCM_SHA256,TLS_CHACHA20_POLY1305_SHA256",
    )
    node.command[0] = programs / "ikada-cp"
    node.start()
    yield Build(programs, is_fips, node)
    node.stop()


@pytest.fixture(scope="module")
def packages(fips_programs: Path, folder: Path) -> Path:
    build_packages(fips_programs, folder / "packages", "--formats", "deb", "rpm", "--fips")
    return folder / "packages"


def deb_field(packages: Path, name: str, key: str) -> str:
    return run("dpkg-deb", "--field", next(packages.glob(f"{name}_*.deb")), key).strip()


def query_rpm(packages: Path, name: str, query: str) -> str:
    return run("rpm", "--query", query, "--package", next(packages.glob(f"{name}-*.rpm")))


def test_the_demo_passes(fips_programs: Path) -> None:
    done = attempt(fips_programs / "demo", cwd=ROOT, env={"IKADA_BIN_DIR": str(fips_programs)})
    assert done.returncode == 0, done.stdout + done.stderr


class TestBothBuilds:
    """The ordinary build is the control: it accepts all that the FIPS build rejects."""

    def test_each_program_reports_the_mode(self, build: Build) -> None:
        for name in PACKAGE_NAMES:
            flags = ["--no-config", "--address", build.node.api] if name == "ikadactl" else []
            version = run(build.programs / name, *flags, "version")
            assert ("FIPS mode: on, with AWS-LC FIPS " in version) == build.is_fips

    def test_both_accept_aes_gcm_with_p256(self, build: Build) -> None:
        assert accepts("ECDHE+AESGCM", "prime256v1", ssl.TLSVersion.TLSv1_2)
        assert accepts("ECDHE+AESGCM", "prime256v1", ssl.TLSVersion.TLSv1_3)

    def test_only_fips_rejects_chacha20(self, build: Build) -> None:
        assert accepts(CHACHA, "prime256v1", ssl.TLSVersion.TLSv1_2) != build.is_fips

    def test_only_fips_rejects_x25519(self, build: Build) -> None:
        assert accepts("ECDHE+AESGCM", "X25519", ssl.TLSVersion.TLSv1_3) != build.is_fips

    def test_only_fips_warns_about_a_configured_chacha20(self, build: Build) -> None:
        assert ("is not approved by FIPS" in build.node.log.read_text()) == build.is_fips


@pytest.mark.parametrize("name", PACKAGE_NAMES)
def test_the_ordinary_aws_lc_is_not_linked(fips_programs: Path, name: str) -> None:
    symbols = run("readelf", "--syms", "--wide", fips_programs / name)
    found = re.search(r"\baws_lc_\d", symbols)
    assert not found


def test_a_stripped_program_is_in_fips_mode(fips_programs: Path, folder: Path) -> None:
    # The module checks a hash of its own code at each start, which must survive what
    # packaging/compile.sh does to the file.
    run("objcopy", "--strip-debug", fips_programs / "ikada-dp", folder / "stripped")
    assert "FIPS mode: on" in run(folder / "stripped", "version")


def test_ordinary_packages_reject_fips_programs(fips_programs: Path, folder: Path) -> None:
    with pytest.raises(Failure, match="is a FIPS build"):
        build_packages(fips_programs, folder / "rejected", "--formats=deb")


def test_fips_packages_reject_ordinary_programs(folder: Path) -> None:
    with pytest.raises(Failure, match="is not a FIPS build"):
        build_packages(PROGRAMS, folder / "rejected", "--formats=deb", "--fips")


def test_every_file_name_says_fips(packages: Path) -> None:
    assert not [file for file in packages.glob("ikada*") if "fips" not in file.name]


def test_the_sbom_names_the_fips_library(packages: Path) -> None:
    sbom = json.loads(next(packages.glob("*.cdx.json")).read_text())
    crates = {component["name"] for component in sbom["components"]}
    assert "aws-lc-fips-sys" in crates
    assert "aws-lc-sys" not in crates


@pytest.mark.parametrize("name", PACKAGE_NAMES)
def test_no_ordinary_package_has_a_higher_version(packages: Path, name: str) -> None:
    version = deb_field(packages, name, "Version")
    assert attempt("dpkg", "--compare-versions", version, "gt", "999.0.0").returncode == 0
    assert query_rpm(packages, name, "--queryformat=%{EPOCH}") == "1"


def test_ikada_cp_depends_on_the_fips_ikadactl(packages: Path) -> None:
    version = deb_field(packages, "ikadactl", "Version")
    assert f"ikadactl (= {version})" in deb_field(packages, "ikada-cp", "Depends")
    assert f"ikadactl = {version}" in query_rpm(packages, "ikada-cp", "--requires")
