"""The chart's zone and the example on a cluster, and a VM beside them. The demo and the scenarios
share them.
"""

import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

from cluster import NODE, ROOT, Cluster, Failure, run, until

sys.path.append(str(ROOT / "packaging"))

import oci
import tools
from release import ARCHITECTURES, PROGRAMS, Release

BIN = Path(os.environ.get("IKADA_BIN_DIR") or ROOT / "target/debug").resolve()
ENVOY = Path(os.environ.get("IKADA_ENVOY") or ROOT / ".venv/envoy").resolve()
BUSYBOX = tools.CONTAINERS_DIR / "bin/busybox"
CHART = ROOT / "deploy/helm/ikada"
SYSTEM = "kuma-system"
BALANCER = "10.92.0.1"
PROXY_USER = 5678


def load_images(cluster: Cluster) -> None:
    """Gives the node the images that `make packages` would write, and the example's. It skips
    programs that the node has.
    """
    stamp = cluster.folder / "images"
    state = str([(BIN / name).stat().st_mtime for name in PROGRAMS])
    if stamp.exists() and stamp.read_text() == state:
        return
    version = run(BIN / "ikada-cp", "--version").split()[1]
    architecture = next(one for one in ARCHITECTURES.values() if one.is_native)
    with tempfile.TemporaryDirectory(dir=cluster.folder) as folder:
        work = Path(folder)
        for name in PROGRAMS:
            run("strip", "-o", work / name, BIN / name)
        release = Release(
            version,
            "",
            0,
            work,
            architecture,
            work,
            compression=0,
            is_fips=False,
            base_image=None,
            envoy=ENVOY,
        )
        cluster.import_image(
            oci.write_image(
                release,
                oci.CONTROL_PLANE,
                {f"usr/bin/{name}": work / name for name in ("ikada-cp", "ikadactl")},
            )
        )
        cluster.import_image(
            oci.write_image(
                release, oci.PROXY, {"usr/bin/ikada-dp": work / "ikada-dp", "usr/bin/envoy": ENVOY}
            )
        )
    cluster.add_image(
        "docker.io/library/busybox:1.37",
        {"bin/sh": BUSYBOX, "bin/wget": BUSYBOX},
        ["/bin/sh"],
        "0:0",
    )
    stamp.write_text(state)


def follow_manual(registry: str = "") -> list[str]:
    """Runs the commands of the manual's page with the kubeconfig in use, and returns the output of
    each.
    """
    block = re.findall(
        r"```sh\n(.*?)```", (ROOT / "docs/start/kubernetes.md").read_text(), re.DOTALL
    )[0]
    os.chdir(ROOT)
    outputs = []
    for line in block.replace("$REGISTRY", shlex.quote(registry)).splitlines():
        print(f"$ {line}", flush=True)
        outputs.append(run(*shlex.split(line)))
        print(outputs[-1], flush=True)
    return outputs


