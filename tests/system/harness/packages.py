"""Builds Ikada's packages, and runs its container image without an engine."""

import json
import platform
import sys
from pathlib import Path

from .http import request
from .process import Process
from .programs import ROOT, run
from .sandbox import require_sandbox

PACKAGE_NAMES = ("ikadactl", "ikada-cp", "ikada-dp")
# A mesh does not need this package, and the tarball does not have its program.
CHAOS_PACKAGE = "ikada-chaos"
ENVOY_PACKAGE = "ikada-envoy"


def build_packages(programs: Path, out: Path, *options: object) -> None:
    """Packages programs without compression, which would take most of the time."""
    arch = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
    flags = [f"--programs={programs}", f"--out={out}", f"--arch={arch}"]
    run(sys.executable, ROOT / "packaging", *flags, "--compression=0", "--any-glibc", *options)


def skopeo(*arguments: object) -> str:
    return run("skopeo", "--insecure-policy", *arguments)


class UnpackedImage:
    """The image of ikada-cp. Its programs run in a chroot, as `user` or as the image's own user."""

    def __init__(self, archive: Path, folder: Path, user: str = "") -> None:
        skopeo("copy", f"oci-archive:{archive}", f"oci:{folder}/image:test")
        run("umoci", "unpack", "--image", f"{folder}/image:test", folder / "bundle")
        config = json.loads((folder / "bundle/config.json").read_text())["process"]
        user = user or "{uid}:{gid}".format(**config["user"])
        self.root = folder / "bundle/rootfs"
        self.env: list[str] = config["env"]
        self.chroot = ["env", "-i", *self.env, "/usr/sbin/chroot", f"--userspec={user}", self.root]
        self.node = Process(folder, "container", *self.chroot, *config["args"])

    def start(self) -> None:
        """Starts the image's own command, which listens on the default ports."""
        require_sandbox()
        self.node.launch()
        url = "http://127.0.0.1:5680/ready"
        self.node.wait_while_running(lambda: request(url).ok, "the image's node is ready")

    def run(self, *command: object) -> str:
        return run(*self.chroot, *command)
