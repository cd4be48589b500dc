"""The CNI plugin on a real kubelet. The scenario installs a zone of its own, and removes it."""

import json
import subprocess
from pathlib import Path

import demo
from cluster import ROOT, Cluster, Failure, Json, run, until
from zone import CHART, SYSTEM

INSTALLER = ("-n", "kube-system", "daemonset/ikada-cni")
RESTRICTED = {
    "runAsUser": 1000,
    "runAsNonRoot": True,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}


def apply_example(cluster: Cluster) -> None:
    """Applies the manual's example under the level `restricted`. Only the containers have its
    fields, so the injected ones inherit none.
    """
    text = cluster.kubectl(
        "create",
        "--dry-run=client",
        '-ojsonpath={@}{"\\n"}',
        "-f",
        ROOT / "deploy/kubernetes/example.yaml",
    )
    objects: list[Json] = [json.loads(line) for line in text.splitlines()]
    for one in objects:
        if one["kind"] == "Namespace":
            one["metadata"]["labels"]["pod-security.kubernetes.io/enforce"] = "restricted"
        if one["kind"] == "Deployment":
            spec = one["spec"]["template"]["spec"]
            spec["volumes"] = [{"name": "www", "emptyDir": {}}]
            spec["containers"][0] |= {
                "securityContext": RESTRICTED,
                "volumeMounts": [{"name": "www", "mountPath": "/www"}],
            }
    manifests = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})
    until(
        "the webhooks accept the example",
        lambda: cluster.kubectl("apply", "-f-", stdin=manifests),
        pause=2,
    )
    wait_for_example(cluster)
    try:
        cluster.kubectl("-n", "shop", "run", "root", "--image=busybox:1.37", "--dry-run=server")
    except Failure as failure:
        assert "violates PodSecurity" in str(failure), failure
    else:
        raise AssertionError("the namespace accepts a Pod that is not restricted")


def wait_for_example(cluster: Cluster) -> None:
    def are_ready() -> bool:
        found = cluster.get("-n", "shop", "pods")["items"]
        return len(found) == 3 and all(
            pod["status"].get("containerStatuses", [{}])[0].get("ready") for pod in found
        )

    until("the example's Pods are ready", are_ready, pause=2)


def pod_of(cluster: Cluster, app: str) -> Json:
    found: list[Json] = cluster.get("-n", "shop", "pods", "-l", f"app={app}")["items"]
    return found[0] if found else {}


def plain_call(pod: Json) -> int:
    """Calls a Pod from outside the mesh, and returns curl's exit code."""
    return subprocess.run(
        ["curl", "-s", "-m30", f"http://{pod['status']['podIP']}:8080"],
        capture_output=True,
        check=False,
    ).returncode


def run_installer(cluster: Cluster, is_on: bool) -> None:
    selector = {
        "spec": {
            "template": {
                "spec": {"nodeSelector": {"kubernetes.io/os": "linux" if is_on else "none"}}
            }
        }
    }
    cluster.kubectl("patch", *INSTALLER, "--patch", json.dumps(selector))
    until(
        "the installer has started or stopped",
        lambda: (
            bool(cluster.get("-n", "kube-system", "pods", "-l", "app=ikada-cni")["items"]) == is_on
        ),
    )
    cluster.kubectl("rollout", "status", *INSTALLER, "--timeout=5m")


def gets_rules_by_lookup(cluster: Cluster, credentials: Path) -> bool:
    """Runs the plugin for the Pod of web in a new network namespace, as a runtime that passes no
    annotations does.
    """
    previous = {"cniVersion": "1.0.0", "ips": [{"address": "192.0.2.1/24"}]}
    request = {"cniVersion": "1.0.0", "credentials": str(credentials), "prevResult": previous}
    arguments = f"CNI_ARGS=IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME={pod_of(cluster, 'web')['metadata']['name']}"
    run("ip", "netns", "add", "trial")
    try:
        answer = run(
            "env",
            "CNI_COMMAND=ADD",
            "CNI_NETNS=/run/netns/trial",
            arguments,
            cluster.cni_bin / "ikada-cni",
            stdin=json.dumps(request),
        )
        assert json.loads(answer) == previous, answer
        return "table ip ikada" in run("nsenter", "--net=/run/netns/trial", "nft", "list", "tables")
    finally:
        run("ip", "netns", "delete", "trial")


