"""Runs the Helm chart on a real kubelet, with exactly its roles.

Usage: tests/kubernetes [SCENARIO...]

`install` comes first, and `uninstall` removes its zone. The last two install their own. To run
scenarios one at a time, start a cluster with `cluster.py up FOLDER --kubelet`, and set
IKADA_CLUSTER=FOLDER.
"""

import base64
import contextlib
import ctypes
import http.client
import json
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import demo
import zone
from cluster import NODE, ROOT, Cluster, Failure, Json, enter, run, until
from cni import cni
from zone import BIN, CHART, SYSTEM, ctl

NODES = "statefulset/ikada-control-plane"


def pods(cluster: Cluster, app: str, namespace: str = "shop") -> list[Json]:
    found: list[Json] = cluster.get("-n", namespace, "pods", "-l", f"app={app}")["items"]
    return found


@contextlib.contextmanager
def load(cluster: Cluster) -> Iterator[Counter[str]]:
    """Calls web from the network of the Pod client, and fails if any request does. It counts the
    answers of each Pod.
    """
    address = cluster.get("-n", "shop", "service", "web")["spec"]["clusterIP"]
    hostname = pods(cluster, "client")[0]["metadata"]["name"]
    answers = Counter[str]()
    failures = Counter[str]()
    stop = threading.Event()

    def is_client(process: Path) -> bool:
        with contextlib.suppress(OSError):
            return f"HOSTNAME={hostname}".encode() in (process / "environ").read_bytes().split(
                b"\0"
            )
        return False

    network = next(filter(is_client, Path("/proc").glob("[0-9]*"))) / "ns/net"

    def work(keeps_connection: bool) -> None:
        with network.open() as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
        connection = http.client.HTTPConnection(address, 8080, timeout=60)
        while not stop.wait(0.03):
            try:
                connection.request("GET", "/")
                response = connection.getresponse()
                body = response.read().decode()
                if response.status == 200 and " answers spiffe://" in body:
                    answers[body.split()[0]] += 1
                else:
                    failures[f"{response.status} {body}"] += 1
            except (OSError, http.client.HTTPException) as error:
                failures[repr(error)] += 1
                connection.close()
            if not keeps_connection:
                connection.close()

    threads = [threading.Thread(target=work, args=(keeps,)) for keeps in (True, False)]
    for thread in threads:
        thread.start()
    try:
        until("the load runs", lambda: answers or failures)
        yield answers
        before = answers.total()
        until("more requests were made", lambda: answers.total() > before + 20 or failures)
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    assert not failures, f"{answers.total()} requests succeeded, and these failed: {failures}"
    print(f"    {answers.total()} requests to {len(answers)} Pods, and none failed")


def members(cluster: Cluster, node: int = 0) -> tuple[str, list[Json]]:
    status = json.loads(ctl(cluster, "cluster", "status", "-ojson", node=node))
    return status["cluster"], status["members"]


def has_three_voters(cluster: Cluster) -> bool:
    return (
        "3 of 3 voters" in ctl(cluster, "cluster", "status", "--check")
        and len(members(cluster)[1]) == 3
    )


def install(cluster: Cluster) -> None:
    """The five commands of the manual reach a request through the mesh."""
    cluster.add_volumes(6)
    outputs = zone.follow_manual()
    assert len(outputs) == 5 and " answers spiffe://default/" in outputs[3] and "web-" in outputs[4]
    until("the cluster has three voters", lambda: has_three_voters(cluster))
    demo.pods()


def closed(cluster: Cluster) -> None:
    """The API needs a token, and the control plane cannot read the Secrets of other namespaces."""
    (ca := cluster.folder / "cp.crt").write_text(
        cluster.get("-n", SYSTEM, "configmap", "ikada-control-plane-ca")["data"]["ca.crt"]
    )
    token = base64.b64decode(
        cluster.get("-n", SYSTEM, "secret", "admin-user-token")["data"]["value"]
    ).decode()
    name = f"ikada-control-plane.{SYSTEM}.svc"
    address = cluster.get("-n", SYSTEM, "service", "ikada-control-plane")["spec"]["clusterIP"]
    curl = (
        "curl",
        "-s",
        "-o/dev/null",
        "-w%{http_code}",
        "--cacert",
        ca,
        "--resolve",
        f"{name}:5682:{address}",
        f"https://{name}:5682/meshes",
    )
    assert (run(*curl), run(*curl, "-H", f"Authorization: Bearer {token}")) == ("403", "200")
    refused(lambda: ctl(cluster, "--address=http://127.0.0.1:5681", "get", "meshes"), "token")
    account = f"--as=system:serviceaccount:{SYSTEM}:ikada-control-plane"
    refused(lambda: cluster.kubectl(account, "-n", "shop", "get", "secrets"), "forbidden")
    wrong = {
        "apiVersion": "kuma.io/v1alpha1",
        "kind": "MeshTimeout",
        "metadata": {"name": "wrong", "namespace": "default"},
        "spec": {},
    }
    refused(lambda: cluster.apply(wrong), "is invalid")


