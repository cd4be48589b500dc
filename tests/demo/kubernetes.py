"""Installs the Helm chart, and shows mTLS, a denied call, and calls between a VM and a Pod.

Each step fails unless it gets the expected answer, so the system tests run them too.
"""

import argparse
import os
import sys
from collections.abc import Callable

from tests.system.harness import Failure, Kubelet, Kubernetes, enter_sandbox, run, wait_until
from tests.system.kubernetes import example
from tests.system.kubernetes.helm_zone import Release, follow_manual
from tests.system.kubernetes.images import load_images
from tests.system.kubernetes.objects import SYSTEM, pods_of
from tests.system.kubernetes.vm import Vm


def show(title: str, expected: str, call: Callable[[], str]) -> None:
    print(f"{title}:", flush=True)
    answer = ""

    def is_expected() -> bool:
        nonlocal answer
        answer = call()
        return expected in answer

    try:
        wait_until(is_expected, f"the answer has {expected!r}", timeout=120, interval=1)
    finally:
        print(f"  {answer}\n", flush=True)


def check_calls_between_pods() -> None:
    show(
        "The Pod client calls web, which sees its certificate",
        "answers spiffe://default/",
        lambda: example.call("client", example.WEB),
    )
    show(
        "A permission denies the Pod stranger",
        "403 Forbidden",
        lambda: example.call("stranger", example.WEB),
    )


def check_calls_with_a_vm(release: Release) -> None:
    print("Opening the control plane to VMs, and enrolling one.\n", flush=True)
    release.open_to_vms()
    token = release.enroll("cart")
    address = pods_of(release.api, "web")[0]["status"]["podIP"]
    with Vm(release.kubernetes.folder, "cart-1") as vm:
        show(
            "Before it has joined, the VM has no certificate, and web closes the connection",
            "wget: error",
            lambda: vm.call(f"http://{address}:8080"),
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
            lambda: example.call("client", "http://cart.svc.mesh.local:8080"),
        )


def on_current_cluster(registry: str) -> None:
    context = run("kubectl", "config", "current-context").strip()
    changed = ("crd/meshes.kuma.io", "namespace/shop", f"namespace/{SYSTEM}")
    if found := run("kubectl", "get", "--ignore-not-found", "-oname", *changed).split():
        sys.exit(f"The cluster of {context} has {', '.join(found)}, which the demo would change.")
    print(f"Installing into the cluster of {context}.\n", flush=True)
    follow_manual(registry)
    check_calls_between_pods()
    print("The demo adds a VM only to a local cluster. To remove what it has installed, run:")
    print(
        f"  kubectl delete namespace shop && helm uninstall ikada -n {SYSTEM}"
        f" && kubectl delete namespace {SYSTEM}"
    )
    print("  kubectl delete -f deploy/helm/ikada/crds")


def on_local_cluster() -> None:
    if os.geteuid():
        sys.exit("A local cluster needs root.")
    kubernetes = Kubernetes(enter_sandbox())
    kubernetes.start()
    with Kubelet(kubernetes) as kubelet:
        print("The local cluster runs. Building the images.\n", flush=True)
        load_images(kubelet, "ikada-cp", "ikada-dp")
        kubelet.add_volumes(6)
        follow_manual()
        check_calls_between_pods()
        check_calls_with_a_vm(Release(kubernetes))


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
        on_current_cluster(options.registry)
    else:
        on_local_cluster()


if __name__ == "__main__":
    try:
        main()
    except Failure as failure:
        sys.exit(str(failure))
