"""Tests the formats other than .deb."""

import json
import re
import subprocess
import sys
from pathlib import Path

from bed import Bed
from load import start_application
from machines import expect, host, until
from manual import ROOT

PROGRAMS = ("ikadactl", "ikada-cp", "ikada-dp")


def build(programs: Path, out: Path, formats: list[str]) -> None:
    """Packages programs without compression, which would take most of the time."""
    arch = host("dpkg", "--print-architecture").strip()
    chosen = ["--formats", *formats] if formats else []
    host(
        sys.executable,
        ROOT / "packaging",
        "--programs",
        programs,
        "--out",
        out,
        "--arch",
        arch,
        "--compression",
        "0",
        "--any-glibc",
        *chosen,
    )


def run_image(archive: Path, work: Path) -> None:
    """Starts the image's own command in its own root, as its user, and calls it with its ikadactl."""
    host("skopeo", "--insecure-policy", "copy", f"oci-archive:{archive}", f"oci:{work}/image:test")
    host("skopeo", "--insecure-policy", "inspect", f"docker-archive:{archive}")
    host("umoci", "unpack", "--image", f"{work}/image:test", work / "bundle")
    process = json.loads((work / "bundle/config.json").read_text())["process"]
    inside = [
        "env",
        "-i",
        *process["env"],
        "/usr/sbin/chroot",
        "--userspec={uid}:{gid}".format(**process["user"]),
        str(work / "bundle/rootfs"),
    ]
    with subprocess.Popen([*inside, *process["args"]], stderr=subprocess.DEVNULL) as node:
        try:

            def serves() -> bool:
                expect(node.poll() is None, f"the image's command exited with {node.returncode}")
                return (
                    b"default"
                    in subprocess.run(
                        [*inside, "ikadactl", "get", "meshes"], check=False, capture_output=True
                    ).stdout
                )

            until("the image serves the API", serves)
            status = host(
                "curl",
                "-s",
                "--noproxy",
                "*",
                "-o",
                "/dev/null",
                "-w",
                "%{http_code}",
                "192.0.2.1:5681/meshes",
            )
            expect(status in ("401", "403"), f"the image answers an anonymous caller with {status}")
        finally:
            node.terminate()
    host("rm", "-r", work / "image", work / "bundle")


def formats(bed: Bed) -> None:
    out = bed.network.files / "packages"
    work = bed.network.home
    with bed.phase("check the checksums and the SBOM"):
        listed = host("sha256sum", "--check", "SHA256SUMS", cwd=out).splitlines()
        expect(len(listed) == len(list(out.iterdir())) - 1 == 9, f"SHA256SUMS lists {listed}")
        sbom = json.loads(next(out.glob("*.cdx.json")).read_text())
        components = {component["name"]: component for component in sbom["components"]}
        expect(
            {*PROGRAMS, "openraft", "aws-lc-sys"} <= set(components)
            and "proptest" not in components,
            "the SBOM lists other crates",
        )
        expect(
            {"react", "@codemirror/view"} <= set(components) and "vite" not in components,
            "the SBOM lists other libraries of the GUI",
        )
        expect(
            all("licenses" in component for component in components.values()),
            "the SBOM has a crate without a licence",
        )
        known = {component["bom-ref"] for component in sbom["components"]}
        expect(
            all(set(entry["dependsOn"]) <= known for entry in sbom["dependencies"]),
            "the SBOM refers to a crate that it does not list",
        )
    with bed.phase("compare the formats, and read the man pages and the completion"):
        host(
            "tar",
            "-xzf",
            next(out.glob("*.tar.gz")),
            "--strip-components=1",
            "--exclude=*/bin/*",
            "--one-top-level=tarball",
            cwd=work,
        )
        for name in PROGRAMS:
            in_rpm = host(
                "rpm", "--query", "--list", "--package", next(out.glob(f"{name}-*.rpm"))
            ).split()
            in_deb = [
                line.split()[-1]
                for line in host(
                    "dpkg-deb", "--contents", next(out.glob(f"{name}_*.deb"))
                ).splitlines()
            ]
            only_rpm = {Path(path).name for path in in_rpm} - {Path(path).name for path in in_deb}
            expect(only_rpm == {"LICENSE"}, f"only the RPM of {name} has {only_rpm}")
            page = host(
                "sh",
                "-c",
                f"man --warnings -E UTF-8 -l share/man/man1/{name}.1.gz 2>&1",
                cwd=work / "tarball",
            )
            expect(
                f"{name} completion" in page and "troff:" not in page,
                f"the man page of {name} is broken:\n{page[:2000]}",
            )
            host(
                "bash",
                "-ec",
                f"source share/bash-completion/completions/{name}; complete -p {name}",
                cwd=work / "tarball",
            )
    with bed.phase("each package declares the glibc that its program needs"):
        for name in PROGRAMS:
            [declared] = re.findall(
                r"libc6 \(>= (.+?)\)",
                host("dpkg-deb", "--field", next(out.glob(f"{name}_*.deb")), "Depends"),
            )
            required = re.findall(
                r"libc.so.6\(GLIBC_2\.(\d+)",
                host("rpm", "--query", "--requires", "--package", next(out.glob(f"{name}-*.rpm"))),
            )
            expect(
                declared == f"2.{max(map(int, required))}",
                f"{name} declares {declared}, and rpmbuild found {required}",
            )
    with bed.phase("find the dashboards and the alerts"):
        # The end-to-end tests run these files with a real Prometheus.
        for file in (file for file in (ROOT / "deploy/monitoring").rglob("*") if file.is_file()):
            shipped = work / "tarball/share/ikada-cp" / file.relative_to(ROOT / "deploy")
            expect(
                shipped.is_file() and shipped.read_bytes() == file.read_bytes(),
                f"the packages lack {file.name}",
            )
            bed.covered.add(str(file.relative_to(ROOT)))
    with bed.phase("run the container image"):
        run_image(next(out.glob("*.oci.tar")), work)


