"""Puts Prometheus and promtool into .venv/prometheus for the tests of monitoring. It needs no root, and installs no service.

Programs in PATH are used as they are. Otherwise Debian's package is unpacked. That build lacks Kuma's discovery, so the test of
`kuma_sd_configs` takes conda-forge's build if micromamba is there. The runner lists the tests that lack their program as skipped.
"""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from prerequisites import ROOT, can_install, output

FOLDER = Path(os.environ.get("IKADA_PROMETHEUS_DIR") or ROOT / ".venv/prometheus")
PROGRAMS = ("prometheus", "promtool")
WITH_KUMA_SD = "prometheus-kuma"


def has(*names: str) -> bool:
    return all((FOLDER / name).is_file() for name in names)


def obstacle() -> str | None:
    return None if has(*PROGRAMS) else "they need prometheus and promtool in PATH, or apt-get"


def kuma_sd_obstacle() -> str | None:
    return None if has(WITH_KUMA_SD) else "they need a prometheus with kuma_sd_configs in PATH, or micromamba"


def link(name: str, program: Path | str | None) -> None:
    if program and Path(program).is_file() and not has(name):
        (FOLDER / name).unlink(missing_ok=True)
        (FOLDER / name).symlink_to(Path(program).absolute())


def unpack(package: str) -> None:
    print(f"Unpacking Debian's package {package} into {FOLDER}.", flush=True)
    with tempfile.TemporaryDirectory(prefix="ikada-prometheus-") as folder:

        def download() -> bool:
            return subprocess.run(["apt-get", "-qq", "download", package], cwd=folder, check=False, capture_output=True).returncode == 0

        if not download() and can_install():
            output("apt-get", "-qq", "update")
            download()
        for file in Path(folder).glob("*.deb"):
            output("dpkg-deb", "--extract", str(file), str(FOLDER / "debian"))


def main() -> None:
    FOLDER.mkdir(parents=True, exist_ok=True)
    for name in PROGRAMS:
        link(name, shutil.which(name))
        # Up to Debian 12, promtool is part of the package prometheus.
        unpacked = FOLDER / "debian/usr/bin" / name
        if not has(name) and not unpacked.is_file() and shutil.which("apt-get"):
            unpack(name)
        link(name, unpacked)
    if not has(WITH_KUMA_SD) and has("prometheus") and b"kuma.observability.v1.MonitoringAssignment" in (FOLDER / "prometheus").read_bytes():
        link(WITH_KUMA_SD, FOLDER / "prometheus")
    if not has(WITH_KUMA_SD) and shutil.which("micromamba"):
        print(f"Installing conda-forge's prometheus into {FOLDER}.", flush=True)
        output("micromamba", "create", "--yes", "--prefix", str(FOLDER.resolve() / "conda"), "--channel", "conda-forge", "prometheus")
        link(WITH_KUMA_SD, FOLDER / "conda/bin/prometheus")


if __name__ == "__main__":
    main()
