"""Writes RPM packages with rpmbuild."""

import time
from pathlib import Path

import payload
from payload import Files, Package
from release import ENVOY, MAINTAINER, ROOT, Release, output

RELOAD = "if [ -d /run/systemd/system ]; then\n  systemctl --system daemon-reload || true\nfi\n"
MARKS = {
    "etc/": "%config(noreplace) ",
    "usr/share/doc/": "%doc ",
    "usr/share/licenses/": "%license ",
}


def file_list(name: str, files: Files) -> list[str]:
    def marked(path: str) -> str:
        mark = next((mark for prefix, mark in MARKS.items() if path.startswith(prefix)), "")
        return f"{mark}/{path}"

    own_directories = {
        str(parent) for path in files for parent in Path(path).parents if name in parent.parts
    }
    return [f"%dir /{directory}" for directory in sorted(own_directories)] + [
        marked(path) for path in sorted(files)
    ]


def spec(release: Release, package: Package, files: Files, staged: Path) -> str:
    version = release.with_epoch(package.version)
    lines = [
        f"Name: {package.name}",
        f"Version: {package.version}",
        "Release: 1",
        f"Summary: {package.summary[0].upper()}{package.summary[1:]}",
    ]
    lines += [
        "License: Apache-2.0",
        "Group: System Environment/Daemons",
        f"URL: {release.homepage}",
        f"Packager: {MAINTAINER}",
    ]
    lines += ["Epoch: 1"] if release.is_fips else []
    lines += ["Requires: systemd"] if package.has_service else []
    lines += {
        "ikada-cp": [f"Requires: ikadactl = {version}"],
        "ikada-dp": ["Recommends: nftables", f"Recommends: {ENVOY}"],
    }.get(package.name, [])
    lines += ["%description", package.description, "%install", f"cp -a '{staged}/.' %{{buildroot}}"]
    if package.has_service:
        # The argument is the number of versions that stay installed, so it is 0 unless this is an
        # upgrade.
        removing = '[ "$1" = 0 ] || exit 0\n' + package.script("removing")
        for section, commands in (
            ("%post", package.script("installed") + RELOAD),
            ("%preun", removing),
            ("%postun", RELOAD),
        ):
            lines += [section, commands.replace("%", "%%")]
    date = time.strftime("%a %b %d %Y", time.gmtime(release.time))
    lines += ["%files", *file_list(package.name, files)]
    lines += [
        "%changelog",
        f"* {date} {MAINTAINER} - {version}-1",
        "- CHANGELOG.md in the source lists the changes.",
    ]
    return "\n".join(lines) + "\n"


def write(release: Release, packages: list[Package]) -> list[Path]:
    top = release.work / "rpm"
    macros = {
        "_topdir": top,
        "_rpmdir": release.work,
        "_rpmfilename": "%%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm",
        "_binary_payload": f"w{release.compression}.gzdio",
        # These keep the build machine and the time of the build out of the package.
        "_buildhost": "reproducible",
        "use_source_date_epoch_as_buildtime": 1,
        "clamp_mtime_to_source_date_epoch": 1,
        # The programs are packaged as they are. rpmbuild would strip the symbol tables, which CPU
        # profiles read.
        "__os_install_post": "%{nil}",
        "debug_package": "%{nil}",
        "_build_id_links": "none",
    }
    for package in packages:
        files = package.files | package.config_files
        files[f"usr/share/licenses/{package.name}/LICENSE"] = ROOT / "LICENSE"
        payload.stage(release, files, staged := top / package.name)
        (description := top / f"{package.name}.spec").write_text(
            spec(release, package, files, staged)
        )
        definitions = [f"--define={name} {value}" for name, value in macros.items()]
        output(
            "rpmbuild",
            "-bb",
            f"--target={release.architecture.machine}-linux",
            *definitions,
            description,
            env=release.environment(),
        )
    return sorted(release.work.glob("*.rpm"))
