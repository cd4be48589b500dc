//! `convert --steps` names each change in who may write a resource or call a service.

use crate::support::{ApiServer, App, bundle, ikadactl, serve, text, yaml};
use axum::routing::get;
use ikada_api::ApiOptions;
use ikada_api_types::batch::{ResourceId, Rollout};
use ikada_model::{Key, Kind};
use serde_json::{Value, json};
use std::fs;
use tempfile::TempDir;

/// The steps give the policy `imposed` a `targetRef` of the kind Dataplane.
const MESH: &str = "
{type: Mesh, name: default, meshServices: {mode: Exclusive}}
---
type: Dataplane
mesh: default
name: web-1
labels: {app: web, kuma.io/workload: web}
networking: {address: 192.0.2.1, inbound: [{port: 80, tags: {kuma.io/service: web, app: web}}]}
---
type: MeshTimeout
mesh: default
name: imposed
spec: {targetRef: {kind: MeshSubset, tags: {app: web}}, rules: [{default: {idleTimeout: 9s}}]}
";
const PLAN: [&str; 3] = ["convert", "--steps", "steps"];

struct Zone {
    server: ApiServer,
    dir: TempDir,
}

impl Zone {
    async fn with(resources: &str) -> Zone {
        // No proxy is connected, so every rollout is complete.
        let rollout = serde_json::to_string(&Rollout::default()).unwrap();
        let mut app = App::new(ApiOptions::default());
        app.router = app.router.route("/_rollout", get(async move || rollout));

        let server = serve(app).await;
        server.app.store.preload(bundle(resources)).await;
        let dir = tempfile::tempdir().unwrap();
        Zone { server, dir }
    }

    /// The user `ann` may write the MeshTimeouts with this `targetRef`.
    async fn with_role_for(target: &str) -> Zone {
        let rule = format!(
            "{{mesh: default, types: [MeshTimeout], access: [UPDATE, DELETE], \
             when: [{{targetRef: {target}}}]}}"
        );
        let role = format!("{{type: AccessRole, name: team, rules: [{rule}]}}");
        let binding = "{type: AccessRoleBinding, name: team, roles: [team], \
                       subjects: [{type: User, name: ann}]}";
        Zone::with(&[MESH, &role, binding].join("\n---\n")).await
    }

