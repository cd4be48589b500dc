"""Writes an OCI image of the control plane, as an archive that podman, skopeo and `docker load` read.

Without a base image from the user, it holds the build machine's C library and CA certificates beside the programs.
"""

import hashlib
import json
import re
import time
from pathlib import Path
from typing import Any

import archives
import base_image
from payload import Files, Package
from release import MAINTAINER, ROOT, PackagingError, Release, output

USER = 65532
DATA = "var/lib/ikada-cp"
MEDIA_TYPE = "application/vnd.oci.image."
LIBRARIES = "usr/lib"


def libraries(release: Release, programs: list[Path]) -> Files:
    """Returns the dynamic loader and the shared libraries of the programs, as the C compiler finds them."""
    compiler = "cc" if release.architecture.is_native else f"{release.architecture.machine}-linux-gnu-gcc"

    def find(name: str) -> Path:
        if not (file := Path(output(compiler, f"-print-file-name={name}").strip())).is_file():
            raise PackagingError(f"{compiler} does not find {name}, which the image needs.")
        return file

    headers = "".join(output("readelf", "--program-headers", "--dynamic", "--wide", program) for program in programs)
    files: Files = {f"{LIBRARIES}/{name}": find(name) for name in set(re.findall(r"Shared library: \[(.+)\]", headers))}
    return files | {loader: find(Path(loader).name) for loader in set(re.findall(r"program interpreter: /(.+)\]", headers))}


def system_files() -> Files:
    # The machine's own bundle would also have the CAs that its administrator has added.
    authorities = sorted(Path("/usr/share/ca-certificates/mozilla").glob("*.crt"))
    if not authorities:
        raise PackagingError("The image needs the CAs of Debian's package ca-certificates. Install it, or leave out oci with FORMATS=.")
    bundle = b"".join(file.read_bytes().rstrip() + b"\n" for file in authorities)
    licences = (Path("/usr/share/doc", name, "copyright") for name in ("libc6", "libgcc-s1", "ca-certificates"))
    files: Files = {
        "etc/passwd": f"root:x:0:0::/:/sbin/nologin\nikada:x:{USER}:{USER}::/{DATA}:/sbin/nologin\n".encode(),
        "etc/group": f"root:x:0:\nikada:x:{USER}:\n".encode(),
        "etc/nsswitch.conf": b"hosts: files dns\n",
        "etc/hosts": b"127.0.0.1 localhost\n::1 localhost\n",
        "etc/ssl/certs/ca-certificates.crt": bundle,
        "usr/share/doc/ikadactl/LICENSE": ROOT / "LICENSE",
    }
    return files | {str(file.relative_to("/")): file for file in licences if file.is_file()}


def digest(content: Path | bytes) -> str:
    return hashlib.sha256(content.read_bytes() if isinstance(content, Path) else content).hexdigest()


def labels(release: Release, base: base_image.BaseImage | None) -> dict[str, str]:
    title, description = "Ikada control plane", "The control plane of Ikada, a service mesh that is compatible with Kuma and needs no database."
    standard = {"title": title, "description": description, "version": release.tag, "source": release.homepage, "licenses": "Apache-2.0"}
    standard |= {"base.digest": base.digest} if base else {}
    # Red Hat's certification and OpenShift read these. They replace those of a base, which describe the base.
    red_hat = {"name": "ikada-cp", "vendor": "Ikada", "maintainer": MAINTAINER, "version": release.tag, "release": "1", "url": release.homepage}
    red_hat |= {"summary": title, "description": description, "io.k8s.display-name": title, "io.k8s.description": description}
    return {f"org.opencontainers.image.{key}": value for key, value in standard.items()} | red_hat | {"io.openshift.tags": "service-mesh"}


