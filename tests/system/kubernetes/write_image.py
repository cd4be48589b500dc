"""Writes the image NAME into FOLDER with the code of `make packages`, and prints its path.

It is a program because the modules of packaging/ need their folder in PYTHONPATH.
"""

import sys
from pathlib import Path

import oci
import payload
from release import ARCHITECTURES, Release

from tests.system.harness import ENVOY, PROGRAMS, run

from .images import version


def write_image(name: str, work: Path) -> Path:
    def stripped(program: str) -> Path:
        run("strip", "-o", work / program, PROGRAMS / program)
        return work / program

    release = Release(
        version=version(),
        homepage="",
        time=0,
        programs=work,
        architecture=next(one for one in ARCHITECTURES.values() if one.is_native),
        work=work,
        compression=0,
        is_fips=False,
        base_image=None,
        envoy=ENVOY.resolve(),
    )
    files: payload.Files = {f"usr/bin/{name}": stripped(name)}
    if name == oci.PROXY.name:
        image = oci.PROXY
        files["usr/bin/envoy"] = ENVOY.resolve()
        files |= payload.envoy_library(release)
    else:
        image = oci.CONTROL_PLANE
        files["usr/bin/ikadactl"] = stripped("ikadactl")
    return oci.write_image(release, image, files)


if __name__ == "__main__":
    print(write_image(sys.argv[1], Path(sys.argv[2])))
