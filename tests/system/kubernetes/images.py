"""The container images of the programs under test and of the manual's example."""

import sys
import tempfile
from pathlib import Path

from tests.system.harness import PROGRAMS, ROOT, Kubelet, run
from tests.system.harness.kubelet import BUSYBOX

EXAMPLE_IMAGE = "busybox:1.37"


def version(programs: Path = PROGRAMS) -> str:
    return run(programs / "ikada-cp", "--version").split()[1]


def load_images(kubelet: Kubelet, *names: str, programs: Path = PROGRAMS) -> None:
    """Gives the node the example's image, and those named `ikada-cp` or `ikada-dp`."""
    env = {"PYTHONPATH": str(ROOT / "packaging"), "IKADA_BIN_DIR": str(programs)}
    for name in names:
        with tempfile.TemporaryDirectory(dir=kubelet.folder) as work:
            command = (sys.executable, "-B", "-m", f"{__package__}.write_image", name, work)
            archive = run(*command, env=env, cwd=ROOT)
            kubelet.import_image(Path(archive.strip()))
    files = {"bin/sh": BUSYBOX, "bin/wget": BUSYBOX}
    kubelet.add_image(f"docker.io/library/{EXAMPLE_IMAGE}", files, ["/bin/sh"], "0:0")
