"""Who may send, and what the audit log keeps of it."""

import json

import pytest

from tests.system.harness import Node, dataplane, free_port, inbound, request, wait_until

from .mesh import App, ends, served, sidecar

pytestmark = [pytest.mark.short, pytest.mark.sandbox]


def token_flag(node: Node, user: str) -> str:
    file = node.home / f"{user}.token"
    claims = ["--name", user, "--group", user, "--valid-for=1h"]
    file.write_text(node.ctl("generate", "user-token", *claims))
    return f"--token-file={file}"


def test_only_the_permission_allows_it_and_each_attempt_is_audited(folder):
    node = Node(
        folder,
        ACCESS_TYPE="static",
        DEFAULTS_RESOURCES="[]",
        XDS_SERVER_DATAPLANE_STATUS_FLUSH_INTERVAL="1s",
    )
    log = node.home / "audit.log"
    audit = {"backends": [{"type": "file", "file": {"path": str(log)}}]}
    (node.home / "cp.yaml").write_text(json.dumps({"access": {"audit": audit}}))
    node.command.append("--config-file=cp.yaml")
    node.start()
    wait_until(lambda: node.get("/meshes/default"), "the default mesh exists")
    outbounds = [{"port": free_port(), "tags": {"kuma.io/service": "web"}}]
    sidecar(node, "client", "127.0.0.2", [served("web", App().port)], outbound=outbounds).start()
    ends(node, "web", outcome="reached")
    call = ["why", "client", "web", "--send", "--path=/a?key=hidden", "-H", "cookie:hidden"]
    ann = token_flag(node, "ann")
    assert "cannot send requests from sidecars" in node.ctl_exiting(1, *call, ann)

    node.restart(ACCESS_TYPE="rbac")
    rules = {
        "ann": {"mesh": "default", "access": ["SEND_REQUEST"]},
        "bob": {"mesh": "other", "access": ["SEND_REQUEST"]},
        "eve": {"mesh": "default", "access": ["CREATE", "UPDATE", "DELETE", "VIEW_STATS"]},
    }
    for user, rule in rules.items():
        subjects = [{"type": "Group", "name": user}]
        node.apply(
            {"type": "AccessRole", "name": user, "rules": [rule]},
            {"type": "AccessRoleBinding", "name": user, "subjects": subjects, "roles": [user]},
        )
    # Earlier releases must be able to read the default role.
    assert "SEND_REQUEST" not in node.ctl("get", "accessrole", "admin", "-o", "json")
    assert "REACHED" in node.ctl(
        "why", "client", "web", "--send", token_flag(node, "mesh-system:admin")
    )
    node.apply({"type": "AccessAudit", "name": "sent", "rules": [{"access": ["SEND_REQUEST"]}]})
    assert "REACHED" in node.ctl(*call, ann)
    for user in ("bob", "eve"):
        assert "Access Denied" in node.ctl_exiting(1, *call, token_flag(node, user))

    wait_until(lambda: log.read_text().count("SEND_REQUEST") >= 3, "the attempts are recorded")
    records = [json.loads(line) for line in log.read_text().splitlines()]
    results = [(record["user"]["name"], record["result"]) for record in records]
    assert results == [("ann", "allowed"), ("bob", "denied"), ("eve", "denied")]
    assert records[0]["resource"]["name"] == "client"
    assert records[0]["reason"].endswith("GET /a")
    assert "hidden" not in log.read_text()

    idle = dataplane("idle", "127.0.0.3", [inbound("idle", 80)], outbound=outbounds)
    node.apply(idle)
    answer = request(
        f"{node.api}/meshes/default/_send", "POST", {"client": "idle", "service": "web"}
    )
    assert answer.status == 502, answer.text
    assert "has never connected" in answer.text
