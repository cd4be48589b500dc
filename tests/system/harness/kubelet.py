"""A Kubernetes node that runs real Pods: containerd, a kubelet, kube-proxy and CoreDNS."""

import contextlib
import fcntl
import hashlib
import json
import os
import secrets
import shutil
import signal
import socket
import tarfile
import tempfile
from pathlib import Path
from typing import Self

from tests.runner.tools import CONTAINERS_DIR

from .kubernetes import HOST, POD_CIDR, Kubernetes, manifest
from .programs import run
from .sandbox import require_sandbox
from .waiting import wait_until

NODE_NAME = "node-1"
BUSYBOX = CONTAINERS_DIR / "bin/busybox"
PAUSE_IMAGE = "local.invalid/pause:1"
# A kubelet writes these settings of the whole machine unless they have these values, so it is shown
# files that do.
KERNEL_SETTINGS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}


class Cgroup:
    """A new cgroup for this process and its later children. The sandbox sees it as the root."""

    PREFIX = "ikada-kubelet-"

    def __init__(self, staging: Path) -> None:
        root = run("findmnt", "--noheadings", "--types=cgroup2", "--output=TARGET").split()[0]
        # The descriptor still leads to the machine's cgroups when they are unmounted.
        descriptor = os.open(root, os.O_RDONLY)
        tree = Path(f"/proc/self/fd/{descriptor}")
        self.previous = tree / Path("/proc/self/cgroup").read_text().split("0::/")[1].strip()
        self.path = tree / f"{self.PREFIX}{secrets.token_hex(4)}"

        # A killed run leaves its empty cgroup behind. The lock protects that of a starting run.
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        for group in tree.glob(f"{self.PREFIX}*"):
            with contextlib.suppress(FileNotFoundError):
                self._remove_if_empty(group)
        self.path.mkdir()
        (self.path / "cgroup.procs").write_text("0")
        fcntl.flock(descriptor, fcntl.LOCK_UN)

        staging.mkdir()
        run("mount", "--bind", Path(root, self.path.name), staging)
        run("umount", "--lazy", "/sys")
        run("mount", "-t", "sysfs", "sysfs", "/sys")
        run("mount", "--move", staging, "/sys/fs/cgroup")

    def remove(self) -> None:
        """Leaves the cgroup, and kills the other processes in it."""
        (self.previous / "cgroup.procs").write_text("0")

        def is_removed() -> bool:
            for file in self.path.rglob("cgroup.procs"):
                # A process that has no id in this sandbox is listed as 0.
                for pid in filter(None, map(int, file.read_text().split())):
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
            self._remove_if_empty(self.path)
            return not self.path.exists()

        wait_until(lambda: not self.path.exists() or is_removed(), "the containers have exited")

    @staticmethod
    def _remove_if_empty(group: Path) -> None:
        if "populated 0" in (group / "cgroup.events").read_text():
            for directory, _, _ in os.walk(group, topdown=False):
                os.rmdir(directory)