def tarball(bed: Bed) -> None:
    with bed.phase("install the tarball and the RPMs, and start a node and a sidecar from each"):
        unpacked, other = bed.network.add("cp-1", "rpm-1")
        unpacked.run("ln -s /mnt/packages/*.tar.gz .")
        bed.follow("docs/operate/packages.md", "Tarball")
        # The machine has no rpm, so the one outside installs into it. Debian's packages are not in
        # its database.
        rpm = [
            "nsenter",
            "--target",
            other.first_process(),
            "--pid",
            "--net",
            "rpm",
            "--root",
            f"/proc/{other.first_process()}/root",
            "--nodeps",
        ]
        # SQLite resolves the link to the machine's root as /, so the database is a folder of the
        # outer system.
        (database := bed.network.home / "rpmdb").mkdir()
        rpm += ["--dbpath", str(database)]
        host(*rpm, "--install", *(bed.network.files / "packages").glob("*.rpm"))
        for machine in (unpacked, other):
            machine.run("install /mnt/envoy /usr/local/bin/")
            for command in (
                "ikada-cp init",
                "ikadactl enroll web --port 8080",
                "ikada-dp join TOKEN --transparent-proxy",
            ):
                bed.type(machine, command)
            expect(
                not machine.run("ls /etc/systemd/system | grep '^ikada.*service$' || true"),
                "the commands did not use the installed units",
            )
    with bed.phase("upgrade and remove the RPMs"):
        before = other.run("pidof ikada-cp envoy")
        host(*rpm, "--reinstall", *(bed.network.files / "packages").glob("*.rpm"))
        expect(
            other.run("systemctl is-enabled --quiet ikada-cp ikada-dp@web; pidof ikada-cp envoy")
            == before,
            "an upgrade restarted a service",
        )
        host(*rpm, "--erase", *PROGRAMS)
        left = other.run(
            "nft list tables; systemctl list-units --state active --type service --no-legend 'ikada*'"
        )
        expect(
            not left and other.succeeds("test -s /var/lib/ikada-cp/IDENTITY"),
            f"the removal left this, or deleted the data: {left}",
        )


def removal(bed: Bed) -> None:
    units = "ikada-cp ikada-dp@web ikada-dp-firewall ikada-dp-dns"
    secrets = "grep -rlE 'PRIVATE KEY|eyJ[A-Za-z0-9_-]{20}' /etc/ikada /var/lib/ikada-* /var/lib/private 2> /dev/null || true"
    with bed.phase("start a node and a sidecar on one machine"):
        [machine] = bed.network.add("cp-1")
        bed.install([machine], [machine])
        start_application(machine)
        for command in (
            "ikada-cp init",
            "ikadactl enroll web --port 8080",
            "ikada-dp join TOKEN --transparent-proxy",
        ):
            bed.type(machine, command)
    with bed.phase("remove the packages, install them again, and reboot"):
        bed.type(machine, "apt remove -y ikada-dp ikada-cp ikadactl")
        expect(
            not machine.run("find /etc/systemd -name 'ikada*'"), "the removal left a unit enabled"
        )
        bed.install([machine], [machine])
        machine.reboot()
        machine.wait_for(
            f"for unit in {units}; do systemctl is-active $unit; done; curl -sf --max-time 10 web.svc.mesh.local:8080"
        )
    with bed.phase("a unit that the operator has disabled stays so"):
        machine.run(
            "systemctl disable ikada-cp; dpkg -i ikada-cp_*.deb; apt remove -y ikada-cp; apt install -y ./ikada-cp_*.deb"
        )
        expect(
            not machine.succeeds("systemctl is-enabled ikada-cp"),
            "the installation enabled the unit",
        )
    with bed.phase("purge the control plane, and then the sidecar"):
        machine.run("echo backup > /var/backups/ikada/kept; echo key > /etc/ikada/encryption-keys")
        expect(
            "/var/lib/ikada-cp/" in machine.run(secrets), "the test does not find the node's keys"
        )
        bed.type(machine, "apt purge -y ikada-cp ikadactl")
        left = machine.run(secrets).split()
        expect(
            "/etc/ikada/dp/web.token" in left and not any("ikada-cp" in path for path in left),
            f"these are left: {left}",
        )
        bed.type(machine, "apt purge -y ikada-dp")
        left = machine.run(
            "find /etc /var/lib /var/log /var/backups -path '*ikada*' -not -type d"
        ).split()
        expect(left == ["/var/backups/ikada/kept"], f"these are left: {left}")