def refused(action: Callable[[], object], reason: str) -> None:
    try:
        action()
    except Failure as failure:
        assert reason in str(failure).partition("exit code")[2], failure
    else:
        raise AssertionError(f"expected an error with {reason!r}")


def rollout(cluster: Cluster) -> None:
    """A rollout and a scale-down lose no request, although the application exits as soon as it gets
    SIGTERM.
    """

    def change(replicas: int, *command: str) -> None:
        cluster.kubectl("-n", "shop", *command, "deployment/web")
        cluster.kubectl("-n", "shop", "rollout", "status", "deployment/web", "--timeout=10m")
        until("the old Pods are gone", lambda: len(pods(cluster, "web")) == replicas, pause=2)
        until(
            "each Pod answers",
            lambda: all(pod["metadata"]["name"] in answers for pod in pods(cluster, "web")),
            pause=2,
        )

    with load(cluster) as answers:
        change(2, "scale", "--replicas=2")
        change(2, "rollout", "restart")
        change(1, "scale", "--replicas=1")
    assert len(answers) == 4, answers


def job(cluster: Cluster) -> None:
    """An init container calls a service at its first attempt, and a Job ends."""
    container = {"image": "busybox:1.37", "command": ["wget", "-qO-", "http://web:8080"]}
    spec = {
        "restartPolicy": "Never",
        "initContainers": [container | {"name": "first"}],
        "containers": [container | {"name": "main"}],
    }
    template = {"metadata": {"labels": {"app": "client"}}, "spec": spec}
    metadata = {"name": "once", "namespace": "shop"}
    cluster.apply(
        {
            "apiVersion": "batch/v1",
            "kind": "Job",
            "metadata": metadata,
            "spec": {"backoffLimit": 0, "template": template},
        }
    )
    try:
        until(
            "the Job has ended",
            lambda: (
                cluster.get("-n", "shop", "job", "once")["status"].keys() & {"succeeded", "failed"}
            ),
            pause=1,
        )
        for name in ("first", "main"):
            assert " answers spiffe://" in (
                log := cluster.kubectl("-n", "shop", "logs", "job/once", "-c", name)
            ), log
        assert cluster.get("-n", "shop", "job", "once")["status"].get("succeeded") == 1
        until(
            "its Dataplane is gone",
            lambda: "once-" not in ctl(cluster, "get", "dataplanes"),
            pause=1,
        )
    finally:
        cluster.kubectl("-n", "shop", "delete", "job", "once", "--cascade=foreground")


def lost_volume(cluster: Cluster) -> None:
    """The first node loses its volume and the Secret its token. The node joins again in place of
    its old member.
    """
    before = members(cluster)
    cluster.add_volumes(1)
    with load(cluster):
        cluster.kubectl(
            "-n",
            SYSTEM,
            "patch",
            "secret",
            "ikada-control-plane-join",
            "--type=merge",
            '--patch={"data":null}',
        )
        cluster.kubectl(
            "-n", SYSTEM, "delete", "pvc/data-ikada-control-plane-0", "pod/ikada-control-plane-0"
        )
        until("the node has replaced its old member", lambda: has_three_voters(cluster), pause=2)
    after = members(cluster)
    assert (
        after[0] == before[0]
        and len({member["id"] for member in before[1]} & {member["id"] for member in after[1]}) == 2
    ), (before, after)


def api_server_down(cluster: Cluster) -> None:
    """Without the API server traffic goes on, and a new VM joins and is called."""
    token = zone.enroll(cluster, "stock", zone.open_to_vms(cluster))
    vm = zone.Vm(cluster, "stock-1", 2)
    other = zone.Vm(cluster, "stock-2", 3)
    try:
        vm.join(token)
        with load(cluster):
            cluster.stop_api_server()
            try:
                other.join(token)
                until(
                    "the new VM calls web",
                    lambda: (
                        "answers spiffe://default/stock"
                        in other.call("http://web.shop.svc.mesh.local:8080")
                    ),
                )
                until(
                    "the first VM calls the new one",
                    lambda: vm.call("http://stock.svc.mesh.local:8080") == "stock-2 answers",
                )
            finally:
                cluster.start_api_server()
            until("Pods are taken in again", lambda: "web-" in ctl(cluster, "get", "dataplanes"))
    finally:
        vm.stop()
        other.stop()
    job(cluster)


