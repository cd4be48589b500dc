"""Tests Gateway API and MeshGatewayInstances on a real kubelet, with the chart's roles. It builds
Gateway API's conformance suite with Go.

Usage: gateway_api.py [routes | suite | TEST...]

`routes` has Ikada's own scenarios, and a TEST is one of the suite, such as HTTPRouteWeight. To
repeat a part, start a cluster with `cluster.py up FOLDER --kubelet`, and set IKADA_CLUSTER=FOLDER.
"""

import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path

import yaml  # type: ignore[import-untyped]
import zone
from cluster import ON_NODE, ROOT, Cluster, Failure, Json, enter, run, until
from outside import BIN, CHART, SYSTEM, Node, custom

import tools  # isort: skip

MODULE = Path(__file__).with_name("conformance")
BUILT = Path(os.environ.get("IKADA_GATEWAY_API_DIR") or ROOT / ".venv/gateway-api")
API = "gateway.networking.k8s.io/v1"
CLASS = "kuma"
ECHO = "local.invalid/echo-basic:1"
INJECTED = "kuma.io/sidecar-injection=enabled"


def build() -> None:
    """Builds the suite and its backend, and copies its manifests. Without optimization that takes
    half as long.
    """
    sources = max(file.stat().st_mtime for file in MODULE.iterdir())
    if (BUILT / "base.yaml").exists() and (BUILT / "base.yaml").stat().st_mtime > sources:
        return
    BUILT.mkdir(parents=True, exist_ok=True)
    go = ["env", "CGO_ENABLED=0", "go", "-C", MODULE]
    flags = ["-gcflags=all=-N -l -dwarf=false", "-ldflags=-s -w"]
    run(*go, "test", "-c", "-vet=off", *flags, "-o", BUILT / "suite", ".")
    run(
        *go,
        "build",
        *flags,
        "-o",
        BUILT / "echo-basic",
        "sigs.k8s.io/gateway-api/conformance/echo-basic",
    )
    api, suite = map(
        Path,
        run(
            *go,
            "list",
            "-m",
            "-f={{.Dir}}",
            "sigs.k8s.io/gateway-api",
            "sigs.k8s.io/gateway-api/conformance",
        ).splitlines(),
    )
    (BUILT / "crds.yaml").write_text(
        "\n---\n".join(
            file.read_text() for file in sorted((api / "config/crd/standard").glob("*s.yaml"))
        )
    )
    (BUILT / "base.yaml").write_text((suite / "base/manifests.yaml").read_text())


def base_manifests() -> str:
    """Returns the suite's base manifests with one Pod for each backend, and without the backends of
    TLS, TCP and UDP routes.
    """
    kept = []
    for document in filter(None, yaml.safe_load_all((BUILT / "base.yaml").read_text())):
        if document["kind"] == "Deployment":
            if document["metadata"]["name"].startswith(("tls-", "tcp-", "coredns")):
                continue
            document["spec"]["replicas"] = 1
            document["spec"]["template"]["spec"]["containers"][0]["image"] = ECHO
        kept.append(document)
    return str(yaml.safe_dump_all(kept))


def start(cluster: Cluster) -> Node:
    zone.load_images(cluster)
    if not (cluster.folder / "node-0.pid").exists():
        cluster.add_image(ECHO, {"echo-basic": BUILT / "echo-basic"}, ["/echo-basic"])
        cluster.kubectl("create", "namespace", SYSTEM)
        cluster.kubectl(
            "create",
            "-f-",
            stdin=(BUILT / "crds.yaml").read_text()
            + "\n"
            + run(BIN / "ikadactl", "install", "crds"),
        )
        cluster.kubectl("wait", "--for=condition=Established", "crd", "--all", "--timeout=5m")
        parts = [f"--show-only=templates/{name}.yaml" for name in ("rbac", "webhooks", "gateways")]
        values = ["--set=gateways.enabled=true", f"--set=gateways.className={CLASS}"]
        # Nothing gives a LoadBalancer an address here, but the node reaches every ClusterIP.
        cluster.apply(custom("MeshGatewayConfig", "local", {"serviceType": "ClusterIP"}))
        cluster.kubectl(
            "create",
            "-f-",
            stdin=cluster.helm("template", "ikada", CHART, "-n", SYSTEM, *values, *parts),
        )
        config = {"group": "kuma.io", "kind": "MeshGatewayConfig", "name": "local"}
        cluster.kubectl(
            "patch",
            "gatewayclass",
            CLASS,
            "--type=merge",
            "-p",
            json.dumps({"spec": {"parametersRef": config}}),
        )
    image = f"ikada-dp:{run(BIN / 'ikada-cp', '--version').split()[1]}"
    injector = {
        "IMAGE": image,
        "ENV_VARS": "KUMA_DATAPLANE_RUNTIME_CONCURRENCY:1",
        "DRAIN_TIME": "1s",
    }
    settings = {
        f"RUNTIME_KUBERNETES_INJECTOR_SIDECAR_CONTAINER_{name}": value
        for name, value in injector.items()
    }
    node = Node(cluster, 0, RUNTIME_KUBERNETES_DEPLOY_GATEWAYS="true", **settings)
    with contextlib.suppress(OSError):
        node.kill()
    node.start()
    cluster.kubectl("wait", "--for=condition=Accepted", f"gatewayclass/{CLASS}", "--timeout=2m")
    until("the mesh exists", lambda: node("GET", "/meshes/default"))
    return node


