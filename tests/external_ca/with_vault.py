"""The scenarios with Vault."""

import base64
import json
import os
import re
import shutil
import textwrap
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from bed import ENVOY, PORTS, PROGRAMS, Json, Node, Process, http, resource, run, secret, until
from mesh import (
    ALLOW,
    Traffic,
    expect,
    expect_no_leak,
    failing,
    mesh_with,
    new_node,
    rejection,
    rotate,
    shown_by,
    sidecar,
    start,
)
from monitoring import ROOT as REPOSITORY
from vault import PROGRAM, ROLE, Vault

IN_SECRET = {"token": {"secret": "vault-token"}}
INTERMEDIATE = "Ikada"
ROOT = "Vault root"
BUILTIN = "Kuma"


def begin(folder: Path, **settings: object) -> tuple[Vault, Node]:
    vault = Vault(folder)
    node = new_node(folder, **settings)
    node.start()
    vault.set_up()
    return vault, node


def rotations(folder: Path) -> Iterator[str]:
    vault, node = begin(folder)
    token = {"token": {"inlineString": vault.token()}}
    vault.credentials.append("hvs.not-a-token")
    for backend, reason in [
        (vault.backend({"token": {"inlineString": "hvs.not-a-token"}}), "permission denied"),
        (vault.backend(token, role="missing"), "unknown role"),
        (vault.backend({"token": {"file": "/etc/hostname"}}), "externalCa."),
    ]:
        text = rejection(node, backend)
        expect(
            reason in text and "hvs." not in text,
            f"the rejection says {reason!r}, and has no token: {text}",
        )
    yield "a backend that cannot issue is rejected with the reason"

    traffic = start(node)
    rotate(node, vault.backend(token))
    yield traffic.step("builtin to Vault", issuer=ROOT)
    rotate(node, vault.backend(vault.app_role(), intermediate="7d"))
    yield traffic.step("Vault to an intermediate", issuer=INTERMEDIATE, root=ROOT)
    expect_no_leak([node], vault.credentials)
    rotate(node)
    yield traffic.step("the intermediate to builtin", issuer=BUILTIN)
    expect_no_leak([node], vault.credentials)
    yield "no credential is in an answer, a log or the history"


def outage(vault: Vault, node: Node, seconds: int = 20) -> str:
    """Counts the calls to a sealed Vault. A slow machine makes fewer."""
    began = time.monotonic()
    before = vault.relay.count()
    until(
        "check reports the outage",
        lambda: not any("sealed" in message for message in failing(node)),
    )
    time.sleep(max(0, began + seconds - time.monotonic()))
    calls = vault.relay.count() - before
    lasted = time.monotonic() - began
    expect(calls <= 10 + lasted, f"the calls back off, but there were {calls} in {lasted:.0f} s")
    return f"{calls} calls to a sealed Vault in {lasted:.0f} s"


def direct(folder: Path) -> Iterator[str]:
    vault, node = begin(folder)
    node.apply(secret("vault-token", token := vault.token()))
    vault.call("pki/roles/named", ROLE | {"allowed_domains": "mesh", "allow_subdomains": True})
    backend = vault.backend(
        IN_SECRET, role="named", commonName='{{ tag "kuma.io/service" | replace "e" "3" }}.mesh'
    )
    traffic = start(
        node, backend | {"dpCert": {"rotation": {"expiration": "5m"}, "requestTimeout": "100s"}}
    )
    expect("w3b.mesh" in shown_by(traffic.web).subject, "the common name follows the template")
    yield traffic.step("Vault issues, with a common name", issuer=ROOT)

    vault.relay.issues.clear()
    asked = vault.relay.count("/issue/")
    slow = sidecar(node, "slow", 4)
    slow.launch()
    until("Vault is asked for the new proxy", lambda: vault.relay.count("/issue/") == asked)
    timeout = {"to": [{"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": "17s"}}]}
    node.apply(resource("MeshTimeout", "meanwhile", timeout))
    until(
        "Envoy has a later change",
        lambda: '"17s"' not in http(f"{node.api}/meshes/default/dataplanes/client/xds"),
    )
    expect(not failing(node), "the change has arrived while the call to Vault was still open")
    vault.relay.issues.set()
    slow.wait()
    yield traffic.step("a CA that does not answer delays no other change")

    vault.seal()
    slow.stop()
    (late := sidecar(node, "late", 5)).launch()
    yield traffic.step(outage(vault, node))
    vault.unseal()
    late.wait()
    late.stop()
    until("check is content", lambda: failing(node))
    yield traffic.step("a proxy that has waited gets its certificate")

    vault.call("auth/token/revoke", {"token": token})
    until(
        "check reports the token",
        lambda: not any("403" in message and "expires in" in message for message in failing(node)),
    )
    node.apply(secret("vault-token", vault.token()))
    until("check is content", lambda: failing(node))
    yield traffic.step(
        "a revoked token is reported with the time left, and its Secret is read again"
    )

    vault.new_root("Second root")
    yield traffic.step("the root changes in Vault", issuer="Second root")
    expect_no_leak([node], vault.credentials)


