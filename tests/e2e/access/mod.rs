//! RBAC, the audit log and logins on a cluster of three nodes.

mod browser;
mod isolation;
mod login;
mod proxies;
mod team;

use ikada_harness::{Node, WAIT_LIMIT, cluster, shows, wait_until};
use serde_json::{Value, json};
use std::{
    fs,
    path::{Path, PathBuf},
};

/// The team `web` may write the policies of its own proxies.
const ROLES: &str = "
type: AccessRole
name: web
rules:
- mesh: default
  access: [CREATE, UPDATE, DELETE]
  when:
  - targetRef: {kind: Dataplane, name: web}
---
type: AccessRoleBinding
name: web
subjects: [{type: Group, name: web}]
roles: [web]
---
type: AccessAudit
name: all
rules: [{accessAll: true}]
";

/// A permission for the clients of one Dataplane.
fn permission(dataplane: &str, action: &str) -> Value {
    json!({
        "type": "MeshTrafficPermission",
        "mesh": "default",
        "name": dataplane,
        "spec": {
            "targetRef": {"kind": "Dataplane", "name": dataplane},
            "from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": action}}],
        },
    })
}

fn audit_file(node: &Node) -> PathBuf {
    node.data().with_file_name("audit.log")
}

/// Starts three voters with RBAC, a closed API, an audit file each, and [`ROLES`].
async fn start_cluster(dir: &Path, more: &[(&str, &str)]) -> Vec<Node> {
    let mut configs = Vec::new();
    for name in ["cp-1", "cp-2", "cp-3"] {
        let home = dir.join(name);
        fs::create_dir_all(&home).unwrap();
        let config = home.join("cp.yaml").display().to_string();
        let audit =
            json!({"backends": [{"type": "file", "file": {"path": home.join("audit.log")}}]});
        fs::write(
            &config,
            json!({
                "access": {"type": "rbac", "audit": audit},
                "apiServer": {"authn": {"anonymousAccess": "none"}},
            })
            .to_string(),
        )
        .unwrap();
        let member = cluster::member(dir, name).unwrap();
        configs.push(member.envs(more).flag("--config-file", config));
    }
    let nodes = cluster::form(configs, 3).await.unwrap();
    shows(&nodes[0], "/access-role-bindings/default", |binding| {
        binding["subjects"][0]["name"] == "mesh-system:admin"
    })
    .await
    .unwrap();
    nodes[0].api.apply_yaml(ROLES).await.unwrap();
    for node in &nodes {
        shows(node, "/accessaudits/all", |_| true).await.unwrap();
    }
    nodes
}

/// Waits until the audit file of a node has `count` records of this user, and returns them as
/// `ACTION NAME RESULT`.
async fn audited(node: &Node, user: &str, count: usize) -> Vec<String> {
    let read = || -> Vec<String> {
        let text = fs::read_to_string(audit_file(node)).unwrap();
        let records = text
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok())
            .filter(|record| record["user"]["name"] == user);
        records
            .map(|r| {
                [&r["action"], &r["resource"]["name"], &r["result"]]
                    .map(|part| part.as_str().unwrap_or("-"))
                    .join(" ")
            })
            .collect()
    };
    let is_complete = || async { read().len() >= count };
    wait_until("the audit records", WAIT_LIMIT, is_complete)
        .await
        .unwrap_or_else(|error| panic!("{error}: {:?}", read()));
    read()
}
