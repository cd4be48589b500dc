"""Tests which tokens of service accounts let a real sidecar connect, with the API server up and
down.
"""

import contextlib
import os
import time
from collections.abc import Iterator

from cluster import NODE, ROOT, Cluster, Json, enter, until
from outside import BIN, CORE, Kube, Node, install, pod

ENVOY = os.environ.get("IKADA_ENVOY") or ROOT / ".venv/envoy"
SHOP = f"{CORE}/namespaces/shop"


def main(cluster: Cluster) -> None:
    kube = Kube(cluster)
    install(cluster, kube)
    node = Node(cluster)
    log = cluster.folder / "sidecar.log"
    node.start()
    kube.add_namespace("shop")
    until("the default mesh exists", lambda: "default" in node.names("/meshes"))

    def create(name: str) -> None:
        kube("POST", f"{SHOP}/pods", pod(name, name, {"kuma.io/sidecar-injected": "true"}))

    def token(name: str = "", **spec: object) -> str:
        bound: Json = (
            {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": name}} if name else {}
        )
        return str(
            kube("POST", f"{SHOP}/serviceaccounts/default/token", {"spec": bound | spec})["status"][
                "token"
            ]
        )

    def streams() -> list[Json]:
        overview = node("GET", "/meshes/default/dataplanes/web.shop/_overview")
        return [
            stream
            for stream in overview.get("dataplaneInsight", {}).get("subscriptions", [])
            if not stream.get("disconnectTime")
        ]

    @contextlib.contextmanager
    def sidecar(credential: str) -> Iterator[None]:
        (file := cluster.folder / "token").write_text(credential)
        log.write_text("")
        flags = f"--cp-address=https://{NODE}:{node.dp_port} --mesh=default --name=web.shop --dns-enabled=false"
        cluster.spawn(
            "sidecar",
            BIN / "ikada-dp",
            "run",
            *flags.split(),
            "--ca-cert-file",
            node.ca(),
            "--dataplane-token-file",
            file,
            "--binary-path",
            ENVOY,
        )
        try:
            yield
        finally:
            cluster.kill("sidecar")
        until("no stream is open", lambda: not streams())

    def is_configured() -> None:
        until(
            "Envoy has ACKed its listeners",
            lambda: any(
                stream["status"].get("lds", {}).get("responsesAcknowledged") for stream in streams()
            ),
            120,
            0.05,
        )

    def is_refused(credential: str, reason: str) -> None:
        refusals = cluster.folder / f"{node.name}.log"
        earlier = len(refusals.read_text())
        with sidecar(credential):
            until(
                f"a stream is refused with {reason!r}",
                lambda: reason in refusals.read_text()[earlier:],
                120,
                0.1,
            )
            assert not streams()
        print(f"ok  refused: {reason}", flush=True)

    for name in ("web", "other"):
        create(name)
    of_earlier_pod = token("web")
    with sidecar(of_earlier_pod):
        time.sleep(2)
        kube.set_status("shop", "web", NODE, is_ready=True)
        is_configured()
        assert "404" not in log.read_text()
    print("ok  a sidecar waits for its Dataplane", flush=True)

    kube("DELETE", f"{SHOP}/pods/web")
    create("web")
    kube.set_status("shop", "web", NODE, is_ready=True)
    uid = kube("GET", f"{SHOP}/pods/web")["metadata"]["uid"]
    until(
        "the Dataplane is the new Pod's",
        lambda: uid in str(node("GET", "/meshes/default/dataplanes/web.shop")),
    )
    own = token("web")
    for_vault = token("web", audiences=["vault"])
    signed_for_other = token("other")
    is_refused(of_earlier_pod, "is not that of the Pod")
    is_refused(signed_for_other, "is different than in token")
    is_refused(token(), "not bound to a Pod")
    is_refused(for_vault, "audiences")

    cluster.stop_api_server()
    with sidecar(own):
        is_configured()
    print("ok  a token that was never reviewed counts while the API server is down", flush=True)
    is_refused(for_vault, "could not call Kubernetes API Server")
    is_refused(
        ".".join([*own.split(".")[:2], signed_for_other.split(".")[2]]),
        "could not call Kubernetes API Server",
    )


if __name__ == "__main__":
    main(enter())