def upgrade(cluster: Cluster) -> None:
    """`helm upgrade` restarts all nodes while traffic goes on and the webhooks answer. Each node
    writes backups.
    """
    before = members(cluster)
    stop = threading.Event()
    errors = list[Failure]()

    def create_pods() -> None:
        while not stop.wait(1):
            try:
                cluster.kubectl(
                    "-n", "shop", "run", "trial", "--image=busybox:1.37", "--dry-run=server"
                )
            except Failure as failure:
                errors.append(failure)

    old = {pod["metadata"]["uid"] for pod in pods(cluster, "ikada-control-plane", SYSTEM)}
    with load(cluster):
        (thread := threading.Thread(target=create_pods)).start()
        try:
            zone.upgrade(cluster, f"controlPlane.config.backup.keep={int(time.time()) % 1000 + 2}")
        finally:
            stop.set()
            thread.join()
    assert not errors, errors
    assert not old & {
        pod["metadata"]["uid"] for pod in pods(cluster, "ikada-control-plane", SYSTEM)
    }
    until("the cluster has three voters", lambda: has_three_voters(cluster))
    assert [member["id"] for member in members(cluster)[1]] == [
        member["id"] for member in before[1]
    ]
    until(
        "each node has a backup",
        lambda: len({file.parent for file in cluster.folder.glob("volumes/*/*.ikada")}) >= 3,
    )


def no_quorum(cluster: Cluster) -> None:
    """One node still injects sidecars. With none, no Pod starts without its sidecar."""
    trial = ("-n", "shop", "run", "trial", "--image=busybox:1.37", "--dry-run=server", "-oyaml")

    def scale(replicas: int) -> None:
        cluster.kubectl("-n", SYSTEM, "scale", NODES, f"--replicas={replicas}")
        until(
            "the Pods are gone",
            lambda: len(pods(cluster, "ikada-control-plane", SYSTEM)) == replicas,
            pause=1,
        )

    with load(cluster):
        try:
            scale(1)
            address = pods(cluster, "ikada-control-plane", SYSTEM)[0]["status"]["podIP"]
            until(
                "the node has no quorum",
                lambda: (
                    run(
                        "curl",
                        "-s",
                        "-o/dev/null",
                        "-w%{http_code}",
                        f"http://{address}:5680/ready",
                    )
                    == "503"
                ),
            )
            assert "kuma-sidecar" in cluster.kubectl(*trial)
            scale(0)
            refused(lambda: cluster.kubectl(*trial), "failed calling webhook")
        finally:
            scale(3)
        until("the cluster has three voters", lambda: has_three_voters(cluster), pause=2)


def remove(cluster: Cluster) -> None:
    cluster.helm("uninstall", "ikada", "-n", SYSTEM, "--wait")
    until("the Pods are gone", lambda: not pods(cluster, "ikada-control-plane", SYSTEM), pause=1)
    assert not cluster.kubectl(
        "get", "mutatingwebhookconfigurations,validatingwebhookconfigurations", "-oname"
    )


def install_again(cluster: Cluster) -> None:
    cluster.helm("install", "ikada", CHART, "-n", SYSTEM, "--wait", "--timeout=10m")
    until("the cluster has three voters", lambda: has_three_voters(cluster), pause=2)


def restore(cluster: Cluster) -> None:
    """All data is lost, and a backup is restored. A running sidecar calls a Pod that starts
    afterwards.
    """
    before = members(cluster)[0]
    began = time.time()
    image = pods(cluster, "ikada-control-plane", SYSTEM)[0]["spec"]["containers"][0]["image"]
    zone.upgrade(cluster, "controlPlane.config.backup.interval=1m")
    backups = (
        cluster.folder
        / "volumes"
        / cluster.get("-n", SYSTEM, "pvc/backups-ikada-control-plane-0")["spec"]["volumeName"]
    )
    until(
        "the first node has a new backup",
        lambda: any(file.stat().st_mtime > began for file in backups.glob("*.ikada")),
    )
    remove(cluster)
    cluster.kubectl(
        "-n", SYSTEM, "delete", "pvc", *(f"data-ikada-control-plane-{node}" for node in range(3))
    )
    cluster.add_volumes(3)
    cluster.kubectl(
        "-n",
        SYSTEM,
        "apply",
        "-f-",
        stdin=(ROOT / "deploy/kubernetes/restore.yaml")
        .read_text()
        .replace("ikada-cp:VERSION", image),
    )
    cluster.kubectl(
        "-n", SYSTEM, "wait", "--for=condition=Complete", "--timeout=2m", "job/ikada-restore"
    )
    cluster.kubectl("-n", SYSTEM, "delete", "job/ikada-restore")
    install_again(cluster)
    assert members(cluster)[0] != before
    cluster.kubectl("-n", "shop", "delete", "pods", "-l", "app=web")
    demo.pods()


