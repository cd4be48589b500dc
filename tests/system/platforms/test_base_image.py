"""The image is built on a base, and runs with a user id that it does not know. The base has this
machine's libraries, because no test downloads UBI.
"""

import json
import re
import shutil
from pathlib import Path

import pytest

from tests.system.harness import (
    PROGRAMS,
    Failure,
    Json,
    run,
)
from tests.system.harness.packages import UnpackedImage, build_packages, skopeo

pytestmark = pytest.mark.sandbox

# What Red Hat's certification asks of every image.
LABELS = ("name", "maintainer", "vendor", "version", "release", "summary", "description")
# OpenShift picks such a user id, and the group 0.
USER = "1000690000:0"


def write_base(folder: Path, name: str, libraries: list[str]) -> Path:
    root = folder / name
    root.mkdir()
    (root / "tmp").mkdir(mode=0o1777)
    for library in libraries:
        file = root / library.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(library, file)
    layout = folder / f"{name}-layout"
    image = f"{layout}:latest"
    run("umoci", "init", "--layout", layout)
    run("umoci", "new", "--image", image)
    run("umoci", "insert", "--image", image, root, "/")
    labels = [f"--config.label={label}=of the base" for label in (*LABELS, "com.redhat.component")]
    run(
        "umoci",
        "config",
        "--image",
        image,
        "--config.env=container=oci",
        "--config.env=PATH=/usr/sbin:/usr/bin",
        *labels,
    )
    skopeo("copy", f"oci:{image}", f"oci-archive:{root}.tar")
    return folder / f"{name}.tar"


def build_on(base: Path, out: Path) -> Path:
    build_packages(PROGRAMS, out, "--formats=oci", f"--base-image={base}")
    return next(out.glob("*.oci.tar"))


def inspect(archive: Path, transport: str = "oci-archive") -> Json:
    return dict(json.loads(skopeo("inspect", f"{transport}:{archive}")))


@pytest.fixture(scope="module")
def base(folder: Path) -> Path:
    libraries = re.findall(r"(/\S+) \(0x", run("ldd", PROGRAMS / "ikada-cp"))
    return write_base(folder, "base", libraries)


@pytest.fixture(scope="module")
def archive(base: Path, folder: Path) -> Path:
    return build_on(base, folder / "packages")


@pytest.fixture(scope="module")
def image(archive: Path, folder: Path) -> UnpackedImage:
    return UnpackedImage(archive, folder, USER)


def test_a_base_without_the_libraries_is_rejected(folder: Path) -> None:
    empty = write_base(folder, "musl", [])
    with pytest.raises(Failure, match="which the base image lacks"):
        build_on(empty, folder / "packages")


def test_a_base_that_is_no_archive_is_rejected(folder: Path) -> None:
    with pytest.raises(Failure, match="is not an OCI archive"):
        build_on(Path(__file__), folder / "packages")


def test_the_image_adds_one_layer_to_the_base(base: Path, archive: Path) -> None:
    assert inspect(archive)["Layers"][:-1] == inspect(base)["Layers"]


def test_the_labels_describe_ikada_and_name_the_base(base: Path, archive: Path) -> None:
    labels = inspect(archive)["Labels"]
    for name in LABELS:
        assert labels[name] not in ("", "of the base"), name
    assert labels["com.redhat.component"] == "of the base"
    assert labels["org.opencontainers.image.base.digest"] == inspect(base)["Digest"]


def test_the_image_is_also_a_docker_archive(archive: Path) -> None:
    assert inspect(archive, "docker-archive")["Layers"]


def test_the_variables_of_the_base_are_kept(image: UnpackedImage) -> None:
    assert {"container=oci", "PATH=/usr/sbin:/usr/bin"} <= set(image.env)


def test_the_image_has_its_licence(image: UnpackedImage) -> None:
    assert (image.root / "licenses/ikada/LICENSE").is_file()


def test_the_node_runs_with_an_unknown_user_id(image: UnpackedImage) -> None:
    image.start()
    assert "default" in image.run("ikadactl", "--address=http://127.0.0.1:5681", "get", "meshes")
