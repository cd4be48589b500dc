"""Writes OCI images of the control plane and of the proxy, as archives that podman, skopeo and
`docker load` read.

Without a base image from the user, they hold the build machine's C library and CA certificates
beside the programs."""

import hashlib
import json
import os
import re
import shutil
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import archives
import base_image
from payload import ENVOY_LIBRARY, Files, Package
from release import MAINTAINER, ROOT, PackagingError, Release, output

DATA = "var/lib/ikada-cp"
MEDIA_TYPE = "application/vnd.oci.image."
LIBRARIES = "usr/lib"
# The init container of a Pod runs these to redirect its traffic.
FIREWALL_TOOLS = ("nft", "ip")


@dataclass(frozen=True)
class Image:
    # The name of the image, and of its entry point.
    name: str
    title: str
    description: str
    user: int
    # The user owns it, and it is a volume.
    data: str | None
    variables: tuple[str, ...] = ()
    ports: tuple[int, ...] = ()


CONTROL_PLANE = Image(
    "ikada-cp",
    "Ikada control plane",
    (
        "The control plane of Ikada, a service mesh that is compatible with Kuma and needs no "
        "database."
    ),
    65532,
    DATA,
    (f"IKADA_DATA_DIR=/{DATA}",),
    (5678, 5680, 5681, 5682, 5685, 5690),
)
PROXY = Image(
    "ikada-dp",
    "Ikada proxy",
    "The sidecar, gateway and zone proxy of the Ikada service mesh, with Envoy.",
    5678,
    None,
)


def libraries(release: Release, programs: list[Path]) -> Files:
    """Returns the dynamic loader and the shared libraries of the programs, as the C compiler finds
    them.
    """
    compiler = (
        "cc" if release.architecture.is_native else f"{release.architecture.machine}-linux-gnu-gcc"
    )

    def find(name: str) -> Path:
        if not (file := Path(output(compiler, f"-print-file-name={name}").strip())).is_file():
            raise PackagingError(f"{compiler} does not find {name}, which the image needs.")
        return file

    headers = "".join(
        output("readelf", "--program-headers", "--dynamic", "--wide", program)
        for program in programs
    )
    files: Files = {
        f"{LIBRARIES}/{name}": find(name)
        for name in set(re.findall(r"Shared library: \[(.+)\]", headers))
    }
    return files | {
        loader: find(Path(loader).name)
        for loader in set(re.findall(r"program interpreter: /(.+)\]", headers))
    }


