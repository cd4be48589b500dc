"""Proxies on EC2 and ECS that join with their roles, and their services' names in Route 53."""

import hashlib
import json
import ssl
from pathlib import Path

import pytest

from tests.runner import tools
from tests.system.harness import (
    PROGRAMS,
    ROOT,
    Failure,
    Json,
    Server,
    Sidecar,
    fetch,
    ip,
    paused,
    plain_mesh,
    resource,
    run,
    wait_until,
    wait_until_equal,
)
from tests.system.harness.moto import ACCOUNT, Keys

from .aws import NAMESAKE, PARTNER, STRANGER, Aws
from .machines import ControlPlane, join, new_proxy

pytestmark = pytest.mark.sandbox
VPC_ADDRESS = "192.0.2.7"
# The address in records that the control plane has not written.
FOREIGN_ADDRESS = "192.0.2.1"


@pytest.fixture(scope="module")
def aws(folder: Path) -> Aws:
    started = Aws(folder)
    started.start()
    return started


def start_control_plane(aws: Aws, name: str) -> ControlPlane:
    iam = {
        "authorizedAccountIds": [ACCOUNT, NAMESAKE],
        "rolesToAssumeForAccounts": {PARTNER: "reader"},
    }
    node = ControlPlane(
        aws.folder,
        name,
        {"kmesh": {"awsIAM": iam}},
        GENERAL_TLS_NAMES=VPC_ADDRESS,
        DP_SERVER_AUTHN_DP_PROXY_TYPE="aws-iam",
        IPAM_MESH_SERVICE_CIDR="127.4.0.0/16",
        DNS_SERVER_CIDR="127.1.0.0/16",
    )
    node.env |= aws.environment(aws.roles["control-plane"])
    node.start()
    return node


@pytest.fixture(scope="module")
def cp(aws: Aws) -> ControlPlane:
    return start_control_plane(aws, "cp")


def cluster_id(cp: ControlPlane) -> str:
    return str(cp.log_in(None).json()["cluster"])


def fingerprint(cp: ControlPlane) -> str:
    pem = ssl.get_server_certificate(("127.0.0.1", cp.dp_port))
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(pem)).hexdigest()


def audience(cp: ControlPlane) -> str:
    return f"{cluster_id(cp)}/{fingerprint(cp)}"


def check_output(cp: ControlPlane) -> str:
    return cp.ctl("check", check=False)


def example_task(cp: ControlPlane, keys: Keys) -> Sidecar:
    """Returns the sidecar of the example task definition, with this suite's addresses."""
    task = json.loads((ROOT / "deploy/ecs/task-definition.json").read_text())
    container = next(one for one in task["containerDefinitions"] if one["name"] == "ikada-dp")
    # The definition names no address, so the proxy takes the one from which it reaches the node.
    ip(f"address add {VPC_ADDRESS} dev lo")
    flags = [*container["command"][1:], f"--cp-address=https://{VPC_ADDRESS}:{cp.dp_port}"]
    proxy = new_proxy(cp, "task", "", *flags)
    proxy.command.remove("--dataplane-file=dataplane.json")
    proxy.env = {one["name"]: one["value"] for one in container["environment"]} | proxy.env
    proxy.env["AWS_CONTAINER_CREDENTIALS_FULL_URI"] = Server(lambda _: (200, json.dumps(keys))).url
    return proxy


def mesh_service(name: str) -> Json:
    spec = {"selector": {"dataplaneTags": {"a": name}}, "ports": [{"port": 80}]}
    return resource("MeshService", name, spec)


def test_botocore_gives_the_answers_that_the_unit_tests_demand():
    python = Path(str(tools.moto())).resolve().with_name("python")
    run(python, "-P", Path(__file__).with_name("botocore_judge.py"))


def test_a_proof_is_valid_only_for_its_cluster_and_certificate(aws, cp):
    other = start_control_plane(aws, "other")
    proof = aws.proof("db", audience(cp))
    response = cp.log_in(proof)
    assert response.status == 200, response.text
    other.assert_denies(proof, "for another cluster")
    proof["aws"]["audience"] = audience(other)
    other.assert_denies(proof, "STS does not accept")
    # A node would get this proof if it claimed the id of the other cluster.
    proof = aws.proof("db", f"{cluster_id(other)}/{fingerprint(cp)}")
    other.assert_denies(proof, "another certificate")
    other.kill()


@pytest.mark.parametrize(
    ("role", "reason"),
    [
        ("stranger", "authorizedAccountIds does not list"),
        ("namesake", "needs an entry in awsIAM.rolesToAssumeForAccounts"),
        ("untagged", "needs the tag kuma.io/type"),
        ("egress", "zoneProxy.type is not aws-iam"),
    ],
)
def test_a_wrong_role_is_denied_and_audited(aws, cp, role, reason):
    cp.assert_denies(aws.proof(role, audience(cp)), reason)


