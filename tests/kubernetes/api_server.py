"""Tests a control plane against an API server without a kubelet. The steps share one zone, and each
builds on those before it.

Usage: api_server.py [--short]
"""

import base64
import http.client
import json
import shutil
import ssl
import sys
import time
import urllib.error
from collections.abc import Callable
from typing import Any

import cluster as local
from cluster import NODE, Cluster, Failure, Json, enter, run
from outside import ACCOUNT, CORE, KUMA, SYSTEM, Kube, Node, custom, install, pod, rendered

MESH = "/meshes/default"
SHOP = f"{CORE}/namespaces/shop"
TIMEOUTS = f"{KUMA}/namespaces/shop/meshtimeouts"
SECRETS = f"{CORE}/namespaces/{SYSTEM}/secrets"
WEBHOOKS = [
    f"/apis/admissionregistration.k8s.io/v1/{kind}webhookconfigurations/ikada"
    for kind in ("mutating", "validating")
]
MTLS = {
    "mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]},
    "meshServices": {"mode": "Exclusive"},
}


def until(what: str, is_done: Callable[[], object]) -> None:
    local.until(what, is_done, 120, 0.1)


def timeout(value: str) -> Json:
    return {"to": [{"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": value}}]}


def secret(name: str, value: bytes, mesh: str) -> Json:
    metadata = {"name": name, "labels": {"kuma.io/mesh": mesh}}
    return {
        "metadata": metadata,
        "type": "system.kuma.io/secret",
        "data": {"value": base64.b64encode(value).decode()},
    }


def machine(name: str) -> Json:
    networking = {
        "address": "10.91.0.1",
        "inbound": [{"port": 80, "tags": {"kuma.io/service": "billing"}}],
    }
    return {"type": "Dataplane", "mesh": "default", "name": name, "networking": networking}