def write(release: Release, packages: list[Package]) -> list[Path]:
    wanted = [package for package in packages if package.name != "ikada-dp"]
    files: Files = {path: content for package in wanted for path, content in package.files.items() if re.match("usr/bin/|.*NOTICES", path)}
    files |= {"licenses/ikada/LICENSE": ROOT / "LICENSE", "licenses/ikada/NOTICE": ROOT / "NOTICE"}
    # OpenShift runs a container with an arbitrary user id and the group 0.
    directories = {DATA: (0o770, USER, 0)}
    base = base_image.read(release, release.base_image) if release.base_image else None
    if base:
        base_image.require_libraries(release, base, [package.name for package in wanted])
    else:
        files |= libraries(release, [release.programs / package.name for package in wanted]) | system_files()
        directories["tmp"] = (0o1777, 0, 0)
    archives.write_tar(release, layer := release.work / "layer.tar", files, directories)
    unpacked = digest(layer)
    image: Files = {"oci-layout": b'{"imageLayoutVersion":"1.0.0"}'}

    def add(kind: str, content: Path | bytes | dict[str, Any]) -> dict[str, Any]:
        blob = json.dumps(content).encode() if isinstance(content, dict) else content
        image[f"blobs/sha256/{(name := digest(blob))}"] = blob
        return {"mediaType": MEDIA_TYPE + kind, "digest": f"sha256:{name}", "size": blob.stat().st_size if isinstance(blob, Path) else len(blob)}

    inherited: dict[str, Any] = (base.config.get("config") or {}) if base else {"Env": [f"LD_LIBRARY_PATH=/{LIBRARIES}"]}
    variables = ["PATH=/usr/bin", *(inherited.get("Env") or []), f"IKADA_DATA_DIR=/{DATA}", "KUMA_API_SERVER_AUTHN_ANONYMOUS_ACCESS=none"]
    platform = {"architecture": release.architecture.debian, "os": "linux"}
    settings: dict[str, Any] = {
        "User": f"{USER}:{USER}",
        "Entrypoint": ["/usr/bin/ikada-cp"],
        "Cmd": ["run"],
        # The last value of a variable counts.
        "Env": list({variable.partition("=")[0]: variable for variable in variables}.values()),
        "Volumes": {f"/{DATA}": {}},
        "ExposedPorts": {f"{port}/tcp": {} for port in (5678, 5680, 5681, 5682, 5685, 5690)},
        "Labels": (inherited.get("Labels") or {}) | labels(release, base),
    }
    created = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(release.time))
    rootfs = {"type": "layers", "diff_ids": [*(base.config["rootfs"]["diff_ids"] if base else []), f"sha256:{unpacked}"]}
    config = add("config.v1+json", platform | {"created": created, "config": settings, "rootfs": rootfs})
    layers = [add("layer.v1.tar+gzip", packed) for packed in (base.layers if base else [])]
    layers.append(add("layer.v1.tar+gzip", archives.compress(release, layer)))
    manifest = add("manifest.v1+json", {"schemaVersion": 2, "mediaType": MEDIA_TYPE + "manifest.v1+json", "config": config, "layers": layers})
    tag = f"ikada-cp:{release.tag}"
    # containerd stores the image under exactly this name, and Docker looks a short name up in its full form.
    names = {"org.opencontainers.image.ref.name": tag, "io.containerd.image.name": f"docker.io/library/{tag}"}
    manifest |= {"platform": platform, "annotations": names}
    image["index.json"] = json.dumps({"schemaVersion": 2, "mediaType": MEDIA_TYPE + "index.v1+json", "manifests": [manifest]}).encode()
    # Docker reads this file, and not the index.
    config_path, *layer_paths = ("blobs/" + blob["digest"].replace(":", "/") for blob in (config, *layers))
    image["manifest.json"] = json.dumps([{"Config": config_path, "RepoTags": [tag], "Layers": layer_paths}]).encode()
    archives.write_tar(release, file := release.work / f"ikada-cp-{release.tag}-linux-{release.architecture.debian}.oci.tar", image)
    return [file]
