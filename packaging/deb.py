"""Writes Debian packages with dpkg-deb."""

import hashlib
import shutil
from email.utils import formatdate
from pathlib import Path

import payload
from payload import Files, Package
from release import ENVOY, MAINTAINER, Release, output

RELOAD = "if [ -d /run/systemd/system ]; then\n  systemctl --system daemon-reload || true\nfi\n"
LICENCE = (
    "Licensed under the Apache License, Version 2.0. Its text is in\n"
    "/usr/share/common-licenses/Apache-2.0.\n\n"
)
RECOMMENDED = {"ikada-dp": f"ca-certificates, nftables, {ENVOY}"}
OVERRIDES = """\
# CPU profiles and backtraces read the symbol table. The program has no debug information.
{name}: unstripped-binary-or-object [usr/bin/{name}]
"""
ENVOY_OVERRIDES = """\
# The program is packaged as it was given.
{name}: unstripped-binary-or-object [usr/libexec/{name}/envoy]
{name}: embedded-library * [usr/libexec/{name}/envoy]
# Envoy's copyright notice has no year.
{name}: copyright-without-copyright-notice
"""
LIBRARY_OVERRIDES = """\
# The library names no C library, so that it uses the one that Envoy has.
{name}: shared-library-lacks-prerequisites [usr/lib/{name}/libikada_hold.so]
"""
SERVICE_OVERRIDES = """\
# The programs enable their units with systemctl, so deb-systemd-helper does not know the links
# that must be removed.
{name}: maintainer-script-calls-systemctl [prerm:*]
"""


def debian_path(path: str) -> str:
    return path.replace(payload.UNITS, "lib/systemd/system").replace(
        "zsh/site-functions", "zsh/vendor-completions"
    )


def documents(release: Release, package: Package) -> Files:
    name = package.name
    date = formatdate(release.time).replace("-0000", "+0000")
    changelog = (
        f"{name} ({release.with_epoch(package.version)}) stable; urgency=medium\n\n"
        f"  * CHANGELOG.md in the source lists the changes.\n\n -- {MAINTAINER}  {date}\n"
    )
    copyright = (
        f"Ikada, {release.homepage}\n\nCopyright {date.split()[3]} The Ikada authors\n\n"
        f"{LICENCE}THIRD-PARTY-NOTICES.gz has the licences of the libraries in the program.\n"
    )
    overrides = OVERRIDES + SERVICE_OVERRIDES * package.has_service
    if payload.ENVOY_LIBRARY in package.files:
        overrides += LIBRARY_OVERRIDES
    if name == ENVOY:
        copyright = (
            "Envoy, https://www.envoyproxy.io\n\nCopyright The Envoy Project Authors\n\n"
            f"{LICENCE}NOTICE says where the source and the licences of its libraries are.\n"
        )
        overrides = ENVOY_OVERRIDES

    return {
        f"usr/share/doc/{name}/changelog.gz": payload.compressed(changelog),
        f"usr/share/doc/{name}/copyright": copyright.encode(),
        f"usr/share/lintian/overrides/{name}": overrides.format(name=name).encode(),
    }


def control(release: Release, package: Package, size: int) -> str:
    version = release.with_epoch(package.version)
    depends = [f"libc6 (>= {release.glibc_version(package.program)})"]
    depends += ["libgcc-s1"] if release.needs_library(package.program, "libgcc_s.so.1") else []
    depends += ["systemd"] if package.has_service else []
    depends += {"ikada-cp": [f"ikadactl (= {version})"]}.get(package.name, [])
    fields = {
        "Package": package.name,
        "Version": version,
        "Architecture": release.architecture.debian,
        "Maintainer": MAINTAINER,
        "Installed-Size": str(size // 1024 + 1),
        "Depends": ", ".join(depends),
        "Recommends": RECOMMENDED.get(package.name, "ca-certificates"),
        "Section": "net",
        "Priority": "optional",
        "Homepage": release.homepage,
        "Description": "\n ".join(
            [package.summary, *(line or "." for line in package.description.splitlines())]
        ),
    }
    return "".join(f"{key}: {value}\n" for key, value in fields.items())


def scripts(package: Package) -> dict[str, str]:
    def when(**commands: str) -> str:
        return "#!/bin/sh\nset -e\n" + "".join(
            f'if [ "$1" = {action} ]; then\n{text}fi\n' for action, text in commands.items()
        )

    return {
        "postinst": when(configure=package.script("installed") + RELOAD),
        "prerm": when(remove=package.script("removing")),
        "postrm": when(remove=RELOAD, purge=package.script("purged")),
    }


def write(release: Release, packages: list[Package]) -> list[Path]:
    written = []
    for package in packages:
        root = release.work / "deb"
        files = {debian_path(path): content for path, content in package.files.items()}
        files |= documents(release, package)
        payload.stage(release, files | package.config_files, root)

        (meta := root / "DEBIAN").mkdir()
        if package.config_files:
            (meta / "conffiles").write_text("".join(f"/{path}\n" for path in package.config_files))
        (meta / "control").write_text(
            control(release, package, sum((root / path).stat().st_size for path in files))
        )
        (meta / "md5sums").write_text(
            "".join(
                f"{hashlib.md5((root / path).read_bytes()).hexdigest()}  {path}\n"
                for path in sorted(files)
            )
        )
        for name, script in scripts(package).items() if package.has_service else ():
            (meta / name).write_text(script)
            (meta / name).chmod(0o755)
        file = release.work / f"{package.name}_{package.version}_{release.architecture.debian}.deb"
        output(
            "dpkg-deb",
            "--root-owner-group",
            "-Zgzip",
            f"-z{release.compression}",
            "--build",
            root,
            file,
            env=release.environment(),
        )
        shutil.rmtree(root)
        written.append(file)
    return written
