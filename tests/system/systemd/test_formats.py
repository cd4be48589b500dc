"""Reads the packages of every format, and runs the container image."""

import hashlib
import json
import re
import subprocess
from pathlib import Path

import pytest
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator

from tests.system.harness import (
    PROGRAMS,
    ROOT,
    Json,
    ip,
    request,
    run,
)
from tests.system.harness.packages import (
    CHAOS_PACKAGE,
    ENVOY_PACKAGE,
    PACKAGE_NAMES,
    UnpackedImage,
    skopeo,
)
from tests.system.harness.systemd import (
    GATEWAY,
)

from .workspace import Workspace

pytestmark = [pytest.mark.short, pytest.mark.sandbox]

LIBRARY = "lib/ikada-dp/libikada_hold.so"

for_each_package = pytest.mark.parametrize("name", [*PACKAGE_NAMES, CHAOS_PACKAGE, ENVOY_PACKAGE])
for_each_in_tarball = pytest.mark.parametrize("name", PACKAGE_NAMES)


@pytest.fixture(scope="module")
def packages(workspace: Workspace) -> Path:
    return workspace.packages


@pytest.fixture(scope="module")
def sbom(packages: Path) -> Json:
    return dict(json.loads(next(packages.glob("*.cdx.json")).read_text()))


@pytest.fixture(scope="module")
def share(packages: Path, folder: Path) -> Path:
    """The folder share/ of the tarball."""
    options = ["--strip-components=1", "--exclude=*/bin/*", "--one-top-level=tarball"]
    run("tar", "-xzf", next(packages.glob("*.tar.gz")), *options, cwd=folder)
    return folder / "tarball/share"


@pytest.fixture
def deb(packages: Path, name: str) -> Path:
    return next(packages.glob(f"{name}_*.deb"))


@pytest.fixture
def rpm(packages: Path, name: str) -> Path:
    return next(packages.glob(f"{name}-*.rpm"))


def test_every_file_has_its_checksum(packages: Path) -> None:
    listed = run("sha256sum", "--check", "SHA256SUMS", cwd=packages).splitlines()
    assert len(listed) == len(list(packages.iterdir())) - 1
    # The image of the sidecar exists only if the packages were built with an Envoy.
    has_sidecar_image = any(packages.glob("ikada-dp-*.oci.tar"))
    assert len(listed) == (15 if has_sidecar_image else 14)


def test_the_packaged_chart_is_that_of_the_source(packages: Path, folder: Path) -> None:
    run("tar", "-xzf", next(packages.glob("*.tgz")), "--one-top-level=chart", cwd=folder)
    run("diff", "--recursive", folder / "chart/ikada", ROOT / "deploy/helm/ikada")


def test_the_sbom_follows_the_schema_of_cyclonedx(sbom: Json) -> None:
    assert JsonStrictValidator(SchemaVersion.V1_5).validate_str(json.dumps(sbom)) is None


def test_the_sbom_lists_what_is_shipped_and_no_tools(sbom: Json) -> None:
    names = {component["name"] for component in sbom["components"]}
    assert {*PACKAGE_NAMES, "openraft", "aws-lc-sys", "react", "@codemirror/view"} <= names
    assert "proptest" not in names
    assert "vite" not in names


def test_every_component_of_the_sbom_has_a_licence(sbom: Json) -> None:
    assert not [one["name"] for one in sbom["components"] if "licenses" not in one]


def test_the_sbom_lists_every_dependency(sbom: Json) -> None:
    listed = {component["bom-ref"] for component in sbom["components"]}
    assert {one for entry in sbom["dependencies"] for one in entry.get("dependsOn", [])} <= listed


@for_each_package
def test_the_deb_has_the_files_of_the_rpm(name: str, deb: Path, rpm: Path) -> None:
    in_rpm = {Path(path).name for path in run("rpm", "--query", "--list", "--package", rpm).split()}
    listing = run("dpkg-deb", "--contents", deb).splitlines()
    assert in_rpm - {Path(line.split()[-1]).name for line in listing} == {"LICENSE"}


@pytest.mark.parametrize("name", ["ikada-cp", "ikada-dp"])
def test_the_exemption_from_needrestart_is_a_configuration_file(
    name: str, deb: Path, rpm: Path
) -> None:
    path = f"/etc/needrestart/conf.d/{name}.conf"

    assert run("dpkg-deb", "--info", deb, "conffiles").split() == [path]
    assert run("rpm", "--query", "--configfiles", "--package", rpm).split() == [path]


@for_each_in_tarball
def test_the_man_page_renders_without_warnings(name: str, share: Path) -> None:
    file = f"man/man1/{name}.1.gz"
    page = run("man", "--warnings", "-E", "UTF-8", "-l", file, cwd=share, with_stderr=True)
    assert f"{name} completion" in page
    assert "troff:" not in page


@for_each_in_tarball
def test_bash_loads_the_completion(name: str, share: Path) -> None:
    script = f"source bash-completion/completions/{name}; complete -p {name}"
    assert name in run("bash", "-ec", script, cwd=share)