def firewall_tools(release: Release) -> Files:
    """Returns this machine's nft and ip, with their libraries and licenses."""
    if not release.architecture.is_native:
        raise PackagingError(
            f"The proxy's image for {release.architecture.debian} needs a BASE_IMAGE that has nft "
            "and ip."
        )
    files: Files = {
        "etc/protocols": b"ip 0 IP\nicmp 1 ICMP\ntcp 6 TCP\nudp 17 UDP\nipv6-icmp 58 IPv6-ICMP\n"
    }
    for name in FIREWALL_TOOLS:
        if not (found := shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin:/sbin")):
            raise PackagingError(
                f"The proxy's image needs {name}. Install the packages nftables and iproute2."
            )
        files[f"usr/bin/{name}"] = Path(found)
        files |= {
            f"{LIBRARIES}/{library}": Path(file)
            for library, file in re.findall(r"(\S+) => (/\S+)", output("ldd", found))
        }
    if shutil.which("dpkg-query"):
        patterns = [
            f"*{'bin' if path.startswith('usr/bin') else ''}/{Path(path).name}"
            for path in files
            if path.startswith("usr/")
        ]
        # It fails if a file is from no package, and still lists the others.
        listed = subprocess.run(
            ["dpkg-query", "--search", *patterns], capture_output=True, text=True, check=False
        ).stdout
        owners = set(re.findall(r"^([a-z0-9.+-]+):", listed, re.MULTILINE))
        files |= {
            f"usr/share/doc/{name}/copyright": file
            for name in owners
            if (file := Path("/usr/share/doc", name, "copyright")).is_file()
        }
    return files


def system_files(image: Image) -> Files:
    # The machine's own bundle would also have the CAs that its administrator has added.
    authorities = sorted(Path("/usr/share/ca-certificates/mozilla").glob("*.crt"))
    if not authorities:
        raise PackagingError(
            "The image needs the CAs of Debian's package ca-certificates. Install it, or leave "
            "out oci with FORMATS=."
        )
    bundle = b"".join(file.read_bytes().rstrip() + b"\n" for file in authorities)
    licences = (
        Path("/usr/share/doc", name, "copyright")
        for name in ("libc6", "libgcc-s1", "ca-certificates")
    )
    files: Files = {
        "etc/passwd": (
            "root:x:0:0::/:/sbin/nologin\n"
            f"ikada:x:{image.user}:{image.user}::/{image.data or ''}:/sbin/nologin\n"
        ).encode(),
        "etc/group": f"root:x:0:\nikada:x:{image.user}:\n".encode(),
        "etc/nsswitch.conf": b"hosts: files dns\n",
        "etc/hosts": b"127.0.0.1 localhost\n::1 localhost\n",
        "etc/ssl/certs/ca-certificates.crt": bundle,
        "usr/share/doc/ikadactl/LICENSE": ROOT / "LICENSE",
    }
    return files | {str(file.relative_to("/")): file for file in licences if file.is_file()}


def digest(content: Path | bytes) -> str:
    return hashlib.sha256(
        content.read_bytes() if isinstance(content, Path) else content
    ).hexdigest()


def labels(release: Release, image: Image, base: base_image.BaseImage | None) -> dict[str, str]:
    title = image.title
    description = image.description
    standard = {
        "title": title,
        "description": description,
        "version": release.tag,
        "source": release.homepage,
        "licenses": "Apache-2.0",
    }
    standard |= {"base.digest": base.digest} if base else {}
    # Red Hat's certification and OpenShift read these. They replace those of a base, which describe
    # the base.
    red_hat = {
        "name": image.name,
        "vendor": "Ikada",
        "maintainer": MAINTAINER,
        "version": release.tag,
        "release": "1",
        "url": release.homepage,
    }
    red_hat |= {
        "summary": title,
        "description": description,
        "io.k8s.display-name": title,
        "io.k8s.description": description,
    }
    return (
        {f"org.opencontainers.image.{key}": value for key, value in standard.items()}
        | red_hat
        | {"io.openshift.tags": "service-mesh"}
    )


def write(release: Release, packages: list[Package]) -> list[Path]:
    def files(*names: str) -> Files:
        wanted = [package for package in packages if package.name in names]
        return {
            path: content
            for package in wanted
            for path, content in package.files.items()
            if re.match("usr/bin/|.*NOTICES", path) or path == ENVOY_LIBRARY
        }

    written = [write_image(release, CONTROL_PLANE, files("ikada-cp", "ikadactl"))]
    return written + (
        [write_image(release, PROXY, files("ikada-dp") | {"usr/bin/envoy": release.envoy})]
        if release.envoy
        else []
    )


def write_image(release: Release, kind: Image, files: Files) -> Path:
    """`files` has the image's programs in usr/bin."""
    programs = [
        content
        for path, content in files.items()
        if path.startswith("usr/bin/") and isinstance(content, Path)
    ]
    files = files | {
        "licenses/ikada/LICENSE": ROOT / "LICENSE",
        "licenses/ikada/NOTICE": ROOT / "NOTICE",
    }
    # OpenShift runs a container with an arbitrary user id and the group 0.
    directories = {kind.data: (0o770, kind.user, 0)} if kind.data else {}
    base = base_image.read(release, release.base_image) if release.base_image else None
    if base:
        base_image.require_libraries(
            release, base, programs, FIREWALL_TOOLS if kind == PROXY else ()
        )
    else:
        files |= (
            (firewall_tools(release) if kind == PROXY else {})
            | libraries(release, programs)
            | system_files(kind)
        )
        directories["tmp"] = (0o1777, 0, 0)
    archives.write_tar(release, layer := release.work / "layer.tar", files, directories)
    unpacked = digest(layer)
    image: Files = {"oci-layout": b'{"imageLayoutVersion":"1.0.0"}'}

    def add(kind: str, content: Path | bytes | dict[str, Any]) -> dict[str, Any]:
        blob = json.dumps(content).encode() if isinstance(content, dict) else content
        image[f"blobs/sha256/{(name := digest(blob))}"] = blob
        return {
            "mediaType": MEDIA_TYPE + kind,
            "digest": f"sha256:{name}",
            "size": blob.stat().st_size if isinstance(blob, Path) else len(blob),
        }

    inherited: dict[str, Any] = (
        (base.config.get("config") or {}) if base else {"Env": [f"LD_LIBRARY_PATH=/{LIBRARIES}"]}
    )
    variables = ["PATH=/usr/bin", *(inherited.get("Env") or []), *kind.variables]
    platform = {"architecture": release.architecture.debian, "os": "linux"}
    settings: dict[str, Any] = {
        "User": f"{kind.user}:{kind.user}",
        "Entrypoint": [f"/usr/bin/{kind.name}"],
        "Cmd": ["run"],
        # The last value of a variable counts.
        "Env": list({variable.partition("=")[0]: variable for variable in variables}.values()),
        "Volumes": {f"/{kind.data}": {}} if kind.data else {},
        "ExposedPorts": {f"{port}/tcp": {} for port in kind.ports},
        "Labels": (inherited.get("Labels") or {}) | labels(release, kind, base),
    }
    created = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(release.time))
    rootfs = {
        "type": "layers",
        "diff_ids": [*(base.config["rootfs"]["diff_ids"] if base else []), f"sha256:{unpacked}"],
    }
    config = add(
        "config.v1+json", platform | {"created": created, "config": settings, "rootfs": rootfs}
    )
    layers = [add("layer.v1.tar+gzip", packed) for packed in (base.layers if base else [])]
    layers.append(add("layer.v1.tar+gzip", archives.compress(release, layer)))
    manifest = add(
        "manifest.v1+json",
        {
            "schemaVersion": 2,
            "mediaType": MEDIA_TYPE + "manifest.v1+json",
            "config": config,
            "layers": layers,
        },
    )
    tag = f"{kind.name}:{release.tag}"
    # containerd stores the image under exactly this name, and Docker looks a short name up in its
    # full form.
    names = {
        "org.opencontainers.image.ref.name": tag,
        "io.containerd.image.name": f"docker.io/library/{tag}",
    }
    manifest |= {"platform": platform, "annotations": names}
    image["index.json"] = json.dumps(
        {"schemaVersion": 2, "mediaType": MEDIA_TYPE + "index.v1+json", "manifests": [manifest]}
    ).encode()
    # Docker reads this file, and not the index.
    config_path, *layer_paths = (
        "blobs/" + blob["digest"].replace(":", "/") for blob in (config, *layers)
    )
    image["manifest.json"] = json.dumps(
        [{"Config": config_path, "RepoTags": [tag], "Layers": layer_paths}]
    ).encode()
    archives.write_tar(
        release,
        file := release.work
        / f"{kind.name}-{release.tag}-linux-{release.architecture.debian}.oci.tar",
        image,
    )
    return file