def intermediate(folder: Path) -> Iterator[str]:
    vault, first = begin(folder)
    token = first.ctl("cluster", "join-token", "create", "--uses=2").strip()
    nodes = [first]
    for name in ("cp-2", "cp-3"):
        nodes.append(
            new_node(
                folder,
                name,
                RAFT_NEW_CLUSTER="",
                RAFT_JOIN_ADDRESSES=f"127.0.0.1:{first.peer_port}",
                RAFT_JOIN_TOKEN=token,
            )
        )
        nodes[-1].start()
    until("three nodes vote", lambda: first.get("/cluster")["health"]["voters"] - 3)
    vault_backend = vault.backend(vault.app_role(), intermediate="1h")
    serving = nodes[1]
    traffic = start(serving, vault_backend, lifetime="20s")
    traffic.wait_for_renewal()
    signed = vault.relay.count("sign-intermediate")
    expect(
        (signed, vault.relay.count("/issue/")) == (2, 0),
        f"Vault has signed a trial and one intermediate, but there were {signed}",
    )
    yield traffic.step("three nodes share one intermediate", issuer=INTERMEDIATE, root=ROOT)

    vault.seal()
    counted = outage(vault, serving)
    (late := sidecar(serving, "late", 5)).launch()
    late.wait()
    late.stop()
    yield traffic.step(f"{counted}, while a new proxy starts")
    leader = next(
        node for node in nodes if (status := node.get("/cluster"))["node"] == status["leader"]
    )
    expect(leader is not serving, "the proxies' node does not lead")
    leader.kill()
    nodes.remove(leader)
    traffic.wait_for_renewal()
    yield traffic.step("the leader dies, and certificates are renewed without Vault")
    logins = vault.relay.count("lookup-self")
    vault.unseal()
    until(
        "the new leader has a token",
        lambda: vault.relay.count("lookup-self") == logins or failing(serving),
    )
    expect(
        vault.relay.count("sign-intermediate") == signed, "the new leader keeps the intermediate"
    )

    logins = vault.relay.count("/login")
    vault.call("sys/leases/revoke-prefix/auth/approle/login", {})
    until("the leader logs in again", lambda: vault.relay.count("/login") == logins)
    vault.new_root("Second root")
    yield traffic.step(
        "the token is revoked, and the root changes in Vault",
        issuer=INTERMEDIATE,
        root="Second root",
    )
    expect(vault.relay.count("/login") == logins + 1, "one login has replaced the revoked token")
    expect_no_leak(nodes, vault.credentials)


def identity(folder: Path) -> Iterator[str]:
    vault, node = begin(folder)
    node.apply(
        mesh_with({"type": "builtin"}) | {"meshServices": {"mode": "Exclusive"}},
        ALLOW,
        secret("vault-token", vault.token()),
    )
    allow = {
        "rules": [
            {
                "default": {
                    "allow": [
                        {"spiffeID": {"type": "Prefix", "value": "spiffe://apps.example.org"}}
                    ]
                }
            }
        ]
    }
    node.apply(resource("MeshTrafficPermission", "apps", allow))
    node.ctl("delete", "meshretry", "mesh-retry-all-default")
    traffic = Traffic(
        node, node, {"backendRef": {"kind": "MeshService", "name": "web", "port": 80}}
    )
    for backend, issuer in [
        (vault.backend(IN_SECRET), ROOT),
        (vault.backend(vault.app_role(), intermediate="1d"), INTERMEDIATE),
    ]:
        provider = {
            "type": "Extension",
            "extension": {"name": "vault", "config": backend["conf"] | {"expiry": "30s"}},
        }
        names = {"trustDomain": "apps.example.org", "path": '/app/{{ label "app" }}'}
        node.apply(
            resource(
                "MeshIdentity",
                "apps",
                {
                    "selector": {"dataplane": {"matchLabels": {}}},
                    "spiffeID": names,
                    "provider": provider,
                },
            )
        )
        yield traffic.step(
            f"a MeshIdentity's certificates come from {issuer}", issuer=issuer, root=ROOT
        )
        (folder / "web.pem").write_text(shown_by(traffic.web).pem)
        expect(
            "spiffe://apps.example.org/app/web"
            in run("openssl", "x509", "-text", "-in", folder / "web.pem"),
            "the proxy has its SPIFFE ID",
        )
    expect_no_leak([node], vault.credentials)