    /// Whether the command succeeds, and all that it prints.
    async fn run(&self, args: &[&str]) -> (bool, String) {
        let all = [args, &["--address", &self.server.url]].concat();
        let all = Vec::from_iter(all.into_iter().map(str::to_owned));
        let output = ikadactl(self.dir.path(), &all).await;
        let printed = text(&output.stdout) + &text(&output.stderr);
        (output.status.success(), printed)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_policy_is_handed_to_a_team_only_if_that_is_accepted() {
    let zone = Zone::with_role_for("{kind: Dataplane, labels: {app: web}}").await;
    let gain = "imposed: in its new form, user \"ann\" may change or delete it";

    let (succeeded, printed) = zone.run(&PLAN).await;

    assert!(!succeeded, "{printed}");
    assert!(printed.contains(gain), "{printed}");
    assert!(printed.contains("add --accept-permission-changes"));
    assert!(!zone.dir.path().join("steps").exists());

    let accepting = [&PLAN[..], &["--accept-permission-changes"]].concat();
    let (succeeded, printed) = zone.run(&accepting).await;

    assert!(succeeded, "{printed}");
    assert!(printed.contains("user \"ann\" may change"), "{printed}");
    assert!(zone.dir.path().join("steps/plan.json").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plan_names_who_loses_a_policy() {
    let zone = Zone::with_role_for("{kind: MeshSubset, tags: {app: web}}").await;

    let (succeeded, printed) = zone.run(&PLAN).await;

    assert!(succeeded, "{printed}");
    let loss = "user \"ann\" can no longer write it";
    assert!(printed.contains(loss), "{printed}");
}

/// A mesh with mTLS, a policy, and the role `web-team`, which has this rule and the user `ann`.
async fn zone_of_a_team(policy: &str, rule: &str) -> Zone {
    let resources = format!(
        "
type: Mesh
name: default
mtls: {{enabledBackend: ca, backends: [{{name: ca, type: builtin}}]}}
---
type: Dataplane
mesh: default
name: web-1
labels: {{app: web}}
networking: {{address: 192.0.2.1, inbound: [{{port: 80, tags: {{kuma.io/service: web}}}}]}}
---
{policy}
---
type: AccessRole
name: web-team
rules: [{{mesh: default, access: [CREATE, UPDATE, DELETE], {rule}}}]
---
{{type: AccessRole, name: other, rules: [{{types: [MeshRetry], access: [UPDATE]}}]}}
---
type: AccessRoleBinding
name: ann
roles: [other, web-team]
subjects: [{{type: User, name: ann}}]
"
    );
    Zone::with(&resources).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plan_names_the_role_of_a_permission_that_it_replaces() {
    let permission = "
type: MeshTrafficPermission
mesh: default
name: web
spec:
  targetRef: {kind: MeshService, name: web}
  from: [{targetRef: {kind: Mesh}, default: {action: Allow}}]";
    let rule =
        "types: [MeshTrafficPermission], when: [{targetRef: {kind: MeshService, name: web}}]";
    let zone = zone_of_a_team(permission, rule).await;

    let (succeeded, printed) = zone.run(&PLAN).await;

    assert!(succeeded, "{printed}");
    let loss = "MeshTrafficPermission default/web is deleted, and user \"ann\" could write it";
    assert!(printed.contains(loss), "{printed}");
    assert!(printed.contains("their role \"web-team\"."), "{printed}");
    assert!(!printed.contains("\"ann\" may write it"), "{printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_conversion_names_the_role_of_a_legacy_policy() {
    let permission = "
type: TrafficPermission
mesh: default
name: web
sources: [{match: {kuma.io/service: '*'}}]
destinations: [{match: {kuma.io/service: web}}]";
    let zone = zone_of_a_team(permission, "types: [TrafficPermission]").await;

    let (succeeded, printed) = zone.run(&["convert"]).await;

    assert!(succeeded, "{printed}");
    let loss = "TrafficPermission default/web is deleted, and user \"ann\" could write it";
    assert!(printed.contains(loss), "{printed}");
    assert!(printed.contains("their role \"web-team\"."), "{printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plan_does_not_mention_a_role_that_it_leaves_as_it_is() {
    let zone = Zone::with_role_for("{kind: Dataplane, labels: {app: db}}").await;

    let (succeeded, printed) = zone.run(&PLAN).await;

    assert!(succeeded, "{printed}");
    assert!(printed.contains("--steps steps --step 1"), "{printed}");
    assert!(!printed.contains("may write"), "{printed}");
    assert!(!printed.contains("\"ann\""), "{printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_printed_commands_quote_their_folder() {
    let zone = Zone::with(MESH).await;
    for (folder, word) in [("my steps", "'my steps'"), ("ann's", r"'ann'\''s'")] {
        let (succeeded, printed) = zone.run(&["convert", "--steps", folder]).await;

        assert!(succeeded, "{printed}");
        for flag in ["--step", "--undo"] {
            let command = format!("ikadactl convert --steps {word} {flag} 1");
            assert!(printed.contains(&command), "{printed}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_step_names_the_calls_whose_permission_it_changes() {
    let resources = "
{type: Mesh, name: default, mtls: {enabledBackend: ca, backends: [{name: ca, type: builtin}]}}
---
type: Dataplane
mesh: default
name: db-1
networking: {address: 192.0.2.1, inbound: [{port: 80, tags: {kuma.io/service: db}}]}
---
type: Dataplane
mesh: default
name: web-1
networking:
  address: 192.0.2.2
  inbound: [{port: 80, tags: {kuma.io/service: web}}]
  outbound: [{port: 10001, tags: {kuma.io/service: db}}]
";
    let permission = "
type: MeshTrafficPermission
mesh: default
name: all
spec: {from: [{targetRef: {kind: Mesh}, default: {action: Allow}}]}
";
    let zone = Zone::with(resources).await;
    let (succeeded, printed) = zone.run(&PLAN).await;
    assert!(succeeded, "{printed}");

    // No planned step changes a permission, unless the mesh has changed since.
    let path = zone.dir.path().join("steps/plan.json");
    let mut plan: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    let id = ResourceId::from(&Key::new(Kind::MeshTrafficPermission, "default", "all"));
    let step = &mut plan["steps"][0];
    step["writer"] = "api".into();
    step["requires"] = json!([]);
    step["awaits"] = json!([]);
    step["changes"] = json!([{"id": id, "after": yaml(permission)[0]}]);
    fs::write(&path, plan.to_string()).unwrap();

    let (_, printed) = zone.run(&[&PLAN[..], &["--step", "1"]].concat()).await;

    assert!(printed.contains("changes who may call"), "{printed}");
    let change = "web to db: Denied, and then Allowed";
    assert!(printed.contains(change), "{printed}");
}