def suite(cluster: Cluster, tests: list[str]) -> None:
    (cluster.folder / "one-node.yaml").write_text(base_manifests())
    flags = [
        f"--gateway-class={CLASS}",
        f"--namespace-labels={INJECTED}",
        "--cleanup-base-resources=false",
        "--report-output=report.yaml",
    ]
    flags += [
        "--conformance-profiles=GATEWAY-HTTP,GATEWAY-GRPC",
        "--organization=Ikada",
        "--project=Ikada",
        "--version=dev",
    ]
    flags += ["--url=https://ikada.invalid", "--contact=nobody", "-test.v", "-test.timeout=1h"]
    flags += [f"-test.run=TestConformance/^({'|'.join(tests)})$"] if tests else []
    with (log := cluster.folder / "suite.log").open("w") as output:
        code = subprocess.run(
            [BUILT / "suite", *flags], cwd=cluster.folder, stdout=output, stderr=output, check=False
        ).returncode
    results = [
        line.strip()
        for line in log.read_text().splitlines()
        if line.startswith(("    --- PASS", "    --- FAIL"))
    ]
    print("\n".join(results))
    if code or not results:
        raise Failure(f"The suite has failed. See {log}.")
    if not tests:
        profiles = yaml.safe_load((cluster.folder / "report.yaml").read_text())["profiles"]
        print(yaml.safe_dump(profiles))
        assert [profile["core"]["result"] for profile in profiles] == ["success"] * 2


def of_gateway_api(kind: str, namespace: str, name: str, spec: Json) -> Json:
    return custom(kind, name, spec, namespace=namespace) | {"apiVersion": API}


