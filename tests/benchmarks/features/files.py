"""The company's files, and the names that the rows refer to."""

import json
import re
from collections.abc import Iterable
from pathlib import Path

from tests.system.harness import Json

from ..company import GATEWAY, Company, CompanyService, policy, spiffe_id, to_mesh

PLAIN_SCALAR = re.compile(r"[A-Za-z/][\w./:-]*\w|\d+s")
COLLECTIONS = (dict, list, tuple)


def yaml_text(value: object, indent: str = "") -> str:
    """Writes YAML in the block style of people's files, which costs more to read than JSON.

    The caller indents the first line.
    """
    if isinstance(value, str) and PLAIN_SCALAR.fullmatch(value):
        return value
    if not value or not isinstance(value, COLLECTIONS):
        return json.dumps(value)

    inner = f"{indent}  "
    if isinstance(value, dict):
        lines = []
        for key, item in value.items():
            gap = f"\n{inner}" if item and isinstance(item, COLLECTIONS) else " "
            lines.append(f"{key}:{gap}{yaml_text(item, inner)}")
    else:
        lines = [f"- {yaml_text(item, inner)}" for item in value]
    return f"\n{indent}".join(lines)


def yaml_documents(resources: Iterable[Json]) -> str:
    return "".join(f"---\n{yaml_text(one)}\n" for one in resources)


def legacy_timeout(service: CompanyService) -> Json:
    return {
        "type": "Timeout",
        "mesh": "default",
        "name": service.name,
        "sources": [{"match": {"kuma.io/service": "*"}}],
        "destinations": [{"match": {"kuma.io/service": service.name}}],
        "conf": {"connectTimeout": "7s"},
    }


def changes(company: Company) -> dict[str, list[Json]]:
    """What the rows preview and write."""
    typical = company.typical
    denial = [{"default": {"deny": [spiffe_id(typical)]}}]
    timeout = {"to": to_mesh({"connectionTimeout": "3s"})}
    return {
        "permission": [company.permission(typical, is_narrowed=True)],
        "hub-permission": [company.permission(company.hub, is_narrowed=True)],
        "timeout": [company.timeout(typical, seconds=20)],
        "route": [company.route(typical)],
        "mesh-timeout": [policy("MeshTimeout", "all", timeout)],
        "mesh-denial": [policy("MeshTrafficPermission", "deny-one", {"rules": denial})],
        "instance": [company.instance(typical, typical.instances)],
        "tenth": [company.timeout(it, seconds=30) for it in company.services[::10]],
        "legacy": [legacy_timeout(it) for it in company.services],
    }


def write_files(company: Company, folder: Path) -> None:
    """The folders `policies` and `dataplanes` have a file for each team."""
    policies = {"platform": yaml_documents(company.platform_policies())}
    dataplanes = {GATEWAY: yaml_documents([company.gateway_instance()])}
    for team in company.teams():
        policies[team[0].team] = yaml_documents(company.team_policies(team))
        dataplanes[team[0].team] = yaml_documents(company.instances(team))

    for name, files in {"policies": policies, "dataplanes": dataplanes}.items():
        (folder / f"{name}.yaml").write_text("".join(files.values()))
        (folder / name).mkdir()
        for stem, text in files.items():
            (folder / name / f"{stem}.yaml").write_text(text)

    for name, resources in changes(company).items():
        batch = {"resources": resources}
        (folder / f"{name}.yaml").write_text(yaml_documents(resources))
        (folder / f"{name}.json").write_text(json.dumps(resources[0]))
        (folder / f"{name}-batch.json").write_text(json.dumps(batch))
        (folder / f"{name}-preview.json").write_text(json.dumps({"batch": batch}))

    timeout = {"type": "MeshTimeout", "mesh": "default", "name": company.typical.name}
    (folder / "rollback.json").write_text(json.dumps({"resource": timeout}))
    deletion = {"delete": [{"type": "MeshTrace", "mesh": "default", "name": "all"}]}
    watched = {"batch": deletion, "seconds": 1, "timeoutSeconds": 5}
    (folder / "watched-write.json").write_text(json.dumps(watched))


def company_names(company: Company) -> dict[str, str]:
    typical = company.typical
    return {
        "service": typical.name,
        "client": company.clients(typical)[0].name,
        "proxy": typical.instance_name(0),
        "team": typical.team,
        "hub": company.hub.name,
        "hub_client": company.clients(company.hub)[0].name,
        "hub_proxy": company.hub.instance_name(0),
        "gateway": GATEWAY,
        "last_page": str(company.sidecars - 30),
    }
