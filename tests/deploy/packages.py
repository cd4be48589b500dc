"""Tests the formats other than .deb."""

import json
import subprocess
import sys
from pathlib import Path

from bed import Bed
from machines import expect, host, until
from manual import ROOT

PROGRAMS = ("ikadactl", "ikada-cp", "ikada-dp")


def build(programs: Path, out: Path, formats: list[str]) -> None:
    """Packages programs without compression, which would take most of the time."""
    arch = host("dpkg", "--print-architecture").strip()
    chosen = ["--formats", *formats] if formats else []
    host(sys.executable, ROOT / "packaging", "--programs", programs, "--out", out, "--arch", arch, "--compression", "0", "--any-glibc", *chosen)


def run_image(archive: Path, work: Path) -> None:
    """Starts the image's own command in its own root, as its user, and calls it with its ikadactl."""
    host("skopeo", "--insecure-policy", "copy", f"oci-archive:{archive}", f"oci:{work}/image:test")
    host("skopeo", "--insecure-policy", "inspect", f"docker-archive:{archive}")
    host("umoci", "unpack", "--image", f"{work}/image:test", work / "bundle")
    process = json.loads((work / "bundle/config.json").read_text())["process"]
    inside = ["env", "-i", *process["env"], "/usr/sbin/chroot", "--userspec={uid}:{gid}".format(**process["user"]), str(work / "bundle/rootfs")]
    with subprocess.Popen([*inside, *process["args"]], stderr=subprocess.DEVNULL) as node:
        try:

            def serves() -> bool:
                expect(node.poll() is None, f"the image's command exited with {node.returncode}")
                return b"default" in subprocess.run([*inside, "ikadactl", "get", "meshes"], check=False, capture_output=True).stdout

            until("the image serves the API", serves)
            status = host("curl", "-s", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}", "192.0.2.1:5681/meshes")
            expect(status in ("401", "403"), f"the image answers an anonymous caller with {status}")
        finally:
            node.terminate()
    host("rm", "-r", work / "image", work / "bundle")


def formats(bed: Bed) -> None:
    out, work = bed.network.files / "packages", bed.network.home
    with bed.phase("check the checksums and the SBOM"):
        listed = host("sha256sum", "--check", "SHA256SUMS", cwd=out).splitlines()
        expect(len(listed) == len(list(out.iterdir())) - 1 == 9, f"SHA256SUMS lists {listed}")
        sbom = json.loads(next(out.glob("*.cdx.json")).read_text())
        components = {component["name"]: component for component in sbom["components"]}
        expect({*PROGRAMS, "openraft", "aws-lc-sys"} <= set(components) and "proptest" not in components, "the SBOM lists other crates")
        expect({"react", "@codemirror/view"} <= set(components) and "vite" not in components, "the SBOM lists other libraries of the GUI")
        expect(all("licenses" in component for component in components.values()), "the SBOM has a crate without a licence")
        known = {component["bom-ref"] for component in sbom["components"]}
        expect(all(set(entry["dependsOn"]) <= known for entry in sbom["dependencies"]), "the SBOM refers to a crate that it does not list")
    with bed.phase("compare the formats, and read the man pages and the completion"):
        host("tar", "-xzf", next(out.glob("*.tar.gz")), "--strip-components=1", "--exclude=*/bin/*", "--one-top-level=tarball", cwd=work)
        for name in PROGRAMS:
            in_rpm = host("rpm", "--query", "--list", "--package", next(out.glob(f"{name}-*.rpm"))).split()
            in_deb = [line.split()[-1] for line in host("dpkg-deb", "--contents", next(out.glob(f"{name}_*.deb"))).splitlines()]
            only_rpm = {Path(path).name for path in in_rpm} - {Path(path).name for path in in_deb}
            expect(only_rpm == {"LICENSE"}, f"only the RPM of {name} has {only_rpm}")
            page = host("sh", "-c", f"man --warnings -E UTF-8 -l share/man/man1/{name}.1.gz 2>&1", cwd=work / "tarball")
            expect(f"{name} completion" in page and "troff:" not in page, f"the man page of {name} is broken:\n{page[:2000]}")
            host("bash", "-ec", f"source share/bash-completion/completions/{name}; complete -p {name}", cwd=work / "tarball")
    with bed.phase("find the dashboards and the alerts"):
        # The end-to-end tests run these files with a real Prometheus.
        for file in (file for file in (ROOT / "deploy/monitoring").rglob("*") if file.is_file()):
            shipped = work / "tarball/share/ikada-cp" / file.relative_to(ROOT / "deploy")
            expect(shipped.is_file() and shipped.read_bytes() == file.read_bytes(), f"the packages lack {file.name}")
            bed.covered.add(str(file.relative_to(ROOT)))
    with bed.phase("run the container image"):
        run_image(next(out.glob("*.oci.tar")), work)


def tarball(bed: Bed) -> None:
    with bed.phase("install the tarball and the RPMs, and start a node and a sidecar from each"):
        unpacked, other = bed.network.add("cp-1", "rpm-1")
        unpacked.run("ln -s /mnt/packages/*.tar.gz .")
        bed.follow("docs/operate/packages.md", "Tarball")
        # The machine has no rpm, so the one outside installs into it. Debian's packages are not in its database.
        rpm = ["nsenter", "--target", other.first_process(), "--pid", "--net", "rpm", "--root", f"/proc/{other.first_process()}/root", "--nodeps"]
        host(*rpm, "--install", *(bed.network.files / "packages").glob("*.rpm"))
        for machine in (unpacked, other):
            machine.run("install /mnt/envoy /usr/local/bin/")
            for command in ("ikada-cp init", "ikadactl enroll web --port 8080", "ikada-dp join TOKEN --transparent-proxy"):
                bed.type(machine, command)
            expect(not machine.run("ls /etc/systemd/system | grep '^ikada.*service$' || true"), "the commands did not use the installed units")
    with bed.phase("upgrade and remove the RPMs"):
        before = other.run("pidof ikada-cp envoy")
        host(*rpm, "--reinstall", *(bed.network.files / "packages").glob("*.rpm"))
        expect(other.run("systemctl is-enabled --quiet ikada-cp ikada-dp@web; pidof ikada-cp envoy") == before, "an upgrade restarted a service")
        host(*rpm, "--erase", *PROGRAMS)
        left = other.run("nft list tables; systemctl list-units --state active --type service --no-legend 'ikada*'")
        expect(not left and other.succeeds("test -s /var/lib/ikada-cp/IDENTITY"), f"the removal left this, or deleted the data: {left}")
