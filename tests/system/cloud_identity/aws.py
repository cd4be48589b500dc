"""The roles and the hosted zone in moto, and a mock of EC2's instance metadata."""

import json
import re
from urllib.parse import urlencode

from tests.system.harness import Json, Request, Server
from tests.system.harness.moto import ACCOUNT, ALLOW_ALL, FORM, Keys, Moto, xml_field

PARTNER = "222222222222"
NAMESAKE = "333333333333"
STRANGER = "444444444444"
XMLNS = 'xmlns="https://route53.amazonaws.com/doc/2013-04-01/"'


class Aws(Moto):
    def start(self) -> None:
        super().start()
        sidecar = {"type": "dataplane", "mesh": "default"}
        self.roles = {
            "control-plane": self.create_role(ACCOUNT, "control-plane"),
            "db": self.create_role(ACCOUNT, "db", **sidecar, service="db", workload="db"),
            "web": self.create_role(PARTNER, "web", **sidecar, service="web", workload="web"),
            "untagged": self.create_role(ACCOUNT, "untagged"),
            "namesake": self.create_role(NAMESAKE, "db", **sidecar, service="db"),
            "stranger": self.create_role(STRANGER, "db", **sidecar, service="db"),
            "egress": self.create_role(ACCOUNT, "egress", type="egress"),
            "popular": self.create_role(ACCOUNT, "popular", **sidecar, service="popular"),
            "reader": self.create_role(PARTNER, "reader"),
        }
        creation = (
            f"<CreateHostedZoneRequest {XMLNS}><Name>mesh.test</Name>"
            "<CallerReference>1</CallerReference></CreateHostedZoneRequest>"
        )
        self.hosted_zone = xml_field(self.route53("/hostedzone", creation), "Id")
        self.check_signatures(True)

    def create_role(self, account: str, name: str, **tags: str) -> Keys:
        """Returns the credentials of a session of the new role."""
        fields = {"RoleName": name, "AssumeRolePolicyDocument": "{}"}
        for number, (key, value) in enumerate(tags.items(), 1):
            fields[f"Tags.member.{number}.Key"] = f"kuma.io/{key}"
            fields[f"Tags.member.{number}.Value"] = value
        arn = xml_field(self.query("iam", "CreateRole", account, **fields), "Arn")
        # moto lets a role call GetCallerIdentity only if a policy allows that.
        policy = {"PolicyName": "all", "PolicyDocument": ALLOW_ALL}
        self.query("iam", "PutRolePolicy", account, RoleName=name, **policy)
        session = self.query("sts", "AssumeRole", account, RoleArn=arn, RoleSessionName="i-1")
        return {
            "AccessKeyId": xml_field(session, "AccessKeyId"),
            "SecretAccessKey": xml_field(session, "SecretAccessKey"),
            "Expiration": xml_field(session, "Expiration"),
            "Token": xml_field(session, "SessionToken"),
        }

    def proof(self, role: str, audience: str, **changed_keys: str) -> Json:
        """Returns the body of a login: a signed call of GetCallerIdentity."""
        keys = self.roles[role] | changed_keys
        headers = {"content-type": FORM, "x-ikada-audience": audience}
        signed = self.sign(keys, "sts", "/", "Action=GetCallerIdentity&Version=2011-06-15", headers)
        return {
            "aws": {
                "audience": audience,
                "date": signed["x-amz-date"],
                "authorization": signed["authorization"],
                "sessionToken": keys["Token"],
            }
        }

    def count_calls(self) -> int:
        """Counts the calls of IAM and STS."""
        return self.log.read_text().count("POST / HTTP")

    def instance_metadata(self, role: str) -> dict[str, str]:
        """Starts a mock of IMDSv2, and returns the variable that points to it."""

        def respond(call: Request) -> tuple[int, str]:
            if call.path == "/latest/api/token":
                return 200, "session"
            if call.headers["x-aws-ec2-metadata-token"] != "session":
                return 403, ""
            return 200, "role" if call.path.endswith("/") else json.dumps(self.roles[role])

        return {"AWS_EC2_METADATA_SERVICE_ENDPOINT": Server(respond).url}

    def route53(self, path: str, body: str = "") -> str:
        return self.call("route53", f"/2013-04-01{path}", body, {"content-type": "application/xml"})

    def records(self) -> dict[str, str]:
        """Returns the A and TXT records of the hosted zone."""
        pages = [self.route53(f"{self.hosted_zone}/rrset")]
        while xml_field(pages[-1], "IsTruncated") == "true":
            start = {
                "name": xml_field(pages[-1], "NextRecordName"),
                "type": xml_field(pages[-1], "NextRecordType"),
            }
            pages.append(self.route53(f"{self.hosted_zone}/rrset?{urlencode(start)}"))
        sets = re.findall("<ResourceRecordSet>.*?</ResourceRecordSet>", "".join(pages), re.DOTALL)
        return {
            xml_field(one, "Name"): xml_field(one, "Value")
            for one in sets
            if xml_field(one, "Type") in ("A", "TXT")
        }

    def write_record(self, name: str, address: str) -> None:
        self.route53(
            f"{self.hosted_zone}/rrset/",
            f"<ChangeResourceRecordSetsRequest {XMLNS}><ChangeBatch><Changes><Change>"
            "<Action>UPSERT</Action><ResourceRecordSet>"
            f"<Name>{name}</Name><Type>A</Type><TTL>30</TTL><ResourceRecords>"
            f"<ResourceRecord><Value>{address}</Value></ResourceRecord>"
            "</ResourceRecords></ResourceRecordSet>"
            "</Change></Changes></ChangeBatch></ChangeResourceRecordSetsRequest>",
        )