class Routes:
    """Calls a Service through routes of its own and of its client's namespace, and through a
    MeshGatewayInstance.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        for namespace in ("shop", "front"):
            metadata = {"name": namespace, "labels": dict([INJECTED.split("=")])}
            cluster.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata})
            until(
                "the namespace has its account",
                lambda: cluster.get("-n", namespace, "serviceaccount", "default"),
            )  # noqa: B023
        for name in ("web", "canary"):
            spec = {
                "selector": {"app": name},
                "ports": [{"name": "http", "port": 80, "targetPort": 3000, "appProtocol": "http"}],
            }
            cluster.apply(
                {
                    "apiVersion": "v1",
                    "kind": "Service",
                    "metadata": {"name": name, "namespace": "shop"},
                    "spec": spec,
                }
            )
            self.pod("shop", name, {"image": ECHO, "env": [{"name": "POD_NAME", "value": name}]})
        self.pod(
            "front",
            "client",
            {
                "image": "busybox:1.37",
                "command": ["sh", "-c", "trap exit TERM; sleep 86400 & wait"],
            },
        )

    def pod(self, namespace: str, name: str, container: Json) -> None:
        metadata = {"name": name, "namespace": namespace, "labels": {"app": name}}
        pod = {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": metadata,
            "spec": {"containers": [{"name": "app", **container}]},
        }
        self.cluster.kubectl("apply", "-f-", stdin=json.dumps(pod))

    def expect(self, url: str, pod: str, via: str | None) -> None:
        def is_answered() -> bool:
            answer = json.loads(
                self.cluster.kubectl(
                    "-n", "front", "exec", "client", "-c", "app", "--", "wget", "-qO-", url
                )
            )
            if (answer["pod"], answer["headers"].get("X-Via", [None])[0]) != (pod, via):
                raise Failure(str(answer))
            return True

        until(f"{pod} answers {url} by way of {via}", is_answered, pause=1)

    def gamma(self) -> None:
        def route(namespace: str, path: str, via: str) -> Json:
            marked = {
                "type": "RequestHeaderModifier",
                "requestHeaderModifier": {"set": [{"name": "X-Via", "value": via}]},
            }
            backend = {"name": "canary", "namespace": "shop", "port": 80}
            rule = {
                "matches": [{"path": {"value": path}}],
                "filters": [marked],
                "backendRefs": [backend],
            }
            parent = {"group": "", "kind": "Service", "name": "web", "namespace": "shop"}
            return of_gateway_api(
                "HTTPRoute", namespace, "web", {"parentRefs": [parent], "rules": [rule]}
            )

        self.cluster.apply(route("shop", "/new", "producer 100%"))
        self.expect("http://web.shop/new", "canary", "producer 100%")
        self.expect("http://web.shop/old", "web", None)
        self.cluster.apply(route("front", "/new", "consumer"))
        self.expect("http://web.shop/new", "canary", "consumer")
        conditions = self.cluster.get("-n", "front", "httproute", "web")["status"]["parents"][0][
            "conditions"
        ]
        assert {one["type"]: one["status"] for one in conditions} == {
            "Accepted": "True",
            "ResolvedRefs": "True",
        }, conditions
        for namespace in ("shop", "front"):
            self.cluster.kubectl("-n", namespace, "delete", "httproute", "web")
        self.expect("http://web.shop/new", "web", None)

    def instance(self) -> None:
        cluster = self.cluster

        def reason() -> object:
            return (
                cluster.get("-n", "front", "meshgatewayinstance", "edge")
                .get("status", {})
                .get("conditions", [{}])[0]
                .get("reason")
            )

        cluster.apply(custom("MeshGatewayInstance", "edge", {}, namespace="front"))
        until("it lacks its MeshGateway", lambda: reason() == "NoGatewayMatched")
        gateway = {
            "selectors": [{"match": {"kuma.io/service": "edge_front_svc"}}],
            "conf": {"listeners": [{"port": 80, "protocol": "HTTP"}]},
        }
        # A gateway calls also a Service that names no protocol.
        plain = {"selector": {"app": "plain"}, "ports": [{"port": 80, "targetPort": 3000}]}
        cluster.apply(
            {
                "apiVersion": "v1",
                "kind": "Service",
                "metadata": {"name": "plain", "namespace": "shop"},
                "spec": plain,
            }
        )
        self.pod("shop", "plain", {"image": ECHO, "env": [{"name": "POD_NAME", "value": "plain"}]})
        backend = {"kind": "MeshService", "name": "plain", "namespace": "shop", "port": 80}
        rule = {
            "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
            "default": {"backendRefs": [backend]},
        }
        route = {
            "targetRef": {"kind": "MeshGateway", "name": "edge"},
            "to": [{"targetRef": {"kind": "Mesh"}, "rules": [rule]}],
        }
        cluster.apply(
            custom("MeshGateway", "edge", gateway) | {"mesh": "default"},
            custom("MeshHTTPRoute", "edge", route, namespace=SYSTEM),
        )
        until("it waits for its load balancer", lambda: reason() == "LoadBalancerAddressNotReady")
        status = {"status": {"loadBalancer": {"ingress": [{"hostname": "edge.invalid"}]}}}
        cluster.kubectl(
            "-n",
            "front",
            "patch",
            "service",
            "edge",
            "--subresource=status",
            "--type=merge",
            "-p",
            json.dumps(status),
        )
        until("it is ready", lambda: reason() == "Ready")
        address = cluster.get("-n", "front", "service", "edge")["spec"]["clusterIP"]
        until(
            "it forwards",
            lambda: (
                '"pod": "plain"'
                in run(
                    "timeout",
                    "20",
                    tools.CONTAINERS_DIR / "bin/busybox",
                    "wget",
                    "-qO-",
                    f"http://{address}",
                )
            ),
        )
        cluster.kubectl("-n", "front", "delete", "meshgatewayinstance", "edge")
        until(
            "its Deployment and its Service are deleted",
            lambda: not cluster.get("-n", "front", "deployments,services")["items"],
        )
        cluster.kubectl("-n", SYSTEM, "delete", "meshgateway,meshhttproute", "edge")

    def run(self) -> None:
        def set_mesh(spec: Json) -> None:
            self.cluster.kubectl(
                "patch", "mesh", "default", "--type=merge", "-p", json.dumps({"spec": spec})
            )

        self.gamma()
        allow = {"from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}}]}
        self.cluster.apply(custom("MeshTrafficPermission", "all", allow, namespace=SYSTEM))
        set_mesh(
            {
                "meshServices": {"mode": "Exclusive"},
                "mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]},
            }
        )
        until(
            "the MeshServices exist", lambda: self.cluster.get("-n", "shop", "meshservice", "web")
        )
        self.gamma()
        self.instance()
        self.cluster.kubectl("delete", "namespace", "shop", "front", "--wait=false")
        set_mesh({"meshServices": None, "mtls": None})
        print("Routes on Services, and a MeshGatewayInstance: ok")


def main(parts: list[str]) -> None:
    if ON_NODE not in os.environ:
        build()
    cluster = enter(kubelet=True)
    start(cluster)
    if not parts or "routes" in parts:
        Routes(cluster).run()
    if parts != ["routes"]:
        suite(cluster, [part for part in parts if part not in ("routes", "suite")])


if __name__ == "__main__":
    main(sys.argv[1:])