def call(deployment: str, url: str) -> str:
    """Returns the answer that a Pod of the example gets, or the error."""
    command = [
        "kubectl",
        "-n",
        "shop",
        "exec",
        f"deployment/{deployment}",
        "-c",
        deployment,
        "--",
        "wget",
        "-qO-",
        url,
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
    return (done.stderr.partition("\n")[0] if done.returncode else done.stdout).strip()


def ctl(cluster: Cluster, *arguments: object, node: int = 0, namespace: str = SYSTEM) -> str:
    return cluster.kubectl(
        "-n", namespace, "exec", f"ikada-control-plane-{node}", "--", "ikadactl", *arguments
    )


def upgrade(cluster: Cluster, *values: str) -> None:
    cluster.helm(
        "upgrade",
        "ikada",
        CHART,
        "-n",
        SYSTEM,
        "--reuse-values",
        *(f"--set={value}" for value in values),
    )
    cluster.kubectl(
        "-n", SYSTEM, "rollout", "status", "statefulset/ikada-control-plane", "--timeout=10m"
    )


def open_to_vms(cluster: Cluster) -> str:
    """Gives the control plane a load balancer, and returns its URL. A cloud would assign the
    address, which kube-proxy then forwards.
    """
    upgrade(
        cluster,
        "controlPlane.externalService.enabled=true",
        f"controlPlane.externalService.names={{{BALANCER}}}",
    )
    status = json.dumps({"status": {"loadBalancer": {"ingress": [{"ip": BALANCER}]}}})
    cluster.kubectl(
        "-n",
        SYSTEM,
        "patch",
        "service",
        "ikada-external",
        "--subresource=status",
        "--type=merge",
        "--patch",
        status,
    )
    until("the node forwards the address", lambda: BALANCER in run("iptables-save"))
    return f"https://{BALANCER}:5678"


class Vm:
    """A machine in another network, with a route to the Pods. It serves HTTP on port 8080 behind a
    transparent proxy.
    """

    def __init__(self, cluster: Cluster, name: str, number: int) -> None:
        self.cluster = cluster
        self.name = name
        self.home = Path("/run", name)
        self.address = f"10.91.{number}.2"
        gateway = f"10.91.{number}.1"
        (self.home / "www").mkdir(parents=True)
        os.chown(self.home, PROXY_USER, PROXY_USER)
        (self.home / "www/index.html").write_text(f"{name} answers\n")
        (self.home / "resolv.conf").write_text(f"nameserver {NODE}\n")
        (self.home / "redirect.yaml").write_text(
            f'{{kumaDPUser: "{PROXY_USER}", redirect: {{dns: {{enabled: true}}}}}}'
        )
        # The machine ends with its first process.
        cluster.spawn(
            name,
            "unshare",
            "--net",
            "--mount",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
            "sleep",
            "infinity",
        )
        parent = (cluster.folder / f"{name}.pid").read_text()
        children = Path(f"/proc/{parent}/task/{parent}/children")
        until(
            f"{name} runs",
            lambda: Path(f"/proc/{children.read_text().strip()}/comm").read_text() == "sleep\n",
            30,
            0.05,
        )
        self.process = int(children.read_text())
        self.enter = ["nsenter", f"--target={self.process}", "--net", "--mount", "--pid"]
        links = f"link add {name} up type veth peer name eth0 netns {self.process}\naddr add {gateway}/24 dev {name}\n"
        run("ip", "-batch", "-", stdin=links)
        links = f"link set lo up\nlink set eth0 up\naddr add {self.address}/24 dev eth0\nroute add default via {gateway}\n"
        run(*self.enter, "ip", "-batch", "-", stdin=links)
        run(*self.enter, "mount", "--bind", self.home / "resolv.conf", "/etc/resolv.conf")
        run(*self.enter, "mount", "-t", "tmpfs", "tmpfs", "/dev/shm")
        # The proxy's user may be unable to read the directories of the programs.
        for program, file in (
            ("ikada-dp", BIN / "ikada-dp"),
            ("envoy", ENVOY),
            ("busybox", BUSYBOX),
        ):
            (self.home / program).touch()
            run(*self.enter, "mount", "--bind", file, self.home / program)
        run(*self.enter, self.home / "busybox", "httpd", "-p", "8080", "-h", self.home / "www")

    def join(self, token: str) -> None:
        """Does what `ikada-dp join --transparent-proxy` does on a machine with systemd."""
        program = self.home / "ikada-dp"
        redirect = self.home / "redirect.yaml"
        variables = [
            f"IKADA_DATAPLANE_RUNTIME_TRANSPARENT_PROXY_CONFIG={redirect}",
            "KUMA_DATAPLANE_RUNTIME_CONCURRENCY=1",
            f"TMPDIR={self.home}",
        ]
        flags = [f"--root={self.home}", f"--name={self.name}", f"--binary-path={self.home}/envoy"]
        run(*self.enter, program, "install", "transparent-proxy", f"--config-file={redirect}")
        run(
            *self.enter,
            f"--setuid={PROXY_USER}",
            f"--setgid={PROXY_USER}",
            "env",
            *variables,
            program,
            "join",
            token,
            *flags,
        )

    def call(self, url: str) -> str:
        try:
            return run(
                *self.enter, "timeout", "20", self.home / "busybox", "wget", "-qO-", url
            ).strip()
        except Failure as error:
            return str(error)

    def stop(self) -> None:
        self.cluster.kill(self.name)
        run("rm", "-rf", self.home)


def enroll(cluster: Cluster, service: str, url: str) -> str:
    """Returns a token for VMs of a service that may call `web`, and that `client` may call."""
    allow = [
        {
            "targetRef": {"kind": "MeshSubset", "tags": {"app": "client"}},
            "default": {"action": "Allow"},
        }
    ]
    spec = {"targetRef": {"kind": "Dataplane", "labels": {"team": service}}, "from": allow}
    cluster.apply(
        {
            "apiVersion": "kuma.io/v1alpha1",
            "kind": "MeshTrafficPermission",
            "metadata": {"name": service, "namespace": SYSTEM},
            "spec": spec,
        }
    )
    return ctl(
        cluster,
        "enroll",
        service,
        "--port=8080",
        "--tag=app=client",
        f"--label=team={service}",
        f"--cp-address={url}",
    ).split()[-1]
