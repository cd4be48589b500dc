"""Runs the containers that injection gives a Pod without a kubelet: in a network of their own, as
their users, and on a read-only root.
"""

import http.client
import os
import signal
import subprocess
import sys
from pathlib import Path

from cluster import NODE, ROOT, Cluster, Failure, Json, run, until
from outside import BIN, CORE, KUMA, SYSTEM, Kube, Node, custom, pod

ENVOY = Path(os.environ.get("IKADA_ENVOY") or ROOT / ".venv/envoy").resolve()
PROBES = {
    "readinessProbe": {"httpGet": {"path": "/", "port": 8080}},
    "livenessProbe": {"tcpSocket": {"port": 8080}},
}


def add_mesh(kube: Kube, name: str, backend: Json) -> None:
    """Creates a mesh with mTLS in which all may call all, and a namespace of it with the Service
    `web`.
    """
    spec = {
        "mtls": {"enabledBackend": "ca", "backends": [{"name": "ca"} | backend]},
        "meshServices": {"mode": "Exclusive"},
    }
    kube("POST", f"{KUMA}/meshes", custom("Mesh", name, spec))
    allow = {"from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}}]}
    kube(
        "POST",
        f"{KUMA}/namespaces/{SYSTEM}/meshtrafficpermissions",
        custom("MeshTrafficPermission", name, allow, labels={"kuma.io/mesh": name}),
    )
    kube.add_namespace(name, {"kuma.io/sidecar-injection": "enabled", "kuma.io/mesh": name})
    kube.add_service(name, "web")


class Pod:
    """The Pod `web-1` of a namespace. Its application serves HTTP on port 8080."""

    def __init__(self, cluster: Cluster, kube: Kube, namespace: str, number: int) -> None:
        self.cluster = cluster
        self.kube = kube
        self.namespace = namespace
        self.address = f"10.92.{number}.2"
        gateway = f"10.92.{number}.1"
        self.service = kube("GET", f"{CORE}/namespaces/{namespace}/services/web")["spec"][
            "clusterIP"
        ]
        wanted = pod("web-1", "web", {"ikada.io/sidecar-cpu-limit": "1"})
        wanted["spec"]["containers"][0] |= PROBES
        self.spec = kube("POST", f"{CORE}/namespaces/{namespace}/pods", wanted)["spec"]
        self.init, self.sidecar = self.spec["initContainers"]
        self.token = cluster.folder / f"{namespace}.token"
        self.renew_token()
        script = """mount -t tmpfs tmpfs /dev/shm && echo nameserver 127.0.0.1 > /dev/shm/resolv.conf &&
            mount --bind /dev/shm/resolv.conf /etc/resolv.conf && mount -o remount,bind,ro / && exec sleep infinity"""
        cluster.spawn(f"{namespace}-pause", "unshare", "--net", "--mount", "sh", "-c", script)
        pause = self.process("pause")
        until(
            "the Pod has its namespaces",
            lambda: Path(f"/proc/{pause}/comm").read_text() == "sleep\n",
            30,
            0.05,
        )
        self.enter = ["nsenter", f"--target={pause}", "--net", "--mount"]
        run(
            "ip",
            "-batch",
            "-",
            stdin=f"link add pod{number} up type veth peer name eth0 netns {pause}\naddr add {gateway}/24 dev pod{number}\n",
        )
        links = f"link set lo up\nlink set eth0 up\naddr add {self.address}/24 dev eth0\nroute add default via {gateway}\n"
        run(*self.enter, "ip", "-batch", "-", stdin=links)

    def process(self, container: str) -> int:
        return int((self.cluster.folder / f"{self.namespace}-{container}.pid").read_text())

    def log(self) -> str:
        return (self.cluster.folder / f"{self.namespace}-sidecar.log").read_text()

    def renew_token(self) -> None:
        bound = ("--bound-object-kind=Pod", "--bound-object-name=web-1")
        self.token.write_text(
            self.cluster.kubectl("-n", self.namespace, "create", "token", "default", *bound)
        )

    def command(self, container: Json, *arguments: str) -> list[object]:
        """The command line of `ikada-dp` in a container. Its user may read all, since the programs
        may be in a private directory.
        """
        fields = {
            "metadata.name": "web-1",
            "metadata.namespace": self.namespace,
            "status.podIP": self.address,
            "status.hostIP": NODE,
        }
        env = {
            one["name"]: one.get("value") or fields[one["valueFrom"]["fieldRef"]["fieldPath"]]
            for one in container["env"]
        }
        env |= {
            "TMPDIR": "/dev/shm",
            "KUMA_DATAPLANE_RUNTIME_TOKEN_PATH": self.token,
            "KUMA_DATAPLANE_RUNTIME_BINARY_PATH": ENVOY,
        }
        security = container["securityContext"]
        rights = ",".join(
            [
                "-all",
                "+dac_read_search",
                *(f"+{name.lower()}" for name in security["capabilities"].get("add", [])),
            ]
        )
        user = [
            f"--reuid={security['runAsUser']}",
            f"--regid={security['runAsGroup']}",
            "--clear-groups",
        ]
        user += [f"--{kind}={rights}" for kind in ("inh-caps", "ambient-caps", "bounding-set")]
        return [
            *self.enter,
            "setpriv",
            *user,
            "env",
            *(f"{name}={value}" for name, value in env.items()),
            BIN / "ikada-dp",
            *arguments,
        ]

    def launch(self) -> None:
        run(*self.command(self.init, *self.init["command"][1:], *self.init["args"]))
        self.cluster.spawn(
            f"{self.namespace}-sidecar", *self.command(self.sidecar, *self.sidecar["args"])
        )
        self.kube.set_status(self.namespace, "web-1", self.address, is_ready=True)

    def start(self) -> None:
        self.launch()
        self.start_application()
        self.wait()

    def start_application(self) -> None:
        self.cluster.spawn(
            f"{self.namespace}-app",
            *self.enter,
            sys.executable,
            "-m",
            "http.server",
            "--directory=/dev/pts",
            "8080",
        )

    def wait(self) -> None:
        until(
            "the sidecar is ready",
            lambda: self.probe(self.sidecar["startupProbe"]) == 200,
            pause=0.2,
        )
        until(
            "the Pod reaches its own service through the mesh",
            lambda: self.call(self.service) == "404",
        )

    def get(self, port: int, path: str) -> int:
        connection = http.client.HTTPConnection(self.address, port, timeout=60)
        connection.request("GET", path)
        return connection.getresponse().status

    def probe(self, probe: Json) -> int:
        return self.get(probe["httpGet"]["port"], probe["httpGet"]["path"])

    def call(self, address: str) -> str:
        """Returns the status that the application gets."""
        return run(
            *self.enter,
            "curl",
            "-s",
            "--max-time",
            60,
            "-o/dev/null",
            "-w%{http_code}",
            f"http://{address}/none",
        )

    def stop(self) -> None:
        for container in ("app", "sidecar", "pause"):
            if Path(f"/proc/{self.process(container)}").exists():
                self.cluster.kill(f"{self.namespace}-{container}")


def lives_and_ends_as_under_a_kubelet(cluster: Cluster, kube: Kube, node: Node) -> None:
    add_mesh(kube, "plain", {"type": "builtin"})
    web = Pod(cluster, kube, "plain", 1)
    validate = web.command(
        web.sidecar, "install", "transparent-proxy-validator", "--ip-family-mode=ipv4"
    )
    refusal = subprocess.run(list(map(str, validate)), capture_output=True, text=True, check=False)
    assert refusal.returncode == 1 and "are not redirected" in refusal.stderr, refusal
    run(*web.command(web.init, *web.init["command"][1:], *web.init["args"]))
    run(*validate)

    web.launch()
    probes = [web.spec["containers"][0][name] for name in PROBES]
    until(
        "the probes fail without the application",
        lambda: list(map(web.probe, probes)) == [503, 503],
        pause=0.2,
    )
    web.start_application()
    web.wait()
    assert list(map(web.probe, probes)) == [200, 200]
    assert (web.get(9001, "/8080/other"), web.get(9001, "/tcp/9902")) == (404, 404)
    try:
        raise Failure(f"the application answers without mTLS: {web.get(8080, '/')}")
    except (OSError, http.client.HTTPException):
        pass
    assert '"on-first-use"' in run("curl", "-s", f"http://{web.address}:9902/services")

    web.token.write_text("expired")
    until("the sidecar has read the token", lambda: "reloaded the token" in web.log())
    node.kill()
    node.start()
    until("that token is rejected", lambda: "authentication failed" in web.log())
    web.renew_token()
    spec = {
        "selector": {"app": "web"},
        "ports": [{"port": 80, "targetPort": 8080, "appProtocol": "http"}],
    }
    late = kube(
        "POST", f"{CORE}/namespaces/plain/services", {"metadata": {"name": "late"}, "spec": spec}
    )["spec"]["clusterIP"]
    until("the sidecar is served again with the new token", lambda: web.call(late) == "404")

    run(*web.command(web.sidecar, *web.sidecar["lifecycle"]["preStop"]["exec"]["command"][1:]))
    until("the inbounds drain", lambda: "draining the inbound listeners" in web.log())
    assert web.call(web.service) == "404", "calls fail while the application is ending"
    cluster.kill("plain-app")
    os.kill(web.process("sidecar"), signal.SIGTERM)
    assert os.waitpid(web.process("sidecar"), 0)[1] == 0
    assert "draining connections" not in web.log(), (
        "the Pod waits for the drain time after its application has ended"
    )
    web.stop()
