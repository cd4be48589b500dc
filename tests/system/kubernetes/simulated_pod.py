"""Runs the injected containers of a Pod without a kubelet, so that a test controls each step.

They run in a network of their own, as their users, and on a read-only root.
"""

import itertools
import sys

from tests.system.harness import (
    ENVOY,
    PROGRAMS,
    Json,
    Kubernetes,
    Process,
    request,
    run,
    wait_until_equal,
)
from tests.system.harness.kubernetes import HOST

from . import netns
from .objects import (
    ALLOW_ALL,
    CORE,
    INJECTED,
    KUMA,
    SYSTEM,
    add_namespace,
    add_service,
    custom,
    mtls_spec,
    pod,
    set_status,
)

PROBES: Json = {
    "readinessProbe": {"httpGet": {"path": "/", "port": 8080}},
    "livenessProbe": {"tcpSocket": {"port": 8080}},
}
HTTP_SERVER = (sys.executable, "-m", "http.server", "--directory=/dev/pts")
PAUSE = """set -e
mount -t tmpfs tmpfs /dev/shm
echo nameserver 127.0.0.1 > /dev/shm/resolv.conf
mount --bind /dev/shm/resolv.conf /etc/resolv.conf
mount -o remount,bind,ro /
exec sleep infinity"""
_numbers = itertools.count(1)


class SimulatedPod:
    """A Pod of the Service `web`, in a new mesh and a new namespace that are both named `mesh`.

    The mesh has mTLS from `ca_backend` and allows all traffic. The application has port 8080.
    A Pod of another `app` goes into the mesh and the namespace that the one of `web` has created.
    """

    def __init__(
        self, kubernetes: Kubernetes, mesh: str, app: str = "web", **ca_backend: object
    ) -> None:
        self.kubernetes = kubernetes
        self.api = kubernetes.api
        self.namespace = mesh
        self.name = f"{app}-1"
        if app == "web":
            self._add_mesh(mtls_spec(**ca_backend))
        self.cluster_ip = add_service(self.api, mesh, app)
        wanted = pod(self.name, app, {"ikada.io/sidecar-cpu-limit": "1"}, **PROBES)
        self.spec = self.api.post(f"{CORE}/namespaces/{mesh}/pods", wanted)["spec"]
        self.init_spec, self.sidecar_spec = self.spec["initContainers"]
        folder = kubernetes.folder
        self.token = folder / f"{mesh}-{app}.token"
        self.renew_token()

        pause = Process(
            folder, f"{mesh}-{app}-pause", "unshare", "--net", "--mount", "sh", "-c", PAUSE
        )
        pause.launch()
        pause.wait_while_running(lambda: netns.is_sleeping(pause.pid), "the Pod has its namespaces")
        number = next(_numbers)
        self.address = netns.connect(pause.pid, f"pod{number}", f"10.92.{number}")
        self.enter = ["nsenter", f"--target={pause.pid}", "--net", "--mount"]
        self.application = Process(folder, f"{mesh}-{app}", *self.enter, *HTTP_SERVER, 8080)
        command = self.command(self.sidecar_spec, *self.sidecar_spec["args"])
        self.sidecar = Process(folder, f"{mesh}-{app}-sidecar", *command)

    def _add_mesh(self, spec: Json) -> None:
        name = self.namespace
        labels = {"kuma.io/mesh": name}
        self.api.post(f"{KUMA}/meshes", custom("Mesh", name, spec))
        permission = custom("MeshTrafficPermission", name, ALLOW_ALL, labels=labels)
        self.api.post(f"{KUMA}/namespaces/{SYSTEM}/meshtrafficpermissions", permission)
        add_namespace(self.api, name, INJECTED | labels)

    def add_service(self, name: str, **spec: object) -> str:
        """Adds a Service with an unnamed port that selects this Pod, and returns its ClusterIP."""
        ports = [{"port": 80, "targetPort": 8080, "appProtocol": "http"}]
        return add_service(
            self.api, self.namespace, name, selector={"app": "web"}, ports=ports, **spec
        )

    def renew_token(self) -> None:
        self.token.write_text(self.kubernetes.token_of_pod(self.namespace, self.name))

    def command(self, container: Json, *arguments: str) -> list[object]:
        """Returns the command line that runs `ikada-dp` in a container."""
        fields = {
            "metadata.name": self.name,
            "metadata.namespace": self.namespace,
            "status.podIP": self.address,
            "status.hostIP": HOST,
        }
        env = {
            one["name"]: one.get("value") or fields[one["valueFrom"]["fieldRef"]["fieldPath"]]
            for one in container["env"]
        }
        env |= {
            "TMPDIR": "/dev/shm",
            "IKADA_DATAPLANE_STATE_DIR": "/dev/shm/state",
            "KUMA_DATAPLANE_RUNTIME_TOKEN_PATH": self.token,
            "KUMA_DATAPLANE_RUNTIME_BINARY_PATH": ENVOY,
        }
        security = container["securityContext"]
        # The user may read all files, because the programs may be in a private directory.
        added = ["dac_read_search", *security["capabilities"].get("add", [])]
        capabilities = ",+".join(["-all", *added]).lower()
        return [
            *self.enter,
            "setpriv",
            f"--reuid={security['runAsUser']}",
            f"--regid={security['runAsGroup']}",
            "--clear-groups",
            *(f"--{kind}={capabilities}" for kind in ("inh-caps", "ambient-caps", "bounding-set")),
            "env",
            *(f"{name}={value}" for name, value in env.items()),
            PROGRAMS / "ikada-dp",
            *arguments,
        ]

    def run_init_container(self) -> None:
        run(*self.command(self.init_spec, *self.init_spec["command"][1:], *self.init_spec["args"]))

    def launch_sidecar(self) -> None:
        self.run_init_container()
        self.sidecar.launch()
        set_status(self.api, self.namespace, self.name, self.address)

    def start_application(self) -> None:
        self.application.launch()
        startup = self.sidecar_spec["startupProbe"]
        self.sidecar.wait_while_running(lambda: self.probe(startup) == 200, "the sidecar is ready")
        wait_until_equal(lambda: self.call(self.cluster_ip), 404, "the Pod reaches its own Service")

    def start(self) -> None:
        self.launch_sidecar()
        self.start_application()

    def get(self, port: int, path: str) -> int:
        """Calls the Pod from outside the mesh, and returns the status."""
        return request(f"http://{self.address}:{port}{path}").status

    def probe(self, probe: Json) -> int:
        return self.get(probe["httpGet"]["port"], probe["httpGet"]["path"])

    def curl(self, url: str) -> int:
        """Returns the status that the application gets, or 0 if it gets no response."""
        flags = ("-so/dev/null", "-m60", "-w%{http_code}", "--cacert", self.kubernetes.ca)
        return int(run(*self.enter, "curl", *flags, url, check=False))

    def call(self, address: str) -> int:
        """Requests a path for which the application answers 404."""
        return self.curl(f"http://{address}/none")