def zones(folder: Path) -> Iterator[str]:
    port = next(PORTS)
    vault, top = begin(
        folder,
        MODE="global",
        MULTIZONE_GLOBAL_KDS_GRPC_PORT=port,
        MULTIZONE_GLOBAL_KDS_ZONE_INSIGHT_FLUSH_INTERVAL="1s",
    )
    top.apply(mesh_with({"type": "builtin"}), ALLOW, secret("vault-token", vault.token()))
    top.ctl("delete", "meshretry", "mesh-retry-all-default")
    west, east = (new_node(folder, name, MULTIZONE_ZONE_NAME=name) for name in ("west", "east"))
    for zone in (west, east):
        (token := zone.home / "token").write_text(
            top.ctl("generate", "zone-token", "--zone", zone.name, "--scope=cp", "--valid-for=24h")
        )
        zone.set(
            MULTIZONE_ZONE_GLOBAL_ADDRESS=f"grpcs://127.0.0.1:{port}",
            MULTIZONE_ZONE_KDS_ROOT_CA_FILE=top.ca,
            MULTIZONE_ZONE_KDS_AUTH_TOKEN_PATH=token,
        )
        zone.start()
    until(
        "the zones have the mesh",
        lambda: [zone.get("/meshes/default/secrets/vault-token") for zone in (west, east)] and None,
    )

    flags = (
        "--proxy-type=ingress",
        "--dataplane-file=ingress.json",
        "--dataplane-token-file=token",
        f"--readiness-port={next(PORTS)}",
    )
    ingress = Process(
        folder,
        "ingress",
        PROGRAMS / "ikada-dp",
        "run",
        "--binary-path",
        ENVOY,
        "--concurrency=1",
        *flags,
    )
    ingress.env = {
        "KUMA_CONTROL_PLANE_URL": f"https://127.0.0.1:{west.dp_port}",
        "KUMA_CONTROL_PLANE_CA_CERT_FILE": str(west.ca),
    }
    networking = {
        "address": "127.0.0.9",
        "port": 10001,
        "advertisedAddress": "127.0.0.9",
        "advertisedPort": 10001,
    }
    (ingress.home / "ingress.json").write_text(
        json.dumps({"type": "ZoneIngress", "name": "ingress", "networking": networking})
    )
    (ingress.home / "token").write_text(
        top.ctl("generate", "zone-token", "--zone=west", "--scope=ingress", "--valid-for=24h")
    )
    ingress.launch()
    traffic = Traffic(west, east)

    rotate(top, vault.backend(IN_SECRET, intermediate="7d"))
    yield traffic.step("builtin to an intermediate, across zones", issuer=INTERMEDIATE, root=ROOT)
    expect(
        "west" in shown_by(traffic.web).issuer and "east" in shown_by(traffic.client).issuer,
        "each zone has its own intermediate",
    )
    vault.new_root("Second root")
    yield traffic.step("the root changes in Vault", issuer=INTERMEDIATE, root="Second root")
    rotate(top, vault.backend(vault.app_role()))
    yield traffic.step("the intermediate to Vault", issuer="Second root")
    expect_no_leak([top], vault.credentials)
    rotate(top)
    yield traffic.step("Vault to builtin", issuer=BUILTIN)


