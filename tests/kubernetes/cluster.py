"""A Kubernetes cluster of one node, in network, mount and PID namespaces of its own. It has no
route out, and needs root.

Usage: cluster.py up FOLDER [--kubelet] | in FOLDER COMMAND... | down FOLDER

Without a kubelet it has etcd, the API server and the controller manager, and a test writes the
status of Pods itself. A test calls `enter`, which runs the test again on the node.
"""

import contextlib
import hashlib
import io
import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "tests/runner"))

import tools

NODE = "10.90.0.1"
NODE_NAME = "node-1"
PODS = "10.90.0.0/24"
SERVICES = "10.96.0.0/16"
API_SERVER = f"https://{NODE}:6443"
# This variable may name the folder of a running cluster. `enter` then uses it, and leaves it
# running.
REUSE = "IKADA_CLUSTER"
ON_NODE = "IKADA_ON_NODE"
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
Json = dict[str, Any]


class Failure(Exception):
    pass


def run(*command: object, stdin: str | None = None) -> str:
    words = list(map(str, command))
    done = subprocess.run(words, input=stdin or "", capture_output=True, text=True, check=False)
    if done.returncode:
        raise Failure(f"{' '.join(words)}: exit code {done.returncode}: {done.stdout}{done.stderr}")
    return done.stdout


def until(
    what: str, is_done: Callable[[], object], deadline: float = 300, pause: float = 0.5
) -> None:
    """Polls until `is_done` returns something true, and does not fail."""
    end = time.monotonic() + deadline
    while True:
        try:
            if last := is_done():
                return
        except (OSError, Failure) as error:
            last = error
        if time.monotonic() > end:
            raise Failure(f"waited {deadline} s until {what}: {last!r}")
        time.sleep(pause)