class Zone:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.kube = Kube(cluster)
        install(cluster, self.kube)
        self.node = Node(cluster)
        # The webhooks are not called for this account, so it writes what they would have refused.
        self.unchecked = Kube(
            cluster, cluster.kubectl("-n", SYSTEM, "create", "token", ACCOUNT).strip()
        )

    def events(self, namespace: str, reason: str) -> list[str]:
        return [
            event["message"]
            for event in self.kube(
                "GET", f"{CORE}/namespaces/{namespace}/events?fieldSelector=reason={reason}"
            )["items"]
        ]

    def findings(self) -> str:
        return json.dumps(self.node("GET", "/_check"))

    def stored_timeout(self) -> Any:
        return self.node("GET", f"{MESH}/meshtimeouts/slow.shop")["spec"]["to"][0]["default"][
            "connectionTimeout"
        ]

    def pair(self, name: str) -> dict[str, bytes]:
        cert, key = (self.cluster.folder / f"{name}.{part}" for part in ("crt", "key"))
        request = f"req -x509 -newkey rsa:2048 -nodes -days 3650 -subj /O=Kuma/OU=Mesh/CN={name} -addext keyUsage=critical,keyCertSign,cRLSign"
        run(
            "openssl",
            *request.split(),
            "-addext",
            f"subjectAltName=URI:spiffe://{name}",
            "-out",
            cert,
            "-keyout",
            key,
        )
        return {"cert": cert.read_bytes(), "key": key.read_bytes()}

    def kumas_mesh_and_ca_are_taken_over(self) -> None:
        kube = self.kube
        node = self.node
        pair = self.pair("kuma")
        kube(
            "POST",
            f"{KUMA}/meshes",
            custom(
                "Mesh", "kuma", MTLS, annotations={"k8s.kuma.io/mesh-defaults-generated": "true"}
            ),
        )
        for part, pem in pair.items():
            kube("POST", SECRETS, secret(f"kuma.ca-builtin-{part}-ca", pem, "kuma"))
        kube.add_namespace("old", {"kuma.io/sidecar-injection": "enabled", "kuma.io/mesh": "kuma"})
        in_mesh = {"kuma.io/mesh": "kuma", "kuma.io/policy-role": "system"}
        kube(
            "POST",
            f"{KUMA}/namespaces/old/meshtimeouts",
            custom("MeshTimeout", "kept", timeout("7s"), labels=in_mesh),
        )
        kube.add_service("old", "web")
        kube(
            "POST",
            f"{CORE}/namespaces/old/pods",
            pod("web-1", "web", {"kuma.io/sidecar-injected": "true"}),
        )
        kube.set_status("old", "web-1", "10.90.1.1", is_ready=True)
        for name in ("web-1", "ghost"):
            kube(
                "POST",
                f"{KUMA}/namespaces/old/dataplanes",
                custom("Dataplane", name, {"networking": {"address": "10.90.9.9"}})
                | {"mesh": "kuma"},
            )
        self.cluster.kubectl("create", "-f-", stdin=rendered(self.cluster, "webhooks"))
        self.charts_webhooks = [kube("GET", path)["webhooks"] for path in WEBHOOKS]
        node.start()

        until(
            "the Pod has its Dataplane, and Kuma's are not taken in",
            lambda: node.names("/meshes/kuma/dataplanes") == {"web-1.old"},
        )
        for part, pem in pair.items():
            assert (
                base64.b64decode(
                    node("GET", f"/meshes/kuma/secrets/kuma.ca-builtin-{part}-ca")["data"]
                )
                == pem
            ), "the CA is another one"
        assert node.names("/meshes/kuma/meshtimeouts") == {"kept.old"}
        assert (
            node("GET", "/meshes/kuma/meshtimeouts/kept.old")["labels"]["kuma.io/policy-role"]
            == "consumer"
        ), "the object's role is believed"
        copy = f"{KUMA}/namespaces/old/dataplanes/web-1"
        until(
            "Kuma's Dataplane is replaced",
            lambda: kube("GET", copy)["spec"]["networking"]["address"] == "10.90.1.1",
        )

    def webhooks_are_registered_with_the_charts_rules(self) -> None:
        def rules(webhook: Json) -> Json:
            conditions = [
                " ".join(condition["expression"].replace('"', "'").split())
                for condition in webhook.get("matchConditions", [])
            ]
            return webhook | {"clientConfig": None, "matchConditions": conditions}

        for path, charts in zip(WEBHOOKS, self.charts_webhooks, strict=True):
            until(
                "the webhooks have a URL",
                lambda: "url" in self.kube("GET", path)["webhooks"][0]["clientConfig"],
            )  # noqa: B023
            own = self.kube("GET", path)["webhooks"]
            assert list(map(rules, own)) == list(map(rules, charts)), f"{own} differs from {charts}"
            assert {base64.b64decode(webhook["clientConfig"]["caBundle"]) for webhook in own} == {
                self.node.ca().read_bytes()
            }
        for body, status in ((b"{", 400), (b'{"request": 7}', 400), (b" " * (8 << 20), 413)):
            connection = http.client.HTTPSConnection(
                NODE, 7004, context=ssl.create_default_context(cafile=self.node.ca())
            )
            connection.request("POST", "/inject-sidecar", body)
            assert connection.getresponse().status == status

    def defaults_are_custom_resources(self) -> None:
        kube = self.kube
        retries = f"{KUMA}/namespaces/{SYSTEM}/meshretries"
        until(
            "the default policies are stored",
            lambda: self.node.names(f"{MESH}/meshretries") == {f"mesh-retry-all-default.{SYSTEM}"},
        )
        until(
            "the Mesh is marked",
            lambda: (
                "k8s.kuma.io/mesh-defaults-generated"
                in str(kube("GET", f"{KUMA}/meshes/default")["metadata"])
            ),
        )
        until("the webhooks answer", lambda: kube("DELETE", f"{retries}/mesh-retry-all-default"))
        kube("PATCH", f"{KUMA}/meshes/default", {"spec": MTLS})
        until(
            "both changes are stored",
            lambda: "mtls" in self.node("GET", MESH) and not self.node.names(f"{MESH}/meshretries"),
        )
        token = self.node("GET", "/global-secrets/admin-user-token")["data"]
        until(
            "the admin token is a Secret",
            lambda: kube("GET", f"{SECRETS}/admin-user-token")["data"]["value"] == token,
        )
        assert not any("default" in name for name in kube.names(SECRETS)), (
            "a key of the mesh is mirrored"
        )

    def a_mesh_can_be_applied_with_its_secrets_and_policies(self) -> None:
        kube = self.kube
        pair = self.pair("new")
        for part, pem in pair.items():
            kube("POST", SECRETS, secret(f"new-{part}", pem, "new"))
        backend = {
            "name": "ca",
            "type": "provided",
            "conf": {part: {"secret": f"new-{part}"} for part in pair},
        }
        kube(
            "POST",
            f"{KUMA}/meshes",
            custom("Mesh", "new", {"mtls": {"enabledBackend": "ca", "backends": [backend]}}),
        )
        kube(
            "POST",
            f"{KUMA}/namespaces/old/meshtimeouts",
            custom("MeshTimeout", "early", timeout("1s"), labels={"kuma.io/mesh": "new"}),
        )
        until(
            "the policy is stored",
            lambda: "early.old" in self.node.names("/meshes/new/meshtimeouts"),
        )
        kube.expect_refusal("in use", "DELETE", f"{SECRETS}/new-key")
        kube("DELETE", f"{KUMA}/meshes/new")
        until("the mesh is deleted", lambda: "new" not in self.node.names("/meshes"))
        kube("DELETE", f"{KUMA}/namespaces/old/meshtimeouts/early")

    def a_refusal_is_an_event_and_a_status_and_the_last_good_version_stays(self) -> None:
        kube = self.kube
        path = f"{TIMEOUTS}/slow"
        kube.add_namespace("shop", {"kuma.io/sidecar-injection": "enabled"})
        kube.expect_refusal(
            "greater than zero", "POST", TIMEOUTS, custom("MeshTimeout", "slow", timeout("-1s"))
        )
        kube.expect_refusal(
            "not found",
            "POST",
            TIMEOUTS,
            custom("MeshTimeout", "slow", timeout("1s"), labels={"kuma.io/mesh": "none"}),
        )
        kube("POST", TIMEOUTS, custom("MeshTimeout", "slow", timeout("3s")))
        until("the policy is stored", lambda: self.stored_timeout() == "3s")
        try:
            self.node("DELETE", f"{MESH}/meshtimeouts/slow.shop")
            raise Failure("REST deletes what Kubernetes owns")
        except urllib.error.HTTPError as error:
            assert "kubectl" in error.read().decode()

        for patch, reason in (
            ({"spec": timeout("-1s")}, "greater than zero"),
            ({"metadata": {"labels": {"kuma.io/mesh": "none"}}, "spec": timeout("4s")}, "none"),
        ):
            self.unchecked("PATCH", path, patch)
            until(
                "the status has the refusal", lambda: reason in str(kube("GET", path).get("status"))
            )  # noqa: B023
            until("an Event has it", lambda: reason in str(self.events("shop", "Refused")))  # noqa: B023
            assert self.stored_timeout() == "3s"
        until("check reports it", lambda: "slow" in self.findings())
        kube("PATCH", path, {"metadata": {"labels": {"kuma.io/mesh": "default"}}})
        until(
            "the correction is stored, and the status is empty",
            lambda: self.stored_timeout() == "4s" and not kube("GET", path).get("status"),
        )

    def pods_are_injected_and_become_dataplanes(self) -> None:
        kube = self.kube
        node = self.node
        kube.expect_refusal(
            "many",
            "POST",
            f"{SHOP}/pods",
            pod("bad", "web", {"kuma.io/sidecar-proxy-concurrency": "many"}),
        )
        kube.expect_refusal(
            "../secrets",
            "POST",
            f"{SHOP}/pods",
            pod("bad", "web", {"kuma.io/container-patches": "../secrets"}),
        )
        patch = {"sidecarPatch": [{"op": "add", "path": "/workingDir", "value": '"/patched"'}]}
        kube(
            "POST",
            f"{KUMA}/namespaces/{SYSTEM}/containerpatches",
            custom("ContainerPatch", "dir", patch),
        )
        address = kube.add_service("shop", "web")["spec"]["clusterIP"]
        init, sidecar = kube(
            "POST", f"{SHOP}/pods", pod("web-1", "web", {"kuma.io/container-patches": "dir"})
        )["spec"]["initContainers"]
        variables = {variable["name"]: variable.get("value") for variable in sidecar["env"]}
        assert (init["name"], sidecar["restartPolicy"], sidecar["workingDir"]) == (
            "kuma-init",
            "Always",
            "/patched",
        )
        assert (variables["KUMA_CONTROL_PLANE_URL"], variables["KUMA_CONTROL_PLANE_CA_CERT"]) == (
            f"https://{NODE}:7002",
            node.ca().read_text(),
        )

        def state() -> Any:
            return node("GET", f"{MESH}/dataplanes/web-1.shop")["networking"]["inbound"][0].get(
                "state", "Ready"
            )

        for is_ready in (False, True):
            kube.set_status("shop", "web-1", "10.90.1.2", is_ready)
            until(
                "the inbound follows the Pod",
                lambda: state() == ("Ready" if is_ready else "NotReady"),
            )  # noqa: B023
        copies = f"{KUMA}/namespaces/shop"
        until(
            "the MeshService is mirrored",
            lambda: address in str(kube("GET", f"{copies}/meshservices/web").get("status")),
        )
        until(
            "the Dataplane is mirrored",
            lambda: (
                kube("GET", f"{copies}/dataplanes/web-1")["metadata"]["ownerReferences"][0]["kind"]
                == "Pod"
            ),
        )
        until(
            "the Service is annotated",
            lambda: "service-upstream" in str(kube("GET", f"{SHOP}/services/web")["metadata"]),
        )
        kube.expect_refusal(
            "is a copy",
            "PATCH",
            f"{copies}/dataplanes/web-1",
            {"spec": {"networking": {"address": "10.90.9.9"}}},
        )
        uid = kube("DELETE", f"{copies}/dataplanes/web-1")["details"]["uid"]
        until(
            "a deleted copy comes back",
            lambda: kube("GET", f"{copies}/dataplanes/web-1")["metadata"]["uid"] != uid,
        )

    def a_pod_does_not_replace_a_machine(self) -> None:
        self.node("PUT", f"{MESH}/dataplanes/db.shop", machine("db.shop"))
        self.kube("POST", f"{SHOP}/pods", pod("db", "db"))
        self.kube.set_status("shop", "db", "10.90.1.3", is_ready=True)
        until("the Pod has an Event", lambda: self.events("shop", "FailedToGenerateKumaDataplane"))
        self.kube("DELETE", f"{SHOP}/pods/db")
        until(
            "the machine is mirrored",
            lambda: self.kube("GET", f"{KUMA}/namespaces/{SYSTEM}/dataplanes/db.shop"),
        )
        assert (
            self.node("GET", f"{MESH}/dataplanes/db.shop")["networking"]["address"] == "10.91.0.1"
        )

    def a_refused_pod_loses_its_dataplane_when_it_terminates(self) -> None:
        kube = self.kube
        path = f"{SHOP}/pods/odd"
        held = pod("odd", "odd")
        held["metadata"]["finalizers"] = ["ikada.io/test"]
        kube("POST", f"{SHOP}/pods", held)
        kube.set_status("shop", "odd", "10.90.1.6", is_ready=True)
        until(
            "the Pod has its Dataplane", lambda: "odd.shop" in self.node.names(f"{MESH}/dataplanes")
        )
        tags = json.dumps({"kuma.io/service": "odd_shop_svc", "not valid": "!"})
        kube(
            "PATCH",
            path,
            {"metadata": {"annotations": {"kuma.io/gateway": "builtin", "kuma.io/tags": tags}}},
        )
        until("check reports it", lambda: "odd" in self.findings())
        assert "gateway" not in self.node("GET", f"{MESH}/dataplanes/odd.shop")["networking"]
        kube("DELETE", path)
        until(
            "the Dataplane is deleted",
            lambda: "odd.shop" not in self.node.names(f"{MESH}/dataplanes"),
        )
        kube("PATCH", path, {"metadata": {"finalizers": None}})

    def a_gateway_instance_says_that_gateways_are_off(self) -> None:
        instance = custom("MeshGatewayInstance", "edge", {"replicas": 1})
        response = self.kube.open("POST", f"{KUMA}/namespaces/shop/meshgatewayinstances", instance)
        assert response.read() and "gateways.enabled" in response.headers["Warning"]
        until("it has an Event", lambda: self.events("shop", "GatewaysDisabled"))

    def kubectl_makes_the_switch_of_a_rotation(self) -> None:
        kube = self.kube
        node = self.node
        path = f"{KUMA}/meshes/kuma"
        switched = {
            "spec": {
                "mtls": {
                    "enabledBackend": "ca-2",
                    "backends": [{"name": "ca-2", "type": "builtin"}],
                }
            }
        }
        kube.expect_refusal("Changing CA", "PATCH", path, switched)
        node.ctl("ca", "start", "--mesh=kuma")
        kube.expect_refusal("ikadactl ca switch", "PATCH", path, switched)
        try:
            node.ctl("ca", "switch", "--mesh=kuma", "--skip-offline")
            raise AssertionError("the API changes what Kubernetes owns")
        except Failure as error:
            assert "set mtls.enabledBackend to ca-2" in str(error), error
        new = node("GET", "/meshes/kuma/secrets/kuma.ca-builtin-cert-ca-2")["data"]
        kube("PATCH", path, switched)
        until(
            "the rotation ends",
            lambda: (
                "ca-2 is the only CA" in node.ctl("ca", "finish", "--mesh=kuma", "--skip-offline")
            ),
        )
        assert node("GET", "/meshes/kuma/secrets/kuma.ca-builtin-cert-ca-2")["data"] == new
        kube("DELETE", f"{SECRETS}/kuma.ca-builtin-key-ca")

    def there_are_only_watches_at_rest(self) -> None:
        def is_quiet() -> bool:
            before = self.kube.calls()
            time.sleep(2.5)
            return 0 < before == self.kube.calls()

        until("the control plane makes no call", is_quiet)

    def a_new_leader_deletes_what_is_gone_and_rewrites_nothing(self) -> None:
        kube = self.kube
        node = self.node

        def versions() -> list[str]:
            return [
                kube("GET", f"{KUMA}/namespaces/shop/{path}")["metadata"]["resourceVersion"]
                for path in ("dataplanes/web-1", "meshservices/web")
            ]

        before = versions()
        node.kill()
        kube.expect_refusal("failed calling webhook", "POST", f"{SHOP}/pods", pod("late", "web"))
        kube("DELETE", f"{CORE}/namespaces/old/pods/web-1")
        self.unchecked("DELETE", f"{KUMA}/namespaces/old/meshtimeouts/kept")
        node.start()
        until(
            "both are deleted",
            lambda: (
                not node.names("/meshes/kuma/dataplanes")
                and not node.names("/meshes/kuma/meshtimeouts")
            ),
        )
        self.there_are_only_watches_at_rest()
        assert versions() == before
        assert "mesh-retry-all-default" not in kube.names(
            f"{KUMA}/namespaces/{SYSTEM}/meshretries"
        ), "a deleted default policy has come back"

    def webhooks_answer_without_a_quorum_and_another_leader_goes_on(self) -> None:
        kube = self.kube
        node = self.node
        token = node.ctl("cluster", "join-token", "create", "--uses", 2).strip()
        self.others = others = [
            Node(
                self.cluster,
                number,
                RAFT_JOIN_ADDRESSES=f"127.0.0.1:{node.peer}",
                RAFT_JOIN_TOKEN=token,
            )
            for number in (1, 2)
        ]
        for other in others:
            other.start()
        until("three nodes vote", lambda: node.ctl("cluster", "status").count("follower") == 2)
        for other in others:
            other.kill()
        until("the quorum is lost", lambda: not node.is_ready())
        assert len(kube("POST", f"{SHOP}/pods", pod("web-2", "web"))["spec"]["initContainers"]) == 2
        kube.expect_refusal(
            "greater than zero", "PATCH", f"{TIMEOUTS}/slow", {"spec": timeout("-1s")}
        )
        node.kill()
        for other in others:
            other.launch()
        kube.set_status("shop", "web-2", "10.90.1.4", is_ready=True)
        until(
            "the new leader has the Pod",
            lambda: "web-2.shop" in others[0].names(f"{MESH}/dataplanes"),
        )
        node.start()

    def restart(self, **settings: object) -> None:
        self.node.kill()
        self.node.settings |= settings
        self.node.start()

    def a_leader_that_alone_cannot_reach_the_api_server_hands_over(self) -> None:
        node = self.node
        own = self.cluster.kubeconfig_of(SYSTEM, ACCOUNT)
        closed = self.cluster.folder / "closed.kubeconfig"
        closed.write_text(own.read_text().replace(":6443", ":7099"))
        self.restart(RUNTIME_KUBERNETES_KUBECONFIG=closed)
        until(
            "the node leads", lambda: node.ctl("cluster", "transfer-leader", node.name) is not None
        )
        self.kube.set_status("shop", "web-2", "10.90.1.5", is_ready=True)
        until(
            "the Pod's new address is stored",
            lambda: (
                node("GET", f"{MESH}/dataplanes/web-2.shop")["networking"]["address"] == "10.90.1.5"
            ),
        )
        until(
            "the node says why",
            lambda: "API server: node" in (self.cluster.folder / f"{node.name}.log").read_text(),
        )
        self.restart(RUNTIME_KUBERNETES_KUBECONFIG=own)

    def webhooks_can_require_a_client_certificate(self) -> None:
        self.pair("client")
        certificate, key = (self.cluster.folder / f"client.{part}" for part in ("crt", "key"))
        self.restart(RUNTIME_KUBERNETES_ADMISSION_SERVER_CLIENT_CA_FILE=certificate)
        # This API server has no certificate to show.
        self.kube.expect_refusal(
            "failed calling webhook", "POST", f"{SHOP}/pods", pod("late", "web")
        )
        context = ssl.create_default_context(cafile=self.node.ca())
        context.load_cert_chain(certificate, key)
        connection = http.client.HTTPSConnection(NODE, 7004, context=context)
        connection.request("POST", "/inject-sidecar", b"{}")
        assert connection.getresponse().status == 400
        self.restart(RUNTIME_KUBERNETES_ADMISSION_SERVER_CLIENT_CA_FILE="")

    def machines_change_while_the_api_server_is_down(self) -> None:
        self.pods = self.node.names(f"{MESH}/dataplanes") - {"db.shop"}
        self.cluster.stop_api_server()
        until("check reports it", lambda: "kubernetes-unreachable" in self.findings())
        self.node("PUT", f"{MESH}/dataplanes/billing-1", machine("billing-1"))
        self.node("DELETE", f"{MESH}/dataplanes/db.shop")
        assert (
            self.node.names(f"{MESH}/dataplanes") == {*self.pods, "billing-1"}
            and self.stored_timeout() == "4s"
        )

    def the_mirror_catches_up_when_it_is_back(self) -> None:
        self.cluster.start_api_server()
        until(
            "the machines are mirrored",
            lambda: self.kube.names(f"{KUMA}/namespaces/{SYSTEM}/dataplanes") == {"billing-1"},
        )
        self.kube("PATCH", f"{TIMEOUTS}/slow", {"spec": timeout("5s")})
        until(
            "a change is stored, and check is content",
            lambda: (
                self.stored_timeout() == "5s" and "kubernetes-unreachable" not in self.findings()
            ),
        )

    def another_cluster_changes_nothing_until_it_is_confirmed(self) -> None:
        cluster = self.cluster
        kube = self.kube
        node = self.node
        former = kube("GET", f"{CORE}/namespaces/kube-system")["metadata"]["uid"]
        for name in ("controllers", "api-server", "etcd"):
            cluster.kill(name)
        shutil.rmtree(cluster.folder / "etcd")
        cluster.start_control_plane()
        until("the API server answers", lambda: kube("GET", CORE))
        install(cluster, kube)
        # The running nodes keep their token, whose account is gone. A node gets the new one when it
        # starts.
        cluster.kubeconfig_of(SYSTEM, ACCOUNT)
        cluster.kubectl("create", "-f-", stdin=rendered(cluster, "webhooks"))
        for member in (node, *self.others):
            member.kill()
        for member in (node, *self.others):
            member.launch()
        until(
            "an Event has the command",
            lambda: (
                f"ikada.io/replaces-cluster={former}"
                in str(self.events("default", "AnotherCluster"))
            ),
        )
        kube(
            "PATCH",
            f"{CORE}/namespaces/{SYSTEM}",
            {"metadata": {"annotations": {"ikada.io/replaces-cluster": "yes"}}},
        )
        self.there_are_only_watches_at_rest()
        until("check reports it", lambda: "kubernetes-held" in self.findings())
        assert (
            node.names(f"{MESH}/dataplanes") == {*self.pods, "billing-1"}
            and self.stored_timeout() == "5s"
        )
        assert (
            not kube.names(f"{KUMA}/dataplanes")
            and "url" not in kube("GET", WEBHOOKS[0])["webhooks"][0]["clientConfig"]
        )

        ca = node("GET", f"{MESH}/secrets/default.ca-builtin-cert-ca")["data"]
        self.unchecked = Kube(
            cluster, cluster.kubectl("-n", SYSTEM, "create", "token", ACCOUNT).strip()
        )
        self.unchecked("POST", f"{KUMA}/meshes", custom("Mesh", "default", MTLS))
        cluster.kubectl(
            "annotate", "--overwrite", "namespace", SYSTEM, f"ikada.io/replaces-cluster={former}"
        )
        until(
            "only the machine is left",
            lambda: (
                node.names(f"{MESH}/dataplanes") == {"billing-1"}
                and node.names("/meshes") == {"default"}
            ),
        )
        until("it is mirrored", lambda: kube.names(f"{KUMA}/dataplanes") == {"billing-1"})
        assert node("GET", f"{MESH}/secrets/default.ca-builtin-cert-ca")["data"] == ca

    def a_zone_with_a_global_mirrors_what_that_sends(self) -> None:
        cluster = self.cluster
        kube = self.kube
        for member in (self.node, *self.others):
            member.kill()
        top = Node(
            cluster,
            3,
            RAFT_NEW_CLUSTER="true",
            MODE="global",
            MULTIZONE_GLOBAL_KDS_GRPC_PORT=7035,
            MULTIZONE_GLOBAL_KDS_TLS_ENABLED="false",
        )
        top.start()
        policy = {"type": "MeshTimeout", "mesh": "all", "name": "shared", "spec": timeout("9s")}
        top(
            "PUT",
            "/meshes/all",
            {"type": "Mesh", "name": "all", "skipCreatingInitialPolicies": ["*"], **MTLS},
        )
        top("PUT", "/meshes/all/meshtimeouts/shared", policy)
        synced = {
            "MULTIZONE_ZONE_NAME": "east",
            "MULTIZONE_ZONE_GLOBAL_ADDRESS": "grpc://127.0.0.1:7035",
        }
        Node(
            cluster,
            4,
            RAFT_NEW_CLUSTER="true",
            RUNTIME_KUBERNETES_ADMISSION_SERVER_PORT=7004,
            **synced,
        ).start()

        def copies() -> list[str]:
            return [
                name
                for name in kube.names(f"{KUMA}/namespaces/{SYSTEM}/meshtimeouts")
                if name.startswith("shared-")
            ]

        until(
            "the Mesh and its policy are mirrored",
            lambda: "all" in kube.names(f"{KUMA}/meshes") and copies(),
        )
        assert kube.names(SECRETS) <= {"admin-user-token", "ikada-control-plane-join"}
        kube.add_namespace("shop", {"kuma.io/sidecar-injection": "enabled", "kuma.io/mesh": "all"})
        until(
            "the webhooks answer",
            lambda: kube(
                "POST",
                TIMEOUTS,
                custom("MeshTimeout", "local", timeout("1s"), labels={"kuma.io/mesh": "all"}),
            ),
        )
        kube.expect_refusal("GLOBAL", "POST", f"{KUMA}/meshes", custom("Mesh", "own", {}))
        kube("POST", f"{SHOP}/pods", pod("web-1", "web"))
        kube.set_status("shop", "web-1", "10.90.1.2", is_ready=True)
        until(
            "the global has the Pod and the policy",
            lambda: (
                top.names("/meshes/all/dataplanes")
                and len(top.names("/meshes/all/meshtimeouts")) == 2
            ),
        )
        top("DELETE", "/meshes/all/meshtimeouts/shared")
        until("the copy is deleted", lambda: not copies())
        self.there_are_only_watches_at_rest()