def looks_pods_up(cluster: Cluster) -> None:
    """The installer keeps its token on the node. Without an API server, the plugin lets a Pod
    start.
    """
    (credentials := cluster.cni_conf / "ikada-cni.credentials").write_text("outdated")
    until(
        "the installer has written its token again", lambda: credentials.read_text() != "outdated"
    )
    assert credentials.stat().st_mode & 0o777 == 0o600
    until("the plugin finds the Pod", lambda: gets_rules_by_lookup(cluster, credentials))
    (closed := cluster.folder / "closed.json").write_text(
        json.dumps(json.loads(credentials.read_text()) | {"server": "https://127.0.0.1:1"})
    )
    assert not gets_rules_by_lookup(cluster, closed)


def never_starts(cluster: Cluster, app: str, container: str) -> None:
    """The Pod's first container fails again and again, and says what to do. The application does
    not run.
    """
    until(
        f"{container} has failed",
        lambda: (
            pod_of(cluster, app)
            .get("status", {})
            .get("initContainerStatuses", [{}])[0]
            .get("restartCount")
        ),
        pause=2,
    )
    pod = pod_of(cluster, app)
    until(
        "its log has the advice",
        lambda: (
            "Delete the Pod"
            in cluster.kubectl("-n", "shop", "logs", pod["metadata"]["name"], "-c", container)
        ),
    )
    status = pod["status"]["containerStatuses"][0]
    assert (
        pod["status"]["phase"] == "Pending"
        and "waiting" in status["state"]
        and not status["lastState"]
    ), pod["status"]
    assert plain_call(pod) == 7, "something listens in the Pod"


def cni(cluster: Cluster) -> None:
    """Restricted Pods are in the mesh, a Pod without its rules never serves, and `helm uninstall`
    restores the node's configuration.
    """
    conflist = cluster.cni_conf / "pods.conflist"
    original = conflist.read_text()
    cluster.add_volumes(1)
    values = f"controlPlane.replicas=1,controlPlane.backups.enabled=false,cni.enabled=true,cni.binDir={cluster.cni_bin},cni.confDir={cluster.cni_conf}"
    cluster.helm(
        "install",
        "ikada",
        CHART,
        "-n",
        SYSTEM,
        "--create-namespace",
        f"--set={values}",
        "--wait",
        "--timeout=10m",
    )
    cluster.kubectl("rollout", "status", *INSTALLER, "--timeout=5m")
    chained = conflist.read_text()
    assert [plugin["type"] for plugin in json.loads(chained)["plugins"]] == [
        "bridge",
        "ikada-cni",
    ], chained

    print("The network's own plugin rewrites its configuration.\n", flush=True)
    conflist.write_text(original)
    until("the plugin is added again", lambda: conflist.read_text() == chained)
    apply_example(cluster)
    demo.pods()
    assert plain_call(pod_of(cluster, "web")) in (52, 56), (
        "the sidecar must accept a connection without mTLS, and close it"
    )
    looks_pods_up(cluster)

    print("The installer is down. Pods start inside and outside the mesh.\n", flush=True)
    run_installer(cluster, False)
    assert conflist.read_text() == chained
    cluster.kubectl("run", "outside", "--image=busybox:1.37", "--restart=Never", "--", "-c", "true")
    cluster.kubectl("-n", "shop", "delete", "pods", "-l", "app=web")
    cluster.kubectl(
        "wait", "--for=jsonpath={.status.phase}=Succeeded", "--timeout=5m", "pod/outside"
    )
    wait_for_example(cluster)

    print("The node loses the plugin. A Pod and a gateway start without their rules.\n", flush=True)
    conflist.write_text(original)
    cluster.kubectl("-n", "shop", "delete", "pods", "-l", "app=web")
    gateway = {
        "spec": {
            "strategy": {"type": "Recreate", "rollingUpdate": None},
            "template": {"metadata": {"annotations": {"kuma.io/gateway": "enabled"}}},
        }
    }
    cluster.kubectl(
        "-n", "shop", "patch", "deployment/client", "--type=merge", "--patch", json.dumps(gateway)
    )
    never_starts(cluster, "web", "kuma-validation")
    never_starts(cluster, "client", "kuma-sidecar")

    print("The installer is back, and the Pods are deleted as the manual says.\n", flush=True)
    run_installer(cluster, True)
    cluster.kubectl("-n", "shop", "delete", "pods", "--field-selector=status.phase=Pending")
    wait_for_example(cluster)
    demo.pods()

    cluster.helm("uninstall", "ikada", "-n", SYSTEM, "--wait")
    until(
        "the configuration is restored",
        lambda: conflist.read_text() == original and list(cluster.cni_conf.iterdir()) == [conflist],
    )
    cluster.kubectl(
        "delete", "pod/outside", "namespace/shop", f"namespace/{SYSTEM}", "--timeout=5m"
    )
    cluster.kubectl("delete", "meshes", "--all")
