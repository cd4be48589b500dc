"""Checks that botocore gives the answers in crates/io/aws/tests/botocore, or with `--write`
records them. The tests of `ikada-aws` demand the same answers from Ikada.

It runs with a Python that has botocore, and calls only its own server on loopback.
"""

import contextlib
import itertools
import json
import os
import re
import sys
import tempfile
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

import botocore.exceptions  # type: ignore[import-not-found]
import botocore.loaders  # type: ignore[import-not-found]
import botocore.session  # type: ignore[import-not-found]

RECORDS = Path(__file__).parents[3] / "crates/io/aws/tests/botocore"
CALLS = {
    "sts": "get_caller_identity",
    "acm-pca": "list_certificate_authorities",
    "iam": "list_roles",
    "route53": "list_hosted_zones",
}
REGIONS = (
    "eu-west-1 cn-north-1 us-gov-east-1 eusc-de-east-1 us-iso-west-1 us-isob-east-1 "
    "eu-isoe-west-1 us-isof-east-1"
)
NEVER = "2999-01-01T00:00:00Z"
LOADER = botocore.loaders.create_loader()


class Aws(BaseHTTPRequestHandler):
    """STS and the metadata services. The id of each key says where it came from."""

    def reply(self, text: str) -> None:
        self.send_response_only(200)
        self.send_header("content-length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    def do_PUT(self) -> None:
        self.reply("session")

    def do_GET(self) -> None:
        name = self.path.rsplit("/", 1)[1]
        keys = {"AccessKeyId": name, "SecretAccessKey": "s", "Token": "t", "Expiration": NEVER}
        self.reply(json.dumps(keys) if name else "instance")

    def do_POST(self) -> None:
        form = dict(parse_qsl(self.rfile.read(int(self.headers["content-length"])).decode()))
        signer = re.search("Credential=([^/]+)", self.headers.get("authorization", ""))
        parts = [signer[1] if signer else form["WebIdentityToken"], form["RoleArn"].split("/")[-1]]
        parts += [form[name] for name in ("ExternalId", "DurationSeconds") if name in form]
        action = form["Action"]
        self.reply(
            f"<R><{action}Result><Credentials><AccessKeyId>{'.'.join(parts)}</AccessKeyId>"
            "<SecretAccessKey>s</SecretAccessKey><SessionToken>t</SessionToken>"
            f"<Expiration>{NEVER}</Expiration></Credentials></{action}Result></R>"
        )


class Captured(Exception):
    pass


def new_session(variables: dict[str, str]) -> Any:
    os.environ.clear()
    os.environ.update(variables | {"PATH": os.defpath})
    session = botocore.session.Session()
    session.register_component("data_loader", LOADER)
    return session


def address(variables: dict[str, str], service: str) -> str:
    """Returns the origin and the signing region of a call, which is not sent."""

    def capture(request: Any, **_: object) -> None:
        origin = "/".join(request.url.split("/")[:3])
        raise Captured(f"{origin} {request.headers['Authorization'].decode().split('/')[2]}")

    session = new_session(variables | {"AWS_EC2_METADATA_DISABLED": "true"})
    client = session.create_client(service, aws_access_key_id="a", aws_secret_access_key="b")
    client.meta.events.register("before-send", capture)
    try:
        getattr(client, CALLS[service])()
    except Captured as captured:
        return str(captured)
    raise AssertionError("the call was not captured")


def endpoints() -> str:
    rows = []
    booleans = ("false", "true")
    for service, region, fips, dual in itertools.product(
        CALLS, REGIONS.split(), booleans, booleans
    ):
        variables = {
            "HOME": "/nonexistent",
            "AWS_DEFAULT_REGION": region,
            "AWS_USE_FIPS_ENDPOINT": fips,
            "AWS_USE_DUALSTACK_ENDPOINT": dual,
        }
        # Some partitions have no dual-stack addresses.
        with contextlib.suppress(botocore.exceptions.EndpointVariantError):
            rows.append(f"{service} {region} {fips} {dual} {address(variables, service)}\n")
    return "".join(rows)


def answer(case: dict[str, Any], common_files: dict[str, str], server: str) -> str:
    with tempfile.TemporaryDirectory() as home:

        def fill(text: str) -> str:
            return text.replace("{home}", home).replace("{server}", server)

        Path(home, ".aws").mkdir()
        for name, text in (common_files | case.get("files", {})).items():
            Path(home, name).write_text(fill(text))
        variables = {name: fill(value) for name, value in case.get("variables", {}).items()}
        variables["HOME"] = home
        try:
            if "service" in case:
                return address(variables, case["service"])
            variables["AWS_EC2_METADATA_SERVICE_ENDPOINT"] = server
            variables["AWS_ENDPOINT_URL"] = server
            variables["AWS_DEFAULT_REGION"] = "us-east-1"
            return str(new_session(variables).get_credentials().access_key)
        except botocore.exceptions.BotoCoreError:
            return "error"


def cases() -> str:
    server = ThreadingHTTPServer(("127.0.0.1", 0), Aws)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    record = json.loads((RECORDS / "cases.json").read_text())
    for case in record["cases"]:
        if "unsupported" not in case:
            case["answer"] = answer(case, record["files"], f"http://127.0.0.1:{server.server_port}")
    return json.dumps(record, indent=1) + "\n"


def main() -> None:
    for name, text in [("endpoints.txt", endpoints()), ("cases.json", cases())]:
        if sys.argv[1:] == ["--write"]:
            (RECORDS / name).write_text(text)
        elif (RECORDS / name).read_text() != text:
            sys.exit(f"botocore differs from {name}: run this with --write, and read the diff")


if __name__ == "__main__":
    main()
