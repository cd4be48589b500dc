"""Assembles the images of Kuma's chart from KUMA_DIR, and from this machine's iptables."""

import re
import shutil
from pathlib import Path

from tests.system.harness import ENVOY, Kubelet, run
from tests.system.harness.kubelet import BUSYBOX
from tests.system.stock_kuma.programs import KUMA_CP, KUMA_DP, KUMACTL

REGISTRY = "local.invalid"
TAG = "stock"
USERS = "root:x:0:0::/:/bin/false\nproxy:x:5678:5678::/tmp:/bin/false\n"


def libraries_of(*files: Path) -> dict[str, Path]:
    # ldd fails for a static program.
    paths = re.findall(r"(/\S+) \(0x", run("ldd", *files, check=False))
    return {path: Path(path) for path in paths}


def iptables_files() -> dict[str, Path]:
    found = shutil.which("xtables-nft-multi")
    assert found, "Kuma's init container needs the package iptables"
    program = Path(found)
    extensions = next(Path("/usr").glob("lib*/**/xtables"))

    files = libraries_of(program, *extensions.glob("*.so")) | {str(extensions): extensions}
    for name in ("iptables", "iptables-nft", "ip6tables", "ip6tables-nft"):
        files |= {f"usr/sbin/{name}{suffix}": program for suffix in ("", "-save", "-restore")}
    return files | {"etc/protocols": Path("/etc/protocols")}


def load_kuma_images(kubelet: Kubelet) -> None:
    users = kubelet.folder / "passwd"
    users.write_text(USERS)
    # A sidecar's preStop hook runs killall.
    of_proxy = {"usr/bin/envoy": ENVOY, "usr/bin/killall": BUSYBOX} | libraries_of(ENVOY)

    for name, program, others in (
        ("kuma-cp", KUMA_CP, {}),
        ("kuma-dp", KUMA_DP, of_proxy),
        ("kuma-init", KUMACTL, iptables_files()),
    ):
        path = f"/usr/bin/{program.name}"
        files = {path: program, "etc/passwd": users} | libraries_of(program) | others
        kubelet.add_image(f"{REGISTRY}/{name}:{TAG}", files, [path])
