"""Builds the Debian systems that the machines start from. They are cached, because building one
takes most of a minute.
"""

import fcntl
import hashlib
import platform
import shutil
from pathlib import Path

from .programs import run

PLAIN = (
    "systemd systemd-sysv dbus iproute2 nftables netbase ca-certificates curl python3 "
    "openssh-server"
)
# The packages of each image.
IMAGES = {
    "plain": PLAIN,
    "cloud": f"{PLAIN} iptables docker.io podman netavark busybox-static cloud-init",
    "estate": f"{PLAIN} nginx-light apache2 postgresql redis-server mariadb-server nfs-ganesha "
    "nfs-ganesha-mem libnfs-utils tcpdump",
    "needrestart": f"{PLAIN} needrestart",
    "tunnels": f"{PLAIN} postgresql python3-grpcio tinyproxy",
    # Podman's default runtime raises a limit, which these machines may not do.
    "workloads": f"{PLAIN} libpam-systemd cron iptables podman runc netavark redis-server "
    "memcached",
}
LEFT_OUT = ("/usr/share/locale/*", "/usr/share/info/*", "/usr/share/man/*", "/usr/share/doc/*")
# These units need hardware or the internet, or would keep the machines busy.
MASKED = (
    "systemd-firstboot.service",
    "getty.target",
    "console-getty.service",
    "apt-daily.timer",
    "apt-daily-upgrade.timer",
    "e2scrub_all.timer",
    "fstrim.timer",
)
# A scenario starts these where it needs them.
DISABLED = (
    *("docker*", "containerd*", "podman*", "networking*"),
    *("nginx*", "apache*", "postgresql*", "redis*", "mariadb*", "nfs*", "rpcbind*"),
    *("memcached*", "tinyproxy*"),
)
# cloud-init is off until a scenario removes the first file. It then reads only a seed on the
# machine's disk, and asks no metadata service.
CLOUD_INIT = {
    "cloud-init.disabled": "",
    "cloud.cfg.d/99-test.cfg": "datasource_list: [NoCloud]\nnetwork: {config: disabled}\n",
}


def debian_release() -> str:
    """Returns a release of Debian whose C library can run programs that were built here."""
    host = platform.freedesktop_os_release()
    return host.get("VERSION_CODENAME", "stable") if host["ID"] == "debian" else "stable"


def build_image(cache: Path, name: str) -> Path:
    """Returns the root of an image. It needs the network, so call it outside of a sandbox."""
    recipe = hashlib.sha256(Path(__file__).read_bytes()).hexdigest()[:12]
    root = cache / f"{name}-{debian_release()}-{recipe}"
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            print(f"Building a Debian system in {root}", flush=True)
            for old in cache.glob(f"{name}-*"):
                shutil.rmtree(old)
            partial = root.with_suffix(".partial")
            _install(partial, IMAGES[name])
            partial.rename(root)
    return root


def _install(root: Path, packages: str) -> None:
    options = [f"--include={packages}", "--dpkgopt=force-unsafe-io"]
    options += [f"--dpkgopt=path-exclude={pattern}" for pattern in LEFT_OUT]
    run("mmdebstrap", "--quiet", "--mode=root", "--variant=apt", *options, debian_release(), root)
    # From here on dpkg must behave as on any machine, and sync what it installs.
    (root / "etc/dpkg/dpkg.cfg.d/99mmdebstrap").unlink()
    for pattern in DISABLED:
        for link in list(root.glob(f"etc/systemd/system/*.wants/{pattern}")):
            link.unlink()
    for unit in MASKED:
        (root / "etc/systemd/system" / unit).symlink_to("/dev/null")
    if "cloud-init" in packages:
        for path, text in CLOUD_INIT.items():
            (root / "etc/cloud" / path).write_text(text)
    (root / "etc/resolv.conf").unlink(missing_ok=True)
