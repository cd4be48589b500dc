"""Installs the Helm chart, and shows mTLS, a denied call, and a VM and a Pod that call each other."""

import argparse
import sys
from collections.abc import Callable

import zone
from cluster import Cluster, Failure, enter, run, until


def show(title: str, expected: str, answer: Callable[[], str]) -> None:
    print(f"{title}:", flush=True)
    last = [""]

    def is_expected() -> bool:
        last[0] = answer()
        return expected in last[0]

    try:
        until(f"the answer has {expected!r}", is_expected, 120, 1)
    finally:
        print(f"  {last[0]}\n", flush=True)


def pods() -> None:
    show(
        "The Pod client calls web, which sees its certificate",
        "answers spiffe://default/",
        lambda: zone.call("client", "http://web:8080"),
    )
    show(
        "No permission allows the Pod stranger",
        "403 Forbidden",
        lambda: zone.call("stranger", "http://web:8080"),
    )


def vm_and_pod(cluster: Cluster) -> None:
    print("Opening the control plane to VMs, and enrolling one.\n", flush=True)
    token = zone.enroll(cluster, "cart", zone.open_to_vms(cluster))
    vm = zone.Vm(cluster, "cart-1", 1)
    try:
        address = cluster.get("-n", "shop", "pods", "-l", "app=web")["items"][0]["status"]["podIP"]
        show(
            "Before it has joined, the VM has no certificate, and web closes the connection",
            "wget: error",
            lambda: vm.call(f"http://{address}:8080").rpartition("exit code 1: ")[2].strip(),
        )
        vm.join(token)
        show(
            "The VM calls the Pods of web",
            "answers spiffe://default/cart",
            lambda: vm.call("http://web.shop.svc.mesh.local:8080"),
        )
        show(
            "The Pod client calls the VM",
            "cart-1 answers",
            lambda: zone.call("client", "http://cart.svc.mesh.local:8080"),
        )
    finally:
        vm.stop()


def on_current_cluster(registry: str) -> None:
    context = run("kubectl", "config", "current-context").strip()
    if found := run(
        "kubectl",
        "get",
        "--ignore-not-found",
        "-oname",
        "crd/meshes.kuma.io",
        "namespace/shop",
        f"namespace/{zone.SYSTEM}",
    ).split():
        raise Failure(
            f"The cluster of {context} has {', '.join(found)}, which the demo would change."
        )
    print(f"Installing into the cluster of {context}.\n", flush=True)
    zone.follow_manual(registry)
    pods()
    print("The demo adds a VM only to a local cluster. To remove what it has installed, run:")
    print(
        f"  kubectl delete namespace shop && helm uninstall ikada -n {zone.SYSTEM} && kubectl delete namespace {zone.SYSTEM}"
    )
    print("  kubectl delete -f deploy/helm/ikada/crds")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--cluster",
        choices=("local", "current"),
        default="local",
        help="start a cluster, or use that of the kubeconfig [local]",
    )
    parser.add_argument(
        "--registry",
        default="",
        help="the registry that has Ikada's images, for the current cluster",
    )
    options = parser.parse_args()
    if options.cluster == "current":
        return on_current_cluster(options.registry)
    cluster = enter(kubelet=True)
    print("The local cluster runs. Building the images.\n", flush=True)
    zone.load_images(cluster)
    cluster.add_volumes(6)
    zone.follow_manual()
    pods()
    return vm_and_pod(cluster)


if __name__ == "__main__":
    try:
        main()
    except Failure as failure:
        sys.exit(str(failure))