def test_a_wrong_key_is_denied_and_audited(aws, cp):
    cp.assert_denies(aws.proof("db", audience(cp), SecretAccessKey="wrong"), "STS does not accept")


def test_a_denied_machine_writes_no_configuration(aws, cp, folder):
    with pytest.raises(Failure, match="exit code 1:") as failure:
        join(cp, folder / "stranger", "--auth-type=aws", env=aws.instance_metadata("stranger"))
    assert f"arn:aws:iam::{STRANGER}:role/db is in an account" in str(failure.value)
    assert not (folder / "stranger/etc").exists()


def test_the_tags_of_a_role_are_cached(aws, cp):
    proof = aws.proof("popular", audience(cp))
    before = aws.count_calls()
    assert [cp.log_in(proof).status for _ in range(5)] == [200] * 5
    assert aws.count_calls() - before < 10


def test_an_address_is_throttled_after_failed_logins(aws):
    node = start_control_plane(aws, "throttling")
    proof = aws.proof("stranger", audience(node))
    before = aws.count_calls()
    statuses: list[int] = []
    while 429 not in statuses:
        statuses.append(node.log_in(proof).status)
        assert len(statuses) < 1000
    assert aws.count_calls() - before == statuses.count(403)
    node.kill()


@pytest.mark.scenario
class TestLifeOfProxies:
    def test_the_example_task_calls_an_ec2_machine_of_another_account(self, aws, cp, folder):
        cp.apply(plain_mesh(meshServices={"mode": "Exclusive"}))
        join(cp, folder / "db-1", "--auth-type=aws", "--port=5432", env=aws.instance_metadata("db"))
        example_task(cp, aws.roles["web"]).launch()

        def call() -> str:
            vip = cp.get("/meshes/default/meshservices/db")["status"]["vips"][0]["ip"]
            return fetch(f"http://{vip}:5432")

        wait_until_equal(call, "hello", "the task reaches the machine")

    def test_proxies_reload_and_reconnect_while_aws_is_down(self, aws, cp, folder):
        def count_online() -> int:
            return sum(" Online " in line for line in cp.ctl("inspect", "dataplanes").splitlines())

        with paused(aws.pid):
            response = cp.log_in(aws.proof("db", audience(cp)))
            assert response.status == 503, response.text
            assert "STS cannot be asked" in response.text
            assert "it cannot verify IAM roles" in check_output(cp)
            run(PROGRAMS / "ikada-dp", "reload", "--work-dir", folder / "db-1/run/ikada-dp-db")
            cp.env["KMESH_RUNTIME_AWS_ROUTE53_ENABLED"] = "true"
            cp.env["KMESH_RUNTIME_AWS_ROUTE53_HOSTED_ZONE_ID"] = aws.hosted_zone
            cp.env["KMESH_RUNTIME_AWS_ROUTE53_REFRESH_INTERVAL"] = "1s"
            cp.restart()
            wait_until_equal(count_online, 2, "both proxies are back")
            wait_until(lambda: "it cannot write to Route 53" in check_output(cp), "check says so")

    def test_route_53_gets_the_names_of_services(self, aws, cp):
        aws.check_signatures(False)
        aws.write_record("taken.mesh.test.", FOREIGN_ADDRESS)
        # Their records fill more than one page.
        names = ["taken", "edited", *(f"s{number}" for number in range(160))]
        spec = {"selector": {"meshService": {}}, "template": "{{ .DisplayName }}.mesh.test"}
        generator = {"type": "HostnameGenerator", "name": "route53", "spec": spec}
        cp.apply(generator, *map(mesh_service, names))
        wanted = {"s159.mesh.test.", "web.mesh.test.", "edited.mesh.test."}
        wait_until(lambda: wanted <= aws.records().keys(), "the names are written")
        assert fetch(f"http://{aws.records()['db.mesh.test.']}:5432") == "hello"
        wait_until(lambda: "Route 53" not in check_output(cp), "check finds that Route 53 is back")

    def test_deleted_services_lose_their_records_and_those_of_others_stay(self, aws, cp):
        aws.write_record("edited.mesh.test.", FOREIGN_ADDRESS)
        cp.delete(*map(mesh_service, ["taken", "edited", "s159", "s99"]))
        wait_until(
            lambda: not any("s159." in name or "s99." in name for name in aws.records()),
            "the names are deleted",
        )
        records = aws.records()
        assert records["taken.mesh.test."] == FOREIGN_ADDRESS
        assert records["edited.mesh.test."] == FOREIGN_ADDRESS
        assert ": taken.mesh.test" in cp.log.read_text()

    def test_no_log_has_a_credential(self, aws, cp):
        for role in ("control-plane", "db", "web"):
            assert cp.logs_with(aws.roles[role]["SecretAccessKey"]) == []
            assert cp.logs_with(aws.roles[role]["Token"]) == []
