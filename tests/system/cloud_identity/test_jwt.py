"""Proxies that join with the tokens of an issuer."""

import json
from pathlib import Path

import pytest

from tests.system.harness import (
    IS_CA,
    PROGRAMS,
    fetch,
    free_port,
    installed_mesh,
    new_certificate,
    run,
    secret,
    wait_until,
    wait_until_equal,
)

from .issuer import AUDIENCE, Issuer, claims_of
from .machines import ControlPlane, join, new_proxy

pytestmark = [pytest.mark.sandbox, pytest.mark.short]
FOR_THIS_ZONE = f"--identity-audience={AUDIENCE}"


@pytest.fixture(scope="module")
def issuer(folder: Path) -> Issuer:
    return Issuer(folder)


@pytest.fixture(scope="module")
def cp(folder: Path, issuer: Issuer) -> ControlPlane:
    rule = {"claims": {"vm.project": "shop"}, "mesh": "default", "service": "{vm.group}"}
    of_sidecars = {"issuer": issuer.url, "audience": AUDIENCE, "rules": [rule]}
    of_ingresses = {
        "issuer": "edge",
        "jwksUri": f"{issuer.url}/keys",
        "audience": AUDIENCE,
        "rules": [{"claims": {"sub": "vm-*"}, "type": "ingress"}],
    }
    authn = {
        "jwt": {"issuers": [of_sidecars, of_ingresses]},
        "login": {"tokenLifetime": "8s", "freeLabels": ["version"]},
    }
    config = {"dpServer": {"authn": authn}}
    started = ControlPlane(folder, "cp", config, XDS_SERVER_DATAPLANE_STATUS_FLUSH_INTERVAL="1s")
    started.start()
    return started


@pytest.fixture(scope="module")
def from_file(folder: Path, issuer: Issuer) -> list[str]:
    """The flags with which a proxy of the service `client` reads its JWT from a file."""
    file = folder / "client.jwt"
    file.write_text(issuer.sign("client") + "\n")
    return ["--auth-type=jwt", f"--identity-token-file={file}"]


@pytest.mark.parametrize(
    ("claims", "reason"),
    [
        pytest.param({"aud": "https://west.mesh.test"}, "has the audience", id="audience"),
        pytest.param({"iss": "other"}, "does not list the token's issuer", id="issuer"),
        pytest.param({"vm": {"project": "other"}}, "rules[0] in vm.project", id="project"),
        pytest.param({"exp": 1}, "expired", id="expiry"),
    ],
)
def test_a_wrong_claim_is_denied_and_audited(cp, issuer, claims, reason):
    cp.assert_denies({"jwt": issuer.sign("web", **claims)}, reason)


def test_a_wrong_signature_is_denied_and_audited(cp, issuer):
    content = issuer.sign("db").rpartition(".")[0]
    signature = issuer.sign("web").rpartition(".")[2]
    cp.assert_denies({"jwt": f"{content}.{signature}"}, "signature is wrong")


def test_an_ingress_gets_a_token_of_its_scope(cp, issuer):
    response = cp.log_in({"jwt": issuer.sign("edge", iss="edge")})
    assert response.status == 200, response.text
    assert claims_of(response.json()["token"])["Scope"] == ["ingress"]


@pytest.mark.scenario
class TestLifeOfProxies:
    def test_a_machine_on_google_cloud_joins_and_stores_no_token(self, cp, issuer, folder):
        root = folder / "web-1"
        join(cp, root, "--auth-type=gcp", f"--identity-url={issuer.url}/gcp", FOR_THIS_ZONE)
        stored = {file.name for file in (root / "etc/ikada/dp").iterdir()}
        assert stored == {"web.ca.pem", "web.env", "web.yaml"}

    def test_a_proxy_with_a_token_file_calls_the_machine(self, cp, from_file):
        outbound = {"port": free_port(), "tags": {"kuma.io/service": "web"}}
        client = new_proxy(cp, "client-1", "client", *from_file)
        client.dataplane["labels"] = {"version": "v2"}
        client.dataplane["networking"]["outbound"] = [outbound]
        client.launch()
        wait_until_equal(lambda: fetch(f"http://127.0.0.1:{outbound['port']}"), "hello")

    def test_a_proxy_on_azure_cannot_take_the_tag_of_another_service(self, cp, issuer):
        flags = ["--auth-type=azure", f"--identity-url={issuer.url}/azure", FOR_THIS_ZONE]
        proxy = new_proxy(cp, "azure-1", "web", *flags)
        proxy.launch()
        cp.wait_for_audited_denial(proxy.name, "not allowed with this token")
        proxy.kill()

    def test_a_proxy_on_github_cannot_take_the_label_of_another_service(self, cp, issuer):
        proxy = new_proxy(cp, "github-1", "github", "--auth-type=github", FOR_THIS_ZONE)
        proxy.env["ACTIONS_ID_TOKEN_REQUEST_URL"] = f"{issuer.url}/github?run=1"
        proxy.env["ACTIONS_ID_TOKEN_REQUEST_TOKEN"] = "job"
        proxy.dataplane["labels"] = {"app": "web"}
        proxy.launch()
        cp.wait_for_audited_denial(proxy.name, "its token binds that label")
        proxy.kill()

    def test_a_proxy_sends_its_identity_only_to_a_verified_node(self, cp, folder, from_file):
        other_ca = new_certificate(folder, "other", IS_CA).cert
        errors = {f"--ca-cert-file={other_ca}": "certificate", "--skip-verify": "no --skip-verify"}
        for flag, error in errors.items():
            proxy = new_proxy(cp, "careless", "client", *from_file, "--retry-max-duration=0s", flag)
            proxy.launch()
            assert proxy.child
            assert proxy.child.wait(60) == 1
            assert error in proxy.log.read_text()

    def test_proxies_outlive_a_reload_their_first_tokens_and_a_restart(self, cp, folder):
        run(PROGRAMS / "ikada-dp", "reload", "--work-dir", folder / "web-1/run/ikada-dp-web")
        wait_until(
            lambda: len(cp.audit_records('"allowed"', "vm-client", "proved")) >= 7,
            "the first tokens have expired",
        )
        cp.restart()
        cp.apply(installed_mesh())
        wait_until(
            lambda: all("mTLS" in cp.insight(name) for name in ("web-1", "client-1")),
            "both have a certificate",
        )
        assert "token-expiring" not in cp.ctl("check", "-o", "json", check=False)

    def test_one_revocation_closes_the_streams_and_denies_the_logins_of_a_subject(self, cp, issuer):
        token_id = json.loads(cp.audit_records("vm-client", "proved")[0])["token"]["id"]
        cp.apply(secret("dataplane-token-revocations-default", token_id))
        wait_until(lambda: not cp.is_online("client-1"), "the stream of the client is closed")
        cp.assert_denies({"jwt": issuer.sign("client")}, "is revoked")
        assert cp.is_online("web-1")

    def test_no_log_has_a_token(self, cp):
        assert cp.logs_with("eyJ") == []