@for_each_package
def test_the_deb_declares_the_glibc_that_rpmbuild_finds(name: str, deb: Path, rpm: Path) -> None:
    [declared] = re.findall(r"libc6 \(>= (.+?)\)", run("dpkg-deb", "--field", deb, "Depends"))
    requirements = run("rpm", "--query", "--requires", "--package", rpm)
    minors = re.findall(r"libc.so.6\(GLIBC_2\.(\d+)", requirements)
    assert declared == f"2.{max(map(int, minors))}"


def test_chaos_is_only_in_its_own_package(packages: Path, share: Path, folder: Path) -> None:
    run("dpkg-deb", "--extract", next(packages.glob(f"{CHAOS_PACKAGE}_*.deb")), folder / "chaos")
    usr = folder / "chaos/usr"

    assert "Examples:" in run(usr / "bin" / CHAOS_PACKAGE, "--help", cwd=folder)
    assert "hyper" in run("zcat", usr / f"share/doc/{CHAOS_PACKAGE}/THIRD-PARTY-NOTICES.gz")
    assert (usr / f"share/man/man1/{CHAOS_PACKAGE}.1.gz").is_file()
    assert not list(share.rglob(f"{CHAOS_PACKAGE}*"))


def test_the_sidecar_recommends_an_envoy_with_its_licence(packages: Path) -> None:
    deb = next(packages.glob("ikada-dp_*.deb"))
    rpm = next(packages.glob("ikada-dp-*.rpm"))
    envoy_deb = next(packages.glob(f"{ENVOY_PACKAGE}_*.deb"))
    envoy_rpm = next(packages.glob(f"{ENVOY_PACKAGE}-*.rpm"))
    read_copyright = f"dpkg-deb --fsys-tarfile {envoy_deb} | tar -xO --wildcards '*/copyright'"

    assert ENVOY_PACKAGE in run("dpkg-deb", "--field", deb, "Recommends")
    assert ENVOY_PACKAGE in run("rpm", "--query", "--recommends", "--package", rpm)
    assert "The Envoy Project Authors" in run("sh", "-c", read_copyright)
    assert "LICENSE" in run("rpm", "--query", "--licensefiles", "--package", envoy_rpm)


def test_every_format_has_the_library_of_the_sidecar(packages: Path, share: Path) -> None:
    library = subprocess.check_output([PROGRAMS / "ikada-dp", "print-library"])
    deb = next(packages.glob("ikada-dp_*.deb"))
    rpm = next(packages.glob("ikada-dp-*.rpm"))

    in_deb = run("dpkg-deb", "--info", deb, "md5sums")
    in_rpm = run("rpm", "--query", "--queryformat=[%{FILEDIGESTS} %{FILENAMES}\n]", "-p", rpm)

    assert library.startswith(b"\x7fELF")
    assert f"{hashlib.md5(library).hexdigest()}  usr/{LIBRARY}" in in_deb
    assert f"{hashlib.sha256(library).hexdigest()} /usr/{LIBRARY}" in in_rpm
    assert (share.parent / LIBRARY).read_bytes() == library


def test_the_image_of_the_sidecar_has_its_library(
    packages: Path, share: Path, folder: Path
) -> None:
    archive = next(packages.glob("ikada-dp-*.oci.tar"), None)
    if archive is None:
        pytest.skip("the packages were built without an Envoy")
    (home := folder / "sidecar-image").mkdir()

    image = UnpackedImage(archive, home)

    assert (image.root / "usr" / LIBRARY).read_bytes() == (share.parent / LIBRARY).read_bytes()


def test_the_dashboards_and_alerts_are_shipped(share: Path) -> None:
    # The end-to-end tests run these files with a real Prometheus.
    for file in filter(Path.is_file, (ROOT / "deploy/monitoring").rglob("*")):
        shipped = share / "ikada-cp" / file.relative_to(ROOT / "deploy")
        assert shipped.read_bytes() == file.read_bytes()


def test_the_image_is_also_a_docker_archive(packages: Path) -> None:
    archive = next(packages.glob("ikada-cp-*.oci.tar"))
    assert json.loads(skopeo("inspect", f"docker-archive:{archive}"))["Layers"]


def test_the_image_serves_its_ikadactl_and_denies_others(packages: Path, folder: Path) -> None:
    ip(f"address add {GATEWAY}/32 dev lo")
    image = UnpackedImage(next(packages.glob("ikada-cp-*.oci.tar")), folder)
    image.start()
    image.node.wait_while_running(
        lambda: "default" in image.run("ikadactl", "get", "meshes"), "the default mesh is listed"
    )
    assert request(f"http://{GATEWAY}:5680/metrics").status == 403
    url = f"https://{GATEWAY}:5682/meshes"
    assert run("curl", "-sk", "-o", "/dev/null", "-w", "%{http_code}", url) == "403"
