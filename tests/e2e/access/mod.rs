//! RBAC, the audit log and logins on a cluster of three nodes.

mod browser;
mod isolation;
mod login;
mod proxies;
mod team;

use super::cluster::{TIMES, done};
use ikada_tests::{
    process::{ControlPlane, eventually},
    zones::{WAIT_LIMIT, shows},
};
use serde_json::{Value, json};
use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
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

fn audit_file(node: &ControlPlane) -> PathBuf {
    node.data().with_file_name("audit.log")
}

/// Starts three voters with RBAC, a closed API, an audit file each, and [`ROLES`].
async fn start_cluster(dir: &Path, more: &[(&str, &str)]) -> Vec<ControlPlane> {
    let mut nodes: Vec<ControlPlane> = Vec::new();
    let mut join: Vec<String> = Vec::new();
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
        let args: Vec<&str> = ["--config-file", config.as_str()]
            .into_iter()
            .chain(join.iter().map(String::as_str))
            .collect();
        let node = ControlPlane::start(
            &home,
            &[&TIMES[..], &[("IKADA_RAFT_NAME", name)], more].concat(),
            &args,
        )
        .await
        .unwrap();
        if join.is_empty() {
            let file = dir.join("join.token");
            fs::write(
                &file,
                done(
                    Some(&node),
                    &["cluster", "join-token", "create", "--uses", "2"],
                )
                .await,
            )
            .unwrap();
            join = vec![
                "--join".to_owned(),
                format!("127.0.0.1:{}", node.peer_port),
                "--join-token-file".to_owned(),
                file.display().to_string(),
            ];
        }
        nodes.push(node);
    }
    shows(&nodes[0], "/cluster", |cluster| {
        cluster["health"]["voters"] == 3
    })
    .await
    .unwrap();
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
async fn audited(node: &ControlPlane, user: &str, count: usize) -> Vec<String> {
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
    let is_complete = || async {
        tokio::time::sleep(Duration::from_millis(20)).await;
        read().len() >= count
    };
    eventually("the audit records", WAIT_LIMIT, is_complete)
        .await
        .unwrap_or_else(|error| panic!("{error}: {:?}", read()));
    read()
}
