"""A zone does not act on what its store lacks until it has read its cluster and its global."""

import base64
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.system.harness import (
    Json,
    Kubernetes,
    Node,
    dataplane,
    free_port,
    resource,
    run,
    wait_for_success,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.kubernetes import ApiClient

from .control_plane import ACCOUNT, KubernetesNode, install_crds_and_roles
from .objects import CORE, KUMA, SYSTEM, add_namespace, add_service, custom

pytestmark = pytest.mark.sandbox

MESH = "/meshes/default"
BINDINGS = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings"
# A sync or a write of the mirror that was not withheld would happen within this time.
QUIET_SECONDS = 3


def identity_spec(name: str) -> Json:
    return {
        "selector": {"dataplane": {"matchLabels": {"app": name}}},
        "spiffeID": {"trustDomain": f"{name}.example"},
        "provider": {"type": "Bundled", "bundled": {"autogenerate": {"enabled": True}}},
    }


def trust_spec(name: str, ca: str) -> Json:
    return {"trustDomain": f"{name}.example", "caBundles": [{"type": "Pem", "pem": {"value": ca}}]}


def zone_object(kind: str, name: str, spec: Json) -> Json:
    return custom(kind, name, spec, namespace=SYSTEM, labels={"kuma.io/origin": "zone"})


def create_ca(folder: Path, name: str) -> str:
    cert = folder / f"{name}-root-ca"
    key = folder / f"{name}-private-key"
    arguments = f"""req -x509 -newkey rsa:2048 -nodes -days 3650 -subj /CN={name}
        -addext keyUsage=critical,keyCertSign -addext subjectAltName=URI:spiffe://{name}.example"""
    run("openssl", *arguments.split(), "-out", cert, "-keyout", key)
    return cert.read_text()


def add_kumas_secrets(api: ApiClient, folder: Path, name: str) -> None:
    for file in (folder / f"{name}-root-ca", folder / f"{name}-private-key"):
        secret = {
            "metadata": {"name": file.name, "labels": {"kuma.io/mesh": "default"}},
            "type": "system.kuma.io/secret",
            "data": {"value": base64.b64encode(file.read_bytes()).decode()},
        }
        api.post(f"{CORE}/namespaces/{SYSTEM}/secrets", secret)


def signing_ca(node: Node, name: str) -> str:
    identities = node.get(f"{MESH}/meshidentities")["items"]
    (identity,) = (one for one in identities if one["name"].startswith(name))
    return str(identity.get("status", {}).get("inUse", {}).get("ca", ""))


def add_machine(node: Node, name: str) -> None:
    inbounds = [{"port": 80, "tags": {"kuma.io/service": name}}]
    node.fetch(f"{MESH}/dataplanes/{name}", "PUT", dataplane(name, "10.91.0.1", inbounds))


@contextmanager
def lists_forbidden(api: ApiClient) -> Iterator[None]:
    bindings = [
        binding | {"metadata": {"name": binding["metadata"]["name"]}}
        for binding in api.get(BINDINGS)["items"]
        if any(subject["name"] == ACCOUNT for subject in binding.get("subjects", []))
    ]
    for binding in bindings:
        api.delete(f"{BINDINGS}/{binding['metadata']['name']}")
    yield
    for binding in bindings:
        api.post(BINDINGS, binding)


@pytest.fixture(scope="module")
def global_cp(kubernetes: Kubernetes) -> Node:
    return Node(
        kubernetes.folder,
        "global",
        MODE="global",
        MULTIZONE_GLOBAL_KDS_AUTH_TYPE="none",
        DEFAULTS_SKIP_MESH_CREATION="true",
        MULTIZONE_GLOBAL_KDS_TLS_ENABLED="false",
    )


@pytest.fixture(scope="module")
def node(kubernetes: Kubernetes, global_cp: Node) -> KubernetesNode:
    """Its global has started, and it has not."""
    install_crds_and_roles(kubernetes)
    add_namespace(kubernetes.api, "shop", {"kuma.io/sidecar-injection": "enabled"})
    add_service(kubernetes.api, "shop", "web")
    kds_port = free_port()
    global_cp.set(MULTIZONE_GLOBAL_KDS_GRPC_PORT=kds_port)
    global_cp.start()
    global_cp.apply({"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"}})
    global_cp.apply(*(resource("MeshIdentity", it, identity_spec(it)) for it in ("main", "new")))
    return KubernetesNode(
        kubernetes,
        MULTIZONE_ZONE_NAME="east",
        MULTIZONE_ZONE_GLOBAL_ADDRESS=f"grpc://127.0.0.1:{kds_port}",
        RUNTIME_KUBERNETES_ADMISSION_SERVER_URL="",
    )


