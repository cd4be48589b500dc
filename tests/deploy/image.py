"""Builds the Debian systems that the machines start from. They are cached, because building one
takes most of a minute.
"""

import fcntl
import hashlib
import platform
import shutil
import subprocess
from pathlib import Path

PLAIN = "systemd systemd-sysv dbus iproute2 nftables netbase ca-certificates curl python3 openssh-server"
# The packages of each image. CI needs only the first.
IMAGES = {
    "plain": PLAIN,
    "cloud": f"{PLAIN} iptables docker.io podman netavark busybox-static cloud-init",
}
LEFT_OUT = ("/usr/share/locale/*", "/usr/share/info/*", "/usr/share/man/*", "/usr/share/doc/*")
# These units need hardware or the internet, or would keep the machines busy.
MASKED = "systemd-firstboot.service getty.target console-getty.service apt-daily.timer apt-daily-upgrade.timer e2scrub_all.timer fstrim.timer"
# A scenario starts these where it needs them.
DISABLED = ("docker*", "containerd*", "podman*", "networking*")
# cloud-init is off until a scenario removes the first file. It then reads only a seed on the
# machine's disk, and asks no metadata service.
CLOUD_INIT = {
    "cloud-init.disabled": "",
    "cloud.cfg.d/99-test.cfg": "datasource_list: [NoCloud]\nnetwork: {config: disabled}\n",
}


def suite() -> str:
    """Returns a release of Debian whose C library can run programs that were built here."""
    host = platform.freedesktop_os_release()
    return host.get("VERSION_CODENAME", "stable") if host["ID"] == "debian" else "stable"


def build(cache: Path, name: str) -> Path:
    root = (
        cache / f"{name}-{suite()}-{hashlib.sha256(Path(__file__).read_bytes()).hexdigest()[:12]}"
    )
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            print(f"Building a Debian system in {root}", flush=True)
            for old in cache.glob(f"{name}-*"):
                shutil.rmtree(old)
            partial = root.with_suffix(".partial")
            options = [
                f"--include={IMAGES[name]}",
                "--dpkgopt=force-unsafe-io",
                *(f"--dpkgopt=path-exclude={pattern}" for pattern in LEFT_OUT),
            ]
            subprocess.run(
                [
                    "mmdebstrap",
                    "--quiet",
                    "--mode=root",
                    "--variant=apt",
                    *options,
                    suite(),
                    partial,
                ],
                check=True,
            )
            # From here on dpkg must behave as on any machine, and sync what it installs.
            (partial / "etc/dpkg/dpkg.cfg.d/99mmdebstrap").unlink()
            for link in [
                link
                for pattern in DISABLED
                for link in partial.glob(f"etc/systemd/system/*.wants/{pattern}")
            ]:
                link.unlink()
            for unit in MASKED.split():
                (partial / "etc/systemd/system" / unit).symlink_to("/dev/null")
            for path, text in CLOUD_INIT.items() if "cloud-init" in IMAGES[name] else ():
                (partial / "etc/cloud" / path).write_text(text)
            (partial / "etc/resolv.conf").unlink(missing_ok=True)
            partial.rename(root)
    return root