def uninstall(cluster: Cluster) -> None:
    """`helm uninstall` leaves nothing that blocks the cluster. A later installation continues, even
    if the first volume is lost meanwhile.
    """
    before = members(cluster)[0]
    remove(cluster)
    cluster.kubectl("-n", SYSTEM, "delete", "pvc/data-ikada-control-plane-0")
    cluster.add_volumes(1)
    install_again(cluster)
    assert members(cluster)[0] == before
    demo.pods()
    remove(cluster)
    cluster.kubectl("delete", "namespace", "shop", SYSTEM, "--timeout=5m")
    cluster.kubectl("delete", "meshes", "--all")


def zones(cluster: Cluster) -> None:
    """A global from Helm, and a zone with an ingress and an egress from
    `ikadactl install control-plane`.
    """
    cluster.add_volumes(2)
    small = "--set=controlPlane.replicas=1,controlPlane.backups.enabled=false"
    cluster.helm(
        "install",
        "ikada",
        CHART,
        "-n",
        "global",
        "--create-namespace",
        small,
        "--set=controlPlane.mode=global",
        "--wait",
        "--timeout=10m",
    )
    until(
        "the global has published its CA",
        lambda: "data" in cluster.get("-n", "global", "configmap", "ikada-control-plane-ca"),
    )
    secret = {
        "ca.crt": cluster.get("-n", "global", "configmap", "ikada-control-plane-ca")["data"][
            "ca.crt"
        ],
        "token": ctl(
            cluster,
            "generate",
            "zone-token",
            "--zone=east",
            "--scope=cp",
            "--valid-for=24h",
            namespace="global",
        ),
    }
    values = "controlPlane.zone=east,controlPlane.kdsSecret=global,controlPlane.kdsGlobalAddress=grpcs://ikada-control-plane.global.svc:5685"
    proxies = "ingress.enabled=true,ingress.replicas=1,ingress.service.type=NodePort,egress.enabled=true,egress.replicas=1"
    manifests = run(
        BIN / "ikadactl", "install", "control-plane", small, f"--set={values}", f"--set={proxies}"
    )
    cluster.kubectl("apply", "--server-side", "--force-conflicts", "-f-", stdin=manifests)
    cluster.apply(
        {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": "global", "namespace": SYSTEM},
            "stringData": secret,
        }
    )
    cluster.kubectl(
        "-n", SYSTEM, "wait", "--for=condition=Available", "--timeout=10m", "deployment", "--all"
    )
    for kind in ("zones", "zoneingresses", "zoneegresses"):
        until(
            f"the global sees the {kind}",
            lambda kind=kind: "Online" in ctl(cluster, "inspect", kind, namespace="global"),
            pause=2,
        )  # type: ignore[misc]
    assert NODE in ctl(cluster, "get", "zoneingresses", "-oyaml", namespace="global")
    until("the global's mesh is a custom resource", lambda: cluster.get("mesh", "default"))


SCENARIOS: dict[str, Callable[[Cluster], None]] = {
    scenario.__name__.replace("_", "-"): scenario
    for scenario in (
        install,
        closed,
        rollout,
        job,
        demo.vm_and_pod,
        api_server_down,
        lost_volume,
        upgrade,
        no_quorum,
        restore,
        uninstall,
        cni,
        zones,
    )
}


def main() -> None:
    if set(sys.argv[1:]) - SCENARIOS.keys():
        sys.exit(f"{__doc__}\nThe scenarios are {', '.join(SCENARIOS)}.")
    cluster = enter(kubelet=True)
    zone.load_images(cluster)
    for name in sys.argv[1:] or SCENARIOS:
        began = time.monotonic()
        try:
            SCENARIOS[name](cluster)
        except (Failure, AssertionError):
            print(
                f"FAILED  {name}\n{cluster.kubectl('get', 'pods', '--all-namespaces')}", flush=True
            )
            raise
        print(f"ok  {name} ({time.monotonic() - began:.0f} s)", flush=True)


if __name__ == "__main__":
    main()