def main(cluster: Cluster, is_short: bool) -> None:
    zone = Zone(cluster)
    steps = [
        (zone.kumas_mesh_and_ca_are_taken_over, True),
        (zone.webhooks_are_registered_with_the_charts_rules, True),
        (zone.defaults_are_custom_resources, True),
        (zone.a_mesh_can_be_applied_with_its_secrets_and_policies, True),
        (zone.a_refusal_is_an_event_and_a_status_and_the_last_good_version_stays, True),
        (zone.pods_are_injected_and_become_dataplanes, True),
        (zone.a_pod_does_not_replace_a_machine, True),
        (zone.a_refused_pod_loses_its_dataplane_when_it_terminates, True),
        (zone.a_gateway_instance_says_that_gateways_are_off, True),
        (zone.kubectl_makes_the_switch_of_a_rotation, True),
        (zone.there_are_only_watches_at_rest, True),
        (zone.a_new_leader_deletes_what_is_gone_and_rewrites_nothing, False),
        (zone.webhooks_answer_without_a_quorum_and_another_leader_goes_on, False),
        (zone.a_leader_that_alone_cannot_reach_the_api_server_hands_over, False),
        (zone.webhooks_can_require_a_client_certificate, False),
        (zone.machines_change_while_the_api_server_is_down, True),
        (zone.the_mirror_catches_up_when_it_is_back, False),
        (zone.another_cluster_changes_nothing_until_it_is_confirmed, False),
        (zone.a_zone_with_a_global_mirrors_what_that_sends, False),
    ]
    for step, is_in_short in steps:
        if is_in_short or not is_short:
            began = time.monotonic()
            step()
            print(
                f"ok  {step.__name__.replace('_', ' ')} ({time.monotonic() - began:.1f} s)",
                flush=True,
            )


if __name__ == "__main__":
    if sys.argv[1:] not in ([], ["--short"]):
        sys.exit(__doc__)
    main(enter(), is_short=bool(sys.argv[1:]))
