"""Proxies on EC2 and ECS that join with their roles, and the names of their services in Route 53."""

import hashlib
import hmac
import json
import re
import signal
import ssl
import time
from collections.abc import Iterator
from email.message import Message
from pathlib import Path
from urllib.parse import urlencode

import tools
from bed import PORTS, PROGRAMS, Json, Process, http, resource, run, until
from machines import ControlPlane, Proxy, Server, join, send

OWN = "123456789012"
PARTNER = "222222222222"
NAMESAKE = "333333333333"
STRANGER = "444444444444"
VPC_ADDRESS = "192.0.2.7"
FORM = "application/x-www-form-urlencoded; charset=utf-8"
ALLOW_ALL = json.dumps(
    {"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "*", "Resource": "*"}]}
)
WHO_AM_I = "Action=GetCallerIdentity&Version=2011-06-15"
TASK = json.loads((Path(__file__).parents[2] / "deploy/ecs/task-definition.json").read_text())
Keys = dict[str, str]


def field(xml: str, name: str) -> str:
    return str(re.findall(f"<{name}>(.*?)</{name}>", xml)[0])


class Moto(Process):
    def __init__(self, folder: Path) -> None:
        port = next(PORTS)
        super().__init__(folder, "moto", tools.moto(), "-H", "127.0.0.1", "-p", port)
        self.host = f"127.0.0.1:{port}"
        self.url = f"http://127.0.0.1:{port}"
        self.launch()
        until("moto answers", lambda: http(f"{self.url}/moto-api/data.json") and None)

    def signed(
        self, keys: Keys, service: str, path: str, body: str | None, headers: dict[str, str]
    ) -> dict[str, str]:
        """A second implementation of Signature Version 4."""
        date = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        headers = (
            headers
            | {"host": self.host, "x-amz-date": date}
            | ({"x-amz-security-token": keys["Token"]} if "Token" in keys else {})
        )
        names = ";".join(sorted(headers))
        scope = f"{date[:8]}/us-east-1/{service}/aws4_request"
        lines = [
            "GET" if body is None else "POST",
            path,
            "",
            *(f"{name}:{headers[name]}" for name in sorted(headers)),
            "",
            names,
        ]
        digest = hashlib.sha256(
            "\n".join([*lines, hashlib.sha256((body or "").encode()).hexdigest()]).encode()
        ).hexdigest()
        key = f"AWS4{keys['SecretAccessKey']}".encode()
        for part in (*scope.split("/"), f"AWS4-HMAC-SHA256\n{date}\n{scope}\n{digest}"):
            key = hmac.digest(key, part.encode(), "sha256")
        return headers | {
            "authorization": f"AWS4-HMAC-SHA256 Credential={keys['AccessKeyId']}/{scope}, SignedHeaders={names}, Signature={key.hex()}"
        }

    def call(self, service: str, path: str, body: str | None, account: str = OWN) -> str:
        """An administrator's call. It works only while signatures are not checked."""
        headers = {
            "content-type": FORM if path == "/" else "application/xml",
            "x-moto-account-id": account,
        }
        status, text = send(
            self.url + path,
            body,
            self.signed(
                {"AccessKeyId": "admin", "SecretAccessKey": "admin"}, service, path, body, headers
            ),
        )
        assert status < 300, text
        return text

    def check_signatures(self, is_on: bool) -> None:
        assert (
            send(
                f"{self.url}/moto-api/reset-auth",
                "0" if is_on else "inf",
                {"content-type": "text/plain"},
            )[0]
            == 200
        )

    def role(self, account: str, name: str, **tags: str) -> Keys:
        """Creates a role, and returns the credentials of a session. moto lets a role ask who it is
        only if a policy allows that.
        """
        fields = {"Action": "CreateRole", "RoleName": name, "AssumeRolePolicyDocument": "{}"}
        for number, (key, value) in enumerate(tags.items(), 1):
            fields |= {
                f"Tags.member.{number}.Key": f"kuma.io/{key}",
                f"Tags.member.{number}.Value": value,
            }
        arn = field(self.call("iam", "/", urlencode(fields), account), "Arn")
        self.call(
            "iam",
            "/",
            urlencode(
                {
                    "Action": "PutRolePolicy",
                    "RoleName": name,
                    "PolicyName": "all",
                    "PolicyDocument": ALLOW_ALL,
                }
            ),
            account,
        )
        session = self.call(
            "sts",
            "/",
            urlencode({"Action": "AssumeRole", "RoleArn": arn, "RoleSessionName": "i-1"}),
            account,
        )
        return {
            name: field(session, name) for name in ("AccessKeyId", "SecretAccessKey", "Expiration")
        } | {"Token": field(session, "SessionToken")}

    def proof(self, keys: Keys, audience: str) -> Json:
        headers = self.signed(
            keys, "sts", "/", WHO_AM_I, {"content-type": FORM, "x-ikada-audience": audience}
        )
        return {
            "audience": audience,
            "date": headers["x-amz-date"],
            "authorization": headers["authorization"],
            "sessionToken": keys["Token"],
        }

    def requests(self) -> int:
        return self.home.with_suffix(".log").read_text().count("POST / HTTP")

    def variables(self, keys: Keys) -> dict[str, str]:
        own = {
            "AWS_ACCESS_KEY_ID": keys["AccessKeyId"],
            "AWS_SECRET_ACCESS_KEY": keys["SecretAccessKey"],
            "AWS_SESSION_TOKEN": keys["Token"],
        }
        return own | {"AWS_ENDPOINT_URL": self.url}


def audience(cp: ControlPlane) -> str:
    certificate = ssl.PEM_cert_to_DER_cert(ssl.get_server_certificate(("127.0.0.1", cp.dp_port)))
    return f"{json.loads(cp.log_in(None)[1])['cluster']}/{hashlib.sha256(certificate).hexdigest()}"


def instance_metadata(keys: Keys) -> dict[str, str]:
    def answer(path: str, headers: Message) -> str | None:
        if path == "/latest/api/token":
            return "session"
        return (
            None
            if headers["x-aws-ec2-metadata-token"] != "session"
            else "role"
            if path.endswith("/")
            else json.dumps(keys)
        )

    return {"AWS_EC2_METADATA_SERVICE_ENDPOINT": Server(answer).url}


def task(cp: ControlPlane, keys: Keys) -> Proxy:
    """The sidecar of the example task definition, with this suite's addresses."""
    sidecar = next(
        container for container in TASK["containerDefinitions"] if container["name"] == "ikada-dp"
    )
    variables = {variable["name"]: variable["value"] for variable in sidecar["environment"]}
    credentials = {
        "AWS_CONTAINER_CREDENTIALS_FULL_URI": Server(lambda _path, _headers: json.dumps(keys)).url
    }
    proxy = Proxy(cp, "task", "", *sidecar["command"][1:], env=variables | credentials)
    proxy.command.remove("--dataplane-file=dataplane.json")
    # The definition names no address, so the proxy takes the one from which it reaches the control
    # plane.
    run("ip", "address", "add", VPC_ADDRESS, "dev", "lo")
    proxy.command[proxy.command.index(cp.url)] = f"https://{VPC_ADDRESS}:{cp.dp_port}"
    return proxy


def steps(folder: Path) -> Iterator[str]:
    moto = Moto(folder)
    sidecar = {"type": "dataplane", "mesh": "default"}
    own = moto.role(OWN, "control-plane")
    web = moto.role(OWN, "db", **sidecar, service="db", workload="db")
    client = moto.role(PARTNER, "web", **sidecar, service="web", workload="web")
    untagged = moto.role(OWN, "untagged")
    namesake, stranger = (
        moto.role(account, "db", **sidecar, service="db") for account in (NAMESAKE, STRANGER)
    )
    egress = moto.role(OWN, "egress", type="egress")
    popular = moto.role(OWN, "popular", **sidecar, service="popular")
    moto.role(PARTNER, "reader")
    xmlns = 'xmlns="https://route53.amazonaws.com/doc/2013-04-01/"'
    creation = f"<CreateHostedZoneRequest {xmlns}><Name>mesh.test</Name><CallerReference>1</CallerReference></CreateHostedZoneRequest>"
    zone = field(moto.call("route53", "/2013-04-01/hostedzone", creation), "Id")
    moto.check_signatures(True)

    config = {
        "kmesh": {
            "awsIAM": {
                "authorizedAccountIds": [OWN, NAMESAKE],
                "rolesToAssumeForAccounts": {PARTNER: "reader"},
            }
        }
    }
    settings = {
        "DP_SERVER_AUTHN_DP_PROXY_TYPE": "aws-iam",
        "IPAM_MESH_SERVICE_CIDR": "127.4.0.0/16",
        "DNS_SERVER_CIDR": "127.1.0.0/16",
    }
    cp, other = (
        ControlPlane(folder, name, config, GENERAL_TLS_NAMES=VPC_ADDRESS, **settings)
        for name in ("cp", "other")
    )
    for node in (cp, other):
        node.env |= moto.variables(own)
        node.start()
    here = audience(cp)
    there = audience(other)

    good = moto.proof(web, here)
    assert (answer := cp.log_in({"aws": good}))[0] == 200, answer
    other.refuses({"aws": good}, "for another cluster")
    other.refuses({"aws": good | {"audience": there}}, "STS does not accept")
    other.refuses(
        {"aws": moto.proof(web, f"{there.split('/')[0]}/{here.split('/')[1]}")},
        "another certificate",
    )
    yield "a proof cannot be replayed against another cluster, even by a node that has claimed that cluster's id"

    cp.refuses({"aws": moto.proof(stranger, here)}, "authorizedAccountIds does not list")
    cp.refuses(
        {"aws": moto.proof(namesake, here)}, "needs an entry in awsIAM.rolesToAssumeForAccounts"
    )
    cp.refuses({"aws": moto.proof(untagged, here)}, "needs the tag kuma.io/type")
    cp.refuses({"aws": moto.proof(egress, here)}, "zoneProxy.type is not aws-iam")
    cp.refuses({"aws": moto.proof(web | {"SecretAccessKey": "wrong"}, here)}, "STS does not accept")
    status, output = join(
        cp, folder / "stranger", "--auth-type=aws", env=instance_metadata(stranger)
    )
    assert (
        status == 1
        and f"arn:aws:iam::{STRANGER}:role/db is in an account" in output
        and not (folder / "stranger/etc").exists()
    ), output
    yield "a wrong account, a namesake in another account, a wrong role and a wrong key are refused and audited"

    before = moto.requests()
    proof = moto.proof(popular, here)
    assert {cp.log_in({"aws": proof})[0] for _ in range(5)} == {200}
    assert moto.requests() - before < 10
    before = moto.requests()
    proof = moto.proof(stranger, there)
    statuses: list[int] = []
    while 429 not in statuses:
        statuses.append(other.log_in({"aws": proof})[0])
        assert len(statuses) < 1000
    assert moto.requests() - before == statuses.count(403)
    other.kill()
    yield f"the logins of a role share its tags, and an address is stopped after {statuses.count(403)} failures"

    cp.apply({"type": "Mesh", "name": "default", "meshServices": {"mode": "Exclusive"}})
    status, output = join(
        cp, folder / "db-1", "--auth-type=aws", "--port=5432", env=instance_metadata(web)
    )
    assert status == 0, output
    task(cp, client).launch()
    vip = "/meshes/default/meshservices/db"
    until(
        "the task reaches the machine",
        lambda: http(f"http://{cp.get(vip)['status']['vips'][0]['ip']}:5432") != "hello",
    )
    yield "an EC2 machine joins, and the example task calls it from another account"

    assert moto.child
    moto.child.send_signal(signal.SIGSTOP)
    status, text = cp.log_in({"aws": moto.proof(web, here)})
    assert status == 503 and "STS cannot be asked" in text, text
    assert "it cannot verify IAM roles" in cp.ctl("check", check=False)
    run(PROGRAMS / "ikada-dp", "reload", "--work-dir", folder / "db-1/run/ikada-dp-db")
    route53 = {"ENABLED": "true", "HOSTED_ZONE_ID": zone, "REFRESH_INTERVAL": "1s"}
    cp.env |= {f"KMESH_RUNTIME_AWS_ROUTE53_{name}": value for name, value in route53.items()}
    cp.restart()
    until(
        "both proxies are back",
        lambda: len(re.findall(r"^.* Online ", cp.ctl("inspect", "dataplanes"), re.MULTILINE)) != 2,
    )
    until(
        "check names Route 53",
        lambda: "it cannot write to Route 53" not in cp.ctl("check", check=False),
    )
    moto.child.send_signal(signal.SIGCONT)
    yield "proxies reload, and return to a restarted control plane while AWS is down"

    def records() -> dict[str, str]:
        pages = [moto.call("route53", f"/2013-04-01{zone}/rrset", None)]
        while field(pages[-1], "IsTruncated") == "true":
            start = urlencode(
                {
                    "name": field(pages[-1], "NextRecordName"),
                    "type": field(pages[-1], "NextRecordType"),
                }
            )
            pages.append(moto.call("route53", f"/2013-04-01{zone}/rrset?{start}", None))
        sets = re.findall("<ResourceRecordSet>.*?</ResourceRecordSet>", "".join(pages), re.DOTALL)
        return {
            field(one, "Name"): field(one, "Value")
            for one in sets
            if field(one, "Type") in ("A", "TXT")
        }

    def write(name: str) -> None:
        values = "<ResourceRecords><ResourceRecord><Value>192.0.2.1</Value></ResourceRecord></ResourceRecords>"
        change = f"<Action>UPSERT</Action><ResourceRecordSet><Name>{name}.mesh.test.</Name><Type>A</Type><TTL>30</TTL>{values}</ResourceRecordSet>"
        batch = f"<ChangeBatch><Changes><Change>{change}</Change></Changes></ChangeBatch>"
        moto.call(
            "route53",
            f"/2013-04-01{zone}/rrset/",
            f"<ChangeResourceRecordSetsRequest {xmlns}>{batch}</ChangeResourceRecordSetsRequest>",
        )

    moto.check_signatures(False)
    write("taken")
    # Their records fill more than one page.
    names = ["taken", "edited", *(f"s{number}" for number in range(160))]
    services = [
        resource(
            "MeshService",
            name,
            {"selector": {"dataplaneTags": {"a": name}}, "ports": [{"port": 80}]},
        )
        for name in names
    ]
    generator = {"selector": {"meshService": {}}, "template": "{{ .DisplayName }}.mesh.test"}
    cp.apply({"type": "HostnameGenerator", "name": "route53", "spec": generator}, *services)
    until(
        "the names are written",
        lambda: not {"s159.mesh.test.", "web.mesh.test.", "edited.mesh.test."} <= records().keys(),
    )
    assert http(f"http://{records()['db.mesh.test.']}:5432") == "hello"
    until("check finds that Route 53 is back", lambda: "Route 53" in cp.ctl("check", check=False))
    write("edited")
    cp.delete(*services[:2], services[-1], resource("MeshService", "s99", {}))
    until(
        "the names are deleted",
        lambda: [name for name in records() if "s159." in name or "s99." in name],
    )
    assert [records()[f"{name}.mesh.test."] for name in ("taken", "edited")] == ["192.0.2.1"] * 2
    assert ": taken.mesh.test" in cp.home.with_suffix(".log").read_text()
    secrets = [keys[name] for keys in (own, web, client) for name in ("SecretAccessKey", "Token")]
    assert not [
        log.name
        for log in (*folder.glob("*.log"), cp.audit)
        if any(secret in log.read_text() for secret in secrets)
    ]
    yield "Route 53 gets and loses the names of services, the records of others stay, and no log has a credential"