class TokenReview(BaseHTTPRequestHandler):
    """Stands in for Kubernetes, which Vault asks whose token it has got."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        body = json.dumps(
            {
                "status": {
                    "authenticated": True,
                    "user": {"username": "system:serviceaccount:ikada:cp", "uid": "1"},
                }
            }
        ).encode()
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def service_account(vault: Vault) -> Json:
    threading.Thread(
        target=HTTPServer(("127.0.0.1", port := next(PORTS)), TokenReview).serve_forever,
        daemon=True,
    ).start()
    vault.call("sys/auth/cluster-1", {"type": "kubernetes"})
    vault.call(
        "auth/cluster-1/config",
        {"kubernetes_host": f"http://127.0.0.1:{port}", "disable_local_ca_jwt": True},
    )
    vault.call(
        "auth/cluster-1/role/cp",
        {
            "bound_service_account_names": "cp",
            "bound_service_account_namespaces": "ikada",
            "token_policies": "ikada",
        },
    )
    claims = {
        "kubernetes.io": {"namespace": "ikada", "serviceaccount": {"name": "cp", "uid": "1"}},
        "iat": int(time.time()),
        "exp": int(time.time()) + 3600,
    }
    vault.credentials.append(
        ".".join(
            base64.urlsafe_b64encode(json.dumps(part).encode()).decode().rstrip("=")
            for part in ({"alg": "RS256"}, claims, "s")
        )
    )
    (file := Path("/var/run/secrets/kubernetes.io/serviceaccount/token")).parent.mkdir(parents=True)
    file.write_text(vault.credentials[-1])
    return {"kubernetes": {"role": "cp", "path": "cluster-1"}}


def logins(folder: Path) -> Iterator[str]:
    vault = Vault(folder)
    files = folder / "credentials"
    node = new_node(
        folder,
        EXTERNAL_CA_CREDENTIALS_DIR=files,
        EXTERNAL_CA_ALLOWED_ADDRESSES=f"{vault.address},{vault.relay.address}",
    )
    files.mkdir()
    node.start()
    vault.set_up()

    def use(backend: Json) -> None:
        http(f"{node.api}/meshes/default", "PUT", mesh_with(backend))

    key = (
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:P-256",
        "-nodes",
        "-keyout",
        files / "key.pem",
    )
    run(
        "openssl",
        "req",
        "-x509",
        *key,
        "-subj=/CN=cp",
        "-addext=basicConstraints=critical,CA:FALSE",
        "-out",
        files / "cert.pem",
    )
    vault.call("sys/auth/cert", {"type": "cert"})
    vault.call(
        "auth/cert/certs/cp",
        {"certificate": (files / "cert.pem").read_text(), "token_policies": "ikada"},
    )
    by_certificate = {
        "tls": {
            "clientCert": {"file": f"{files}/cert.pem"},
            "clientKey": {"inlineString": (files / "key.pem").read_text()},
        }
    }
    vault.credentials.append((files / "key.pem").read_text().splitlines()[1])
    trusted = {"caCert": {"file": str(shutil.copy(vault.ca, files))}}
    use(
        vault.backend(
            by_certificate, address=vault.address, tls=trusted | {"serverName": "localhost"}
        )
    )
    for tls in (trusted | {"serverName": "other.test"}, {"caCert": {"file": f"{files}/cert.pem"}}):
        text = rejection(node, vault.backend(by_certificate, address=vault.address, tls=tls))
        expect("invalid peer certificate" in text, f"Vault's certificate is verified: {text}")
    expect_no_leak([node], vault.credentials)
    yield "a client certificate logs in, and Vault's name and CA are verified"

    by_account = service_account(vault)
    use(vault.backend(by_account))
    text = rejection(
        node, vault.backend(by_account, address=f"http://localhost:{vault.relay.server_port}")
    )
    expect(
        "externalCa.allowedAddresses" in text,
        f"the node's token goes only to allowed addresses: {text}",
    )
    yield "a service account logs in, only at an allowed address"

    (files / "token").write_text(token := vault.token(period="8s"))
    use(vault.backend({"token": {"file": f"{files}/token"}}))
    until("the token has outlived its period", lambda: vault.relay.count("renew-self") < 3)
    vault.call("auth/token/revoke", {"token": token})
    until("check reports the token", lambda: not failing(node))
    (files / "token").write_text(vault.token())
    until("check is content", lambda: failing(node))
    yield "a token renews itself, and its file is read again"

    use(vault.backend({"token": {"inlineString": vault.token(ttl="20s", renewable=False)}}))
    until(
        "check announces the token's end",
        lambda: not any("cannot be extended" in message for message in failing(node)),
    )
    yield "a given token that cannot be extended is reported before it expires"

    before = vault.relay.count("approle/login")
    use(vault.backend(vault.app_role(token_ttl="8s", token_max_ttl="12s"), intermediate="10s"))
    until(
        "the node has logged in again twice",
        lambda: vault.relay.count("approle/login") < before + 4,
    )
    expect(
        not failing(node) and vault.relay.count("sign-intermediate") > 3,
        "the intermediate is renewed with each token",
    )
    expect_no_leak([node], vault.credentials)
    yield "a token that cannot be extended is replaced, and the intermediate is renewed"


def manual(folder: Path) -> Iterator[str]:
    vault, node = begin(folder, API_SERVER_HTTP_PORT=5681)
    node.api = "http://127.0.0.1:5681"
    traffic = start(node)
    blocks = re.findall(
        r"```sh\n(.*?)```", (REPOSITORY / "docs/mesh/external-ca.md").read_text(), re.DOTALL
    )
    env = {
        "PATH": f"{PROGRAMS}:{Path(PROGRAM).parent}:{os.environ['PATH']}",
        "VAULT_ADDR": vault.address,
        "VAULT_CACERT": str(vault.ca),
    }
    run(
        "env",
        "-C",
        folder,
        "bash",
        "-ec",
        "".join(map(textwrap.dedent, blocks)),
        env=env | {"VAULT_TOKEN": "root"},
    )
    yield traffic.step("the commands of the manual work", issuer=INTERMEDIATE, root=ROOT)


SCENARIOS = {
    scenario.__name__: scenario
    for scenario in (rotations, direct, intermediate, identity, zones, logins, manual)
}