class Cluster:
    """`up`, `down` and `inside` work from anywhere. The other methods work on the node."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder.resolve()
        self.kubeconfig = self.folder / "admin.conf"
        # The API server's certificate, which is its own CA.
        self.ca = self.folder / "tls.crt"
        self.cni_bin = self.folder / "cni-bin"
        self.cni_conf = self.folder / "cni"

    def up(self, kubelet: bool) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        if any(self.folder.iterdir()):
            raise Failure(f"{self.folder} is not empty.")
        # The shell is the first process. It reaps orphans, and all other processes end with it.
        shell = ["sh", "-c", "touch started; while :; do sleep 3600; done"]
        self.spawn(
            "namespaces",
            "unshare",
            "--net",
            "--mount",
            "--pid",
            "--uts",
            "--ipc",
            "--fork",
            "--kill-child",
            "--mount-proc",
            *shell,
        )
        try:
            until("the namespaces exist", (self.folder / "started").exists, 30, 0.05)
            if self.inside(
                sys.executable,
                "-B",
                Path(__file__).resolve(),
                "boot",
                self.folder,
                *(["--kubelet"] if kubelet else []),
            ):
                raise Failure(f"The cluster did not start. Its logs are in {self.folder}.")
        except BaseException:
            self.down()
            raise

    def first_process(self) -> int | None:
        with contextlib.suppress(OSError, ValueError):
            parent = int((self.folder / "namespaces.pid").read_text())
            # The id may belong to another process by now.
            if Path(f"/proc/{parent}/cwd").resolve() == self.folder:
                return int(Path(f"/proc/{parent}/task/{parent}/children").read_text())
        return None

    def inside(self, *command: object) -> int:
        """Runs a command on the node, where kubectl and helm use this cluster. Returns its exit
        code.
        """
        if not (process := self.first_process()):
            raise Failure(f"No cluster runs in {self.folder}.")
        folders = [
            tools.KUBERNETES_DIR / "bin",
            tools.NODE_DIR / "bin",
            *(tools.CONTAINERS_DIR / name for name in ("usr/bin", "usr/sbin")),
        ]
        env = {
            name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")
        }
        env |= {
            "PATH": os.pathsep.join([*map(str, folders), env["PATH"]]),
            "KUBECONFIG": str(self.kubeconfig),
            ON_NODE: str(self.folder),
        }
        env |= dict.fromkeys(
            ("KUBECACHEDIR", "HELM_CACHE_HOME", "HELM_CONFIG_HOME", "HELM_DATA_HOME"),
            str(self.folder / "cache"),
        )
        nsenter = [
            "nsenter",
            f"--target={process}",
            "--net",
            "--mount",
            "--pid",
            "--uts",
            "--ipc",
            f"--wd={Path.cwd()}",
        ]
        return subprocess.run([*nsenter, *map(str, command)], env=env, check=False).returncode

    def down(self) -> None:
        if process := self.first_process():
            os.kill(process, signal.SIGKILL)
            until("the cluster has stopped", lambda: not self.first_process(), 120, 0.1)
        if (note := self.folder / "cgroup").exists():
            for group, _, _ in os.walk(note.read_text(), topdown=False):
                Path(group).rmdir()

    def spawn(self, name: str, *command: object) -> None:
        """Starts a process that outlives this one, with its output in NAME.log."""
        with (self.folder / f"{name}.log").open("a") as log:
            words = list(map(str, command))
            process = subprocess.Popen(
                words,
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        (self.folder / f"{name}.pid").write_text(str(process.pid))

    def kill(self, name: str) -> None:
        process = int((self.folder / f"{name}.pid").read_text())
        os.kill(process, signal.SIGKILL)
        with contextlib.suppress(ChildProcessError):
            os.waitpid(process, 0)
        until(f"{name} has exited", lambda: not Path(f"/proc/{process}").exists(), 60, 0.05)

    def kubectl(self, *arguments: object, stdin: str | None = None) -> str:
        return run("kubectl", f"--kubeconfig={self.kubeconfig}", *arguments, stdin=stdin)

    def helm(self, *arguments: object) -> str:
        return run("helm", f"--kubeconfig={self.kubeconfig}", *arguments)

    def apply(self, *objects: Json) -> None:
        self.kubectl(
            "apply",
            "--server-side",
            "--force-conflicts",
            "-f-",
            stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}),
        )

    def get(self, *arguments: object) -> Json:
        found: Json = json.loads(self.kubectl("get", "-ojson", *arguments))
        return found

    def token(self) -> str:
        """Returns the bearer token of an administrator."""
        return (self.folder / "tokens.csv").read_text().partition(",")[0]

    def write_kubeconfig(self, file: Path, token: str) -> Path:
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "local",
            "contexts": [{"name": "local", "context": {"cluster": "local", "user": "local"}}],
            "clusters": [
                {
                    "name": "local",
                    "cluster": {"server": API_SERVER, "certificate-authority": str(self.ca)},
                }
            ],
            "users": [{"name": "local", "user": {"token": token}}],
        }
        file.touch(0o600)
        file.write_text(json.dumps(config))
        return file

    def kubeconfig_of(self, namespace: str, account: str) -> Path:
        """Returns a kubeconfig with the roles of a service account."""
        token = self.kubectl("-n", namespace, "create", "token", account, "--duration=24h").strip()
        return self.write_kubeconfig(self.folder / f"{namespace}.{account}.conf", token)

    def start_api_server(self) -> None:
        flags = f"""--etcd-servers=http://127.0.0.1:2379 --advertise-address={NODE} --service-cluster-ip-range={SERVICES}
            --tls-cert-file=tls.crt --tls-private-key-file=tls.key --token-auth-file=tokens.csv --authorization-mode=Node,RBAC
            --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key
            --service-account-issuer=https://kubernetes.default.svc --allow-privileged --kubelet-preferred-address-types=InternalIP"""
        self.spawn("api-server", "kube-apiserver", *flags.split())
        until("the API server is ready", lambda: self.kubectl("get", "--raw=/readyz"), pause=1)

    def stop_api_server(self) -> None:
        self.kill("api-server")

    def boot(self, kubelet: bool) -> None:
        os.chdir(self.folder)
        Path("/proc/sys/kernel/hostname").write_text(NODE_NAME)
        links = f"link set lo up\nlink add pods type bridge\naddr add {NODE}/24 dev pods\nlink set pods up\nroute add {SERVICES} dev pods\n"
        run("ip", "-batch", "-", stdin=links)
        names = f"subjectAltName=IP:{NODE},IP:10.96.0.1,DNS:kubernetes.default.svc"
        request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30 -subj /CN=kubernetes -keyout tls.key -out tls.crt"
        # rustls rejects a server's certificate that claims to be a CA.
        run(
            "openssl",
            *request.split(),
            "-addext",
            names,
            "-addext",
            "basicConstraints=critical,CA:FALSE",
        )
        run("openssl", "genrsa", "-out", "accounts.key", "2048")
        Path("tokens.csv").touch(0o600)
        Path("tokens.csv").write_text(f"{secrets.token_hex(16)},admin,1,system:masters\n")
        self.write_kubeconfig(self.kubeconfig, self.token())
        self.start_control_plane()
        if kubelet:
            self.hide_machine()
            self.start_node()

    def start_control_plane(self) -> None:
        self.spawn(
            "etcd",
            "etcd",
            "--data-dir=etcd",
            "--listen-client-urls=http://127.0.0.1:2379",
            "--advertise-client-urls=http://127.0.0.1:2379",
        )
        self.start_api_server()
        flags = "--kubeconfig=admin.conf --leader-elect=false --secure-port=0 --service-account-private-key-file=accounts.key --root-ca-file=tls.crt"
        self.spawn("controllers", "kube-controller-manager", *flags.split())
        until("the controllers run", lambda: self.get("serviceaccount", "default"), pause=1)

    def hide_machine(self) -> None:
        """Gives the node its own kernel settings, cgroups and state folders."""

        def bind(name: str, target: object) -> None:
            run("mount", "--bind", self.folder / name, target)

        for folder in ("sysctl", "cgroups", "var/lib", "var/log", "cni"):
            (self.folder / folder).mkdir(parents=True)
        for setting, value in KERNEL_SETTINGS.items():
            (self.folder / "sysctl" / Path(setting).name).write_text(f"{value}\n")
            bind(f"sysctl/{Path(setting).name}", f"/proc/sys/{setting}")
        group = Path(
            run("findmnt", "--noheadings", "--types=cgroup2", "--output=TARGET").split()[0],
            f"ikada-cluster-{secrets.token_hex(4)}",
        )
        group.mkdir()
        (self.folder / "cgroup").write_text(str(group))
        (group / "cgroup.procs").write_text("0")
        run("mount", "--bind", group, "cgroups")
        run("umount", "--recursive", "/sys")
        run("mount", "-t", "sysfs", "sysfs", "/sys")
        run("mount", "--move", "cgroups", "/sys/fs/cgroup")
        run("mount", "-t", "tmpfs", "tmpfs", "/run")
        bind("var/log", "/var/log")
        bind("var/lib", "/var/lib")
        run("mount", "--make-rshared", "/")
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")

    def start_node(self) -> None:
        addresses = {"type": "host-local", "ranges": [[{"subnet": PODS, "gateway": NODE}]]}
        bridge = {
            "type": "bridge",
            "bridge": "pods",
            "isDefaultGateway": True,
            "hairpinMode": True,
            "ipam": addresses,
        }
        (self.cni_conf / "pods.conflist").write_text(
            json.dumps({"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]})
        )
        shutil.copytree(
            tools.CONTAINERS_DIR / "usr/lib/cni", self.cni_bin, copy_function=os.symlink
        )
        # The cgroup has no controllers, so limits of CPU and memory have no effect.
        Path("containerd.toml").write_text(f"""version = 2
            plugins."io.containerd.internal.v1.opt".path = "{self.folder}/opt"
            [plugins."io.containerd.grpc.v1.cri"]
            sandbox_image = "{PAUSE_IMAGE}"
            disable_cgroup = true
            disable_apparmor = true
            restrict_oom_score_adj = true
            cni = {{ bin_dir = "{self.cni_bin}", conf_dir = "{self.cni_conf}" }}
        """)
        kubelet = {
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
            "volumePluginDir": f"{self.folder}/volume-plugins",
            "resolvConf": "",
            "clusterDNS": [NODE],
            "clusterDomain": "cluster.local",
        }
        Path("kubelet.json").write_text(json.dumps(kubelet))
        Path("Corefile").write_text(
            f".:53 {{\nbind {NODE}\nkubernetes cluster.local {{\nkubeconfig admin.conf local\n}}\n}}\n"
        )
        self.spawn("dns", "coredns", "-conf", "Corefile")
        self.spawn("containerd", "containerd", "--config=containerd.toml")
        self.spawn(
            "scheduler",
            "kube-scheduler",
            "--kubeconfig=admin.conf",
            "--leader-elect=false",
            "--secure-port=0",
        )
        # With these zeros it leaves the machine's connection tracking as it is.
        zeros = (
            "oom-score-adj",
            "conntrack-max-per-core",
            "conntrack-tcp-timeout-established",
            "conntrack-tcp-timeout-close-wait",
        )
        self.spawn(
            "kube-proxy",
            "kube-proxy",
            "--kubeconfig=admin.conf",
            f"--cluster-cidr={PODS}",
            *(f"--{flag}=0" for flag in zeros),
        )
        until("containerd answers", lambda: run("ctr", "version"))
        self.add_image(
            PAUSE_IMAGE,
            {"bin/busybox": tools.CONTAINERS_DIR / "bin/busybox"},
            ["/bin/busybox", "sleep", "2147483647"],
        )
        self.spawn(
            "kubelet",
            "kubelet",
            "--config=kubelet.json",
            "--kubeconfig=admin.conf",
            f"--node-ip={NODE}",
        )
        until(
            "the node is ready",
            lambda: self.kubectl("wait", "--for=condition=Ready", f"node/{NODE_NAME}"),
            pause=1,
        )
        default = {
            "name": "local",
            "annotations": {"storageclass.kubernetes.io/is-default-class": "true"},
        }
        self.apply(
            {
                "apiVersion": "storage.k8s.io/v1",
                "kind": "StorageClass",
                "metadata": default,
                "provisioner": "kubernetes.io/no-provisioner",
            }
        )

    def add_volumes(self, count: int) -> None:
        """Adds empty volumes of the default storage class."""
        here = {
            "nodeSelectorTerms": [
                {
                    "matchExpressions": [
                        {"key": "kubernetes.io/hostname", "operator": "In", "values": [NODE_NAME]}
                    ]
                }
            ]
        }
        spec = {
            "capacity": {"storage": "100Gi"},
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": "local",
            "nodeAffinity": {"required": here},
        }
        volumes = []
        for name in (f"volume-{secrets.token_hex(4)}" for _ in range(count)):
            (path := self.folder / "volumes" / name).mkdir(parents=True)
            volumes.append(
                {
                    "apiVersion": "v1",
                    "kind": "PersistentVolume",
                    "metadata": {"name": name},
                    "spec": spec | {"local": {"path": str(path)}},
                }
            )
        self.apply(*volumes)

    def add_image(
        self, name: str, files: dict[str, Path], entrypoint: list[str], user: str = "65532:65532"
    ) -> None:
        """Makes an image of files, each under its path in the image."""
        with tempfile.TemporaryDirectory(dir=self.folder) as work:
            with tarfile.open(layer := Path(work, "layer.tar"), "w", dereference=True) as tar:
                for path, file in files.items():
                    tar.add(file, path)
            with layer.open("rb") as stream:
                rootfs = {
                    "type": "layers",
                    "diff_ids": [f"sha256:{hashlib.file_digest(stream, 'sha256').hexdigest()}"],
                }
            architecture = {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine]
            settings = {"Entrypoint": entrypoint, "User": user, "Env": ["PATH=/usr/bin:/bin"]}
            documents = {
                "config.json": {
                    "architecture": architecture,
                    "os": "linux",
                    "config": settings,
                    "rootfs": rootfs,
                },
                "manifest.json": [
                    {"Config": "config.json", "RepoTags": [name], "Layers": [layer.name]}
                ],
            }
            with tarfile.open(archive := Path(work, "image.tar"), "w") as tar:
                tar.add(layer, layer.name)
                for path, document in documents.items():
                    entry = tarfile.TarInfo(path)
                    content = json.dumps(document).encode()
                    entry.size = len(content)
                    tar.addfile(entry, io.BytesIO(content))
            self.import_image(archive)

    def import_image(self, archive: Path) -> None:
        run("ctr", "--namespace=k8s.io", "images", "import", archive)


def enter(kubelet: bool = False) -> Cluster:
    """Starts a cluster, runs this program again on its node, and exits with that run's code. In
    that run it returns the cluster.
    """
    if folder := os.environ.get(ON_NODE):
        return Cluster(Path(folder))
    if os.geteuid():
        sys.exit("A local cluster needs root.")
    again = (sys.executable, "-B", Path(sys.argv[0]).resolve(), *sys.argv[1:])
    if folder := os.environ.get(REUSE):
        sys.exit(Cluster(Path(folder)).inside(*again))
    cluster = Cluster(Path(tempfile.mkdtemp(prefix="ikada-cluster-")))
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    cluster.up(kubelet)
    try:
        code = cluster.inside(*again)
    finally:
        cluster.down()
        shutil.rmtree(cluster.folder / "var/lib", ignore_errors=True)
    if code:
        print(f"The logs are in {cluster.folder}.")
    else:
        shutil.rmtree(cluster.folder)
    sys.exit(code)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["up", folder, *options] if options in ([], ["--kubelet"]):
            Cluster(Path(folder)).up(bool(options))
        case ["boot", folder, *options] if ON_NODE in os.environ:
            Cluster(Path(folder)).boot(bool(options))
        case ["in", folder, *command] if command:
            sys.exit(Cluster(Path(folder)).inside(*command))
        case ["down", folder]:
            Cluster(Path(folder)).down()
        case _:
            sys.exit(__doc__)