class Kubelet:
    """Makes the sandbox a node during a `with` block. It needs root.

    All processes that are started in the block are killed at its end. Without a scheduler, only
    the Pods with `nodeName` run.
    """

    def __init__(self, kubernetes: Kubernetes, has_scheduler: bool = True) -> None:
        self.kubernetes = kubernetes
        self.has_scheduler = has_scheduler
        self.folder = kubernetes.folder
        self.cni_bin = self.folder / "cni-bin"
        self.cni_conf = self.folder / "cni"
        self.volumes = self.folder / "volumes"

    def __enter__(self) -> Self:
        require_sandbox()
        self.cgroup = Cgroup(self.folder / "cgroup")
        try:
            self._isolate()
            self._start_network()
            self._start_containerd()
            self._start_kubelet()
        except BaseException:
            self.cgroup.remove()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.cgroup.remove()

    def add_volumes(self, count: int) -> None:
        """Adds empty volumes of the default storage class."""
        storage = manifest(
            "storage.k8s.io/v1", "StorageClass", "local", provisioner="kubernetes.io/no-provisioner"
        )
        storage["metadata"]["annotations"] = {"storageclass.kubernetes.io/is-default-class": "true"}
        here = {"key": "kubernetes.io/hostname", "operator": "In", "values": [NODE_NAME]}
        volumes = []
        for _ in range(count):
            path = self.volumes / f"volume-{secrets.token_hex(4)}"
            path.mkdir(parents=True)
            spec = {
                "capacity": {"storage": "100Gi"},
                "accessModes": ["ReadWriteOnce"],
                "storageClassName": "local",
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}},
                "local": {"path": str(path)},
            }
            volumes.append(manifest("v1", "PersistentVolume", path.name, spec=spec))
        self.kubernetes.apply(storage, *volumes)

    def add_image(
        self, name: str, files: dict[str, Path], entrypoint: list[str], user: str = "65532:65532"
    ) -> None:
        """Makes an image of files, each under its path in the image."""
        with tempfile.TemporaryDirectory(dir=self.folder) as work:
            layer = Path(work, "layer.tar")
            with tarfile.open(layer, "w", dereference=True) as tar:
                for path, file in files.items():
                    tar.add(file, path)
            digest = hashlib.sha256(layer.read_bytes()).hexdigest()
            config = {
                "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
                "os": "linux",
                "config": {"Entrypoint": entrypoint, "User": user, "Env": ["PATH=/usr/bin:/bin"]},
                "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
            }
            index = [{"Config": "config.json", "RepoTags": [name], "Layers": [layer.name]}]
            Path(work, "config.json").write_text(json.dumps(config))
            Path(work, "manifest.json").write_text(json.dumps(index))
            archive = Path(work, "image.tar")
            with tarfile.open(archive, "w") as tar:
                for part in (layer.name, "config.json", "manifest.json"):
                    tar.add(Path(work, part), part)
            self.import_image(archive)

    def import_image(self, archive: Path) -> None:
        run("ctr", "--namespace=k8s.io", "images", "import", archive)

    def _isolate(self) -> None:
        """Gives the node its own host name, kernel settings and state folders."""
        os.unshare(os.CLONE_NEWUTS | os.CLONE_NEWIPC)
        socket.sethostname(NODE_NAME)
        (self.folder / "sysctl").mkdir()
        for setting, value in KERNEL_SETTINGS.items():
            file = self.folder / "sysctl" / Path(setting).name
            file.write_text(f"{value}\n")
            run("mount", "--bind", file, f"/proc/sys/{setting}")
        # The logs of containers are kept after a failure, and the images are not.
        (self.folder / "container-logs").mkdir()
        run("mount", "--bind", self.folder / "container-logs", "/var/log")
        run("mount", "-t", "tmpfs", "tmpfs", "/var/lib")
        run("mount", "--make-rshared", "/")

    def _start_network(self) -> None:
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        bridge = {
            "type": "bridge",
            "bridge": "pods",
            "isDefaultGateway": True,
            "hairpinMode": True,
            "ipam": {"type": "host-local", "ranges": [[{"subnet": POD_CIDR, "gateway": HOST}]]},
        }
        network = {"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]}
        self.cni_conf.mkdir()
        (self.cni_conf / "pods.conflist").write_text(json.dumps(network))
        shutil.copytree(CONTAINERS_DIR / "usr/lib/cni", self.cni_bin, copy_function=os.symlink)

        dns = self.kubernetes.component("coredns", "-conf", "Corefile")
        (dns.home / "Corefile").write_text(f""".:53 {{
            bind {HOST}
            kubernetes cluster.local {{
                kubeconfig {self.kubernetes.kubeconfig} local
            }}
        }}""")
        dns.launch()
        self.kubernetes.component(
            "kube-proxy",
            f"--kubeconfig={self.kubernetes.kubeconfig}",
            f"--cluster-cidr={POD_CIDR}",
            "--oom-score-adj=0",
            # With these zeros it leaves the machine's connection tracking as it is.
            "--conntrack-max-per-core=0",
            "--conntrack-tcp-timeout-established=0",
            "--conntrack-tcp-timeout-close-wait=0",
        ).launch()

    def _start_containerd(self) -> None:
        programs = f"{CONTAINERS_DIR}/usr/bin:{CONTAINERS_DIR}/usr/sbin"
        os.environ["PATH"] = f"{programs}:{os.environ['PATH']}"
        containerd = self.kubernetes.component("containerd", "--config=config.toml")
        # The cgroup has no controllers, so limits of CPU and memory have no effect.
        (containerd.home / "config.toml").write_text(f"""version = 2
            plugins."io.containerd.internal.v1.opt".path = "{containerd.home}/opt"
            [plugins."io.containerd.grpc.v1.cri"]
            sandbox_image = "{PAUSE_IMAGE}"
            disable_cgroup = true
            disable_apparmor = true
            restrict_oom_score_adj = true
            cni = {{ bin_dir = "{self.cni_bin}", conf_dir = "{self.cni_conf}" }}
        """)
        containerd.launch()
        containerd.wait_while_running(lambda: run("ctr", "version"), "containerd answers")
        self.add_image(PAUSE_IMAGE, {"busybox": BUSYBOX}, ["/busybox", "sleep", "2147483647"])

    def _start_kubelet(self) -> None:
        kubeconfig = f"--kubeconfig={self.kubernetes.kubeconfig}"
        if self.has_scheduler:
            flags = ("--leader-elect=false", "--secure-port=0")
            self.kubernetes.component("kube-scheduler", kubeconfig, *flags).launch()
        kubelet = self.kubernetes.component(
            "kubelet", "--config=config.json", kubeconfig, f"--node-ip={HOST}"
        )
        config = {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            "featureGates": {"KubeletInUserNamespace": True},
            "cgroupsPerQOS": False,
            "enforceNodeAllocatable": [],
            "failSwapOn": False,
            "oomScoreAdj": 0,
            "maxOpenFiles": 20000,
            "evictionHard": {"memory.available": "0%"},
            "imageGCHighThresholdPercent": 100,
            "volumePluginDir": f"{kubelet.home}/volume-plugins",
            "resolvConf": "",
            "clusterDNS": [HOST],
            "clusterDomain": "cluster.local",
        }
        (kubelet.home / "config.json").write_text(json.dumps(config))
        kubelet.launch()
        kubelet.wait_while_running(self._is_ready, "the node is ready")

    def _is_ready(self) -> bool:
        status = self.kubernetes.api.get(f"/api/v1/nodes/{NODE_NAME}")["status"]
        conditions = {one["type"]: one["status"] for one in status.get("conditions", [])}
        return conditions.get("Ready") == "True"
