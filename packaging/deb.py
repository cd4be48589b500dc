"""Writes Debian packages with dpkg-deb."""

import hashlib
import shutil
from email.utils import formatdate
from pathlib import Path

import payload
from payload import Files, Package
from release import MAINTAINER, Release, output

RELOAD = "if [ -d /run/systemd/system ]; then\n  systemctl --system daemon-reload || true\nfi\n"
OVERRIDES = """\
# CPU profiles and backtraces read the symbol table. The program has no debug information.
{name}: unstripped-binary-or-object [usr/bin/{name}]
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
        f"{name} ({release.epoch_and_version}) stable; urgency=medium\n\n  * CHANGELOG.md in the "
        f"source lists the changes.\n\n -- {MAINTAINER}  {date}\n"
    )
    copyright = (
        f"Ikada, {release.homepage}\n\nCopyright {date.split()[3]} The Ikada authors\n\n"
        "Licensed under the Apache License, Version 2.0. Its text is in\n"
        "/usr/share/common-licenses/Apache-2.0.\n\n"
        "THIRD-PARTY-NOTICES.gz has the licences of the libraries in the program.\n"
    )
    return {
        f"usr/share/doc/{name}/changelog.gz": payload.compressed(changelog),
        f"usr/share/doc/{name}/copyright": copyright.encode(),
        f"usr/share/lintian/overrides/{name}": (OVERRIDES + SERVICE_OVERRIDES * package.has_service)
        .format(name=name)
        .encode(),
    }


def control(release: Release, package: Package, size: int) -> str:
    depends = [f"libc6 (>= {release.glibc_version(package.name)})"]
    depends += ["libgcc-s1"] if release.needs_library(package.name, "libgcc_s.so.1") else []
    depends += ["systemd"] if package.has_service else []
    depends += {"ikada-cp": [f"ikadactl (= {release.epoch_and_version})"]}.get(package.name, [])
    fields = {
        "Package": package.name,
        "Version": release.epoch_and_version,
        "Architecture": release.architecture.debian,
        "Maintainer": MAINTAINER,
        "Installed-Size": str(size // 1024 + 1),
        "Depends": ", ".join(depends),
        "Recommends": "ca-certificates"
        + (", nftables | iptables" if package.name == "ikada-dp" else ""),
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
        files = {debian_path(path): content for path, content in package.files.items()} | documents(
            release, package
        )
        payload.stage(release, files, root)
        (meta := root / "DEBIAN").mkdir()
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
        file = (
            release.work
            / f"{package.name}_{release.package_version}_{release.architecture.debian}.deb"
        )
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
