"""Stock kumactl against Ikada."""

import pytest

from tests.system.harness import (
    HUB,
    KUMA_DEFAULT_MESH,
    Failure,
    Node,
    free_port,
    resource,
    wait_until_equal,
)

from .kuma_node import KumaNode
from .kumactl import StockKumactl
from .vm_calls import as_denied, wait_for_calls
from .vm_zone import VmZone, mesh_without_retries, permission

pytestmark = pytest.mark.sandbox
HTTPS_PORT = 5682


@pytest.fixture(scope="module")
def node(hub, folder):
    started = Node(
        folder,
        API_SERVER_HTTPS_ENABLED="true",
        API_SERVER_HTTPS_PORT=HTTPS_PORT,
        **KUMA_DEFAULT_MESH,
        XDS_SERVER_DATAPLANE_STATUS_FLUSH_INTERVAL="1s",
    )
    started.start()
    return started


@pytest.fixture(scope="module")
def kumactl(node):
    configured = StockKumactl(node)
    configured.apply(mesh_without_retries("Everywhere"), permission())
    return configured


@pytest.fixture(scope="module")
def zone(node, kumactl):
    started = VmZone(node)
    started.start_web()
    wait_for_calls([started.start_gateway(started.by_tag)])
    wait_until_equal(lambda: kumactl.run("inspect dataplanes").count("Online"), 2)
    return started


def timeout_policy(idle):
    to = [{"targetRef": {"kind": "Mesh"}, "default": {"idleTimeout": idle}}]
    return resource("MeshTimeout", "idle", {"to": to})


def test_a_policy_is_created_updated_and_deleted(kumactl):
    for idle in ("17s", "18s"):
        kumactl.apply(timeout_policy(idle))
        assert kumactl.json("get meshtimeout idle")["spec"] == timeout_policy(idle)["spec"]

    kumactl.run("delete meshtimeout idle")

    with pytest.raises(Failure, match="No resources found"):
        kumactl.run("get meshtimeout idle")


def test_a_rejection_names_its_reason(kumactl):
    with pytest.raises(Failure, match=r"(?i)mesh.*absent"):
        kumactl.apply(timeout_policy("1s") | {"mesh": "absent"})


def test_a_list_has_pages(kumactl):
    everything = kumactl.json("get meshtimeouts")["items"]

    page = kumactl.json("get meshtimeouts --size=1 --offset=1")

    assert page["items"] == [everything[1]]


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("get meshes", "default"),
        ("get dataplanes", "kuma.io/service=web-default"),
        ("get meshservices", "web-default"),
        ("get secrets", "dataplane-token-signing-key-default-1"),
        ("get global-secrets", "user-token-signing-key-1"),
        ("inspect meshes", "default"),
        ("inspect services", "web-default"),
        ("inspect dataplanes --gateway", "edge-default"),
        ("inspect dataplane web-default", "MeshTrafficPermission"),
        ("inspect dataplane web-default --type=config", "envoy.config.listener.v3.Listener"),
        ("inspect dataplane web-default --type=config-dump", "BootstrapConfigDump"),
        ("inspect dataplane web-default --type=stats", "server.live: 1"),
        ("inspect dataplane edge-default --type=clusters", "web-default"),
        ("inspect dataplane edge-default", "MESHGATEWAY"),
        ("inspect meshgateway edge", "edge-default"),
        ("inspect meshtrafficpermission clients", "web-default"),
    ],
)
def test_a_command_shows_the_running_mesh(kumactl, zone, command, expected):
    assert expected in kumactl.run(command)


def test_a_generated_token_starts_a_proxy_whose_calls_follow_the_policies(kumactl, zone):
    calls = zone.new_client("guest", zone.by_reference)
    token = kumactl.run("generate dataplane-token --tag=kuma.io/service=guest --valid-for=1h")
    calls[0].client.token.write_text(token)
    zone.launch(calls[0].client)

    kumactl.apply(permission("guest") | {"name": "guests"})
    wait_for_calls(calls)

    kumactl.run("delete meshtrafficpermission guests")
    wait_for_calls(as_denied(calls))


def test_only_the_user_token_of_an_administrator_reads_secrets(node, kumactl):
    def log_in(group):
        token = kumactl.run(f"generate user-token --name=ann --group={group} --valid-for=1h")
        address = [f"--address=https://{HUB}:{HTTPS_PORT}", f"--ca-cert-file={node.ca}"]
        return StockKumactl(node, *address, "--auth-type=tokens", f"--auth-conf=token={token}")

    administrator = log_in("mesh-system:admin")
    developer = log_in("developers")

    assert administrator.json("get secrets")["items"]
    with pytest.raises(Failure, match=r"(?i)access denied"):
        developer.run("get secrets")


def test_an_export_reads_every_kind(kumactl, zone):
    exported = kumactl.run("export --profile=all --include-admin")

    for kind in ("Mesh", "Secret", "Dataplane", "MeshService", "MeshGateway", "MeshHTTPRoute"):
        assert f"\ntype: {kind}\n" in exported


@pytest.mark.parametrize("global_type", [Node, KumaNode])
def test_a_global_accepts_the_export_for_federation(folder, kumactl, zone, global_type):
    target = global_type(
        folder,
        global_type.__name__.lower(),
        MODE="global",
        MULTIZONE_GLOBAL_KDS_GRPC_PORT=free_port(),
    )
    target.start()
    on_global = StockKumactl(target)

    exported = kumactl.run("export --profile=federation-with-policies")
    on_global.run("apply -f -", stdin=exported)

    ca = "get secret default.ca-builtin-cert-ca"
    assert on_global.json(ca)["data"] == kumactl.json(ca)["data"]
    assert on_global.json("get meshtrafficpermission clients")["spec"] == permission()["spec"]
