"""The image is built on a base, and runs with a user id that it does not know. The base has this
machine's libraries, because no test downloads UBI.
"""

import json
import re
import shutil
from pathlib import Path

from programs import API, expect, package, run, start_node

# What Red Hat's certification asks of every image.
LABELS = ("name", "maintainer", "vendor", "version", "release", "summary", "description")
# OpenShift picks such a user id, and the group 0.
USER = "1000690000:0"


def write_base(work: Path, name: str, libraries: list[str]) -> Path:
    (root := work / name).mkdir()
    (root / "tmp").mkdir(mode=0o1777)
    for library in libraries:
        (file := root / library.lstrip("/")).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(library, file)
    run("umoci", "init", "--layout", layout := work / f"{name}-layout")
    run("umoci", "new", "--image", image := f"{layout}:latest")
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
    run("skopeo", "--insecure-policy", "copy", f"oci:{image}", f"oci-archive:{root}.tar")
    return work / f"{name}.tar"


def test(programs: Path, work: Path) -> None:
    libraries = re.findall(r"(/\S+) \(0x", run("ldd", programs / "ikada-cp"))
    base = write_base(work, "base", libraries)
    out = work / "packages"
    for wrong, problem in (
        (write_base(work, "musl", []), "which the base image lacks"),
        (Path(__file__), "is not an OCI archive"),
    ):
        package(programs, out, "--formats=oci", f"--base-image={wrong}", fails_with=problem)
    package(programs, out, "--formats=oci", f"--base-image={base}")

    archive = next(out.glob("*.oci.tar"))
    below, built = (
        json.loads(run("skopeo", "--insecure-policy", "inspect", f"oci-archive:{file}"))
        for file in (base, archive)
    )
    expect(
        built["Layers"][:-1] == below["Layers"], "the image does not start with the base's layers"
    )
    labels = built["Labels"]
    expect(
        all(labels[name] not in ("", "of the base") for name in LABELS),
        f"the labels describe the base: {labels}",
    )
    expect(
        (labels["com.redhat.component"], labels["org.opencontainers.image.base.digest"])
        == ("of the base", below["Digest"]),
        f"{labels}",
    )
    run("skopeo", "--insecure-policy", "inspect", f"docker-archive:{archive}")

    run("skopeo", "--insecure-policy", "copy", f"oci-archive:{archive}", f"oci:{work}/image:test")
    run("umoci", "unpack", "--image", f"{work}/image:test", bundle := work / "bundle")
    process = json.loads((bundle / "config.json").read_text())["process"]
    expect(
        {"container=oci", "PATH=/usr/sbin:/usr/bin"} <= set(process["env"]),
        f"the base's variables are lost: {process['env']}",
    )
    expect((bundle / "rootfs/licenses/ikada/LICENSE").is_file(), "the image has no /licenses")
    inside = [
        "env",
        "-i",
        *process["env"],
        "/usr/sbin/chroot",
        f"--userspec={USER}",
        bundle / "rootfs",
    ]
    start_node(work, *inside, *process["args"])
    expect(
        "default" in run(*inside, "ikadactl", "--address", API, "get", "meshes"),
        "the image's ikadactl finds no mesh",
    )