@pytest.mark.scenario
class TestCompleteStore:
    def test_a_new_zone_only_receives_until_it_has_listed(self, api, node, global_cp, folder):
        create_ca(folder, "main")
        add_kumas_secrets(api, folder, "main")
        with lists_forbidden(api):
            node.start()
            wait_until(lambda: node.names(f"{MESH}/meshidentities"))
            add_machine(node, "early")
            time.sleep(QUIET_SECONDS)

            assert not global_cp.get(f"{MESH}/dataplanes")["items"]
            assert not any("root-ca" in name for name in node.names(f"{MESH}/secrets"))
            assert any("sends nothing until" in one["message"] for one in node.findings())

        wait_until(lambda: "early" in global_cp.fetch(f"{MESH}/dataplanes"))

    def test_an_identity_of_the_global_signs_with_kumas_ca(self, node, folder):
        wait_until_equal(lambda: signing_ca(node, "main"), (folder / "main-root-ca").read_text())

    def test_an_identity_that_kuma_never_had_gets_a_ca(self, node):
        wait_until(lambda: signing_ca(node, "new"))

    def test_a_second_ca_stays_until_its_key_is_deleted(self, kubernetes, api, node, folder):
        kumas = create_ca(folder, "old")
        node.stop()
        kubernetes.apply(
            zone_object("MeshIdentity", "old", identity_spec("old")),
            zone_object("MeshTrust", "old", trust_spec("old", kumas)),
        )
        node.start()
        wait_until(lambda: f"old.{SYSTEM}" in node.names(f"{MESH}/meshidentities"))
        second = wait_until(lambda: signing_ca(node, "old"))
        add_kumas_secrets(api, folder, "old")
        wait_until(lambda: "old-private-key" in node.names(f"{MESH}/secrets"))
        trust = f"{MESH}/meshtrusts/old.{SYSTEM}"
        assert node.get(trust)["spec"] == trust_spec("old", kumas)
        before = node.get(trust)
        time.sleep(QUIET_SECONDS)
        assert node.get(trust) == before
        assert signing_ca(node, "old") == second

        kubernetes.apply(zone_object("MeshTrust", "second", trust_spec("old", second)))
        node.ctl("delete", "secret", f"old.{SYSTEM}-private-key")

        wait_until_equal(lambda: signing_ca(node, "old"), kumas)

    def test_a_store_that_was_complete_syncs_without_its_cluster(self, api, node, global_cp):
        with lists_forbidden(api):
            node.restart()
            add_machine(node, "billing")
            wait_until(lambda: "billing" in global_cp.fetch(f"{MESH}/dataplanes"))

    def test_an_empty_store_deletes_no_mirrored_object(self, api, node, global_cp):
        wait_until_equal(lambda: len(api.names(f"{KUMA}/dataplanes")), 2)
        node.stop()
        global_cp.stop()
        shutil.rmtree(node.data)

        node.start()
        wait_until(lambda: "Refused" in str(api.get(f"{KUMA}/meshidentities")))
        time.sleep(QUIET_SECONDS)

        assert api.names(f"{KUMA}/meshes") == {"default"}
        assert len(api.names(f"{KUMA}/dataplanes")) == 2

    def test_it_deletes_them_when_it_is_complete(self, api, node, global_cp):
        global_cp.start()
        wait_for_success(lambda: global_cp.ctl("delete", "zone", "east"), "the name is free")
        wait_until_equal(lambda: api.names(f"{KUMA}/dataplanes"), set())
        assert api.names(f"{KUMA}/meshes") == {"default"}
