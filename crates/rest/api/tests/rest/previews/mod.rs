//! A write does what its preview showed, and repeating it is harmless.

mod two_users;

use crate::{
    common::{Answer, App, REMOTE},
    rbac::Team,
};
use ikada_api::ApiOptions;
use ikada_model::{Json, Key, Kind, Labels};
use ikada_world::{Op, Put, Replicator};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// An administrator with a name of their own.
struct User<'a> {
    app: &'a App,
    bearer: String,
}

impl<'a> User<'a> {
    async fn named(app: &'a App, name: &str) -> User<'a> {
        let claims = json!({"name": name, "groups": ["mesh-system:admin"], "validFor": "1h"});
        let claims = claims.to_string();
        let token = app.send("POST", "/tokens/user", Some(claims.as_bytes()));
        let bearer = format!("Bearer {}", token.await.text);
        User { app, bearer }
    }

    async fn post(&self, path: &str, body: &Value) -> Answer {
        let headers = [
            ("authorization", self.bearer.as_str()),
            ("content-type", "application/json"),
        ];
        let body = body.to_string().into_bytes();
        self.app.request("POST", path, &headers, body, REMOTE).await
    }

    async fn ok(&self, path: &str, body: &Value) -> Value {
        let answer = self.post(path, body).await;
        assert_eq!(answer.status, 200, "{}", answer.text);
        answer.json()
    }

    async fn apply(&self, resource: Value) -> Value {
        self.ok("/_batch", &json!({"resources": [resource]})).await
    }

    async fn dry_run(&self, path: &str, body: &Value) -> Value {
        let mut body = body.clone();
        body["dryRun"] = true.into();
        self.ok(path, &body).await
    }
}

fn guarded(path: &str, preview: &Value) -> String {
    format!(
        "{path}?previewId={}",
        preview["previewId"].as_str().unwrap()
    )
}

fn timeout_id(mesh: &str, name: &str) -> Value {
    json!({"type": "MeshTimeout", "mesh": mesh, "name": name})
}

fn timeout(mesh: &str, name: &str, seconds: u64) -> Value {
    let default = json!({"idleTimeout": format!("{seconds}s")});
    let mut resource = timeout_id(mesh, name);
    resource["spec"] = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": default}]});
    resource
}

fn delete_mesh(name: &str) -> Value {
    json!({"delete": [{"type": "Mesh", "name": name}]})
}

/// The labels and the spec of everything in the store, by `TYPE MESH NAME`.
type Snapshot = BTreeMap<String, (Value, Value)>;

fn snapshot(app: &App) -> Snapshot {
    let world = app.store.world();
    let all = world.iter().map(|(_, r)| {
        let name = format!("{} {} {}", r.kind(), r.mesh(), r.name());
        (name, (json!(*r.labels), r.spec.parsed()))
    });
    all.collect()
}

fn name_of(item: &Value) -> String {
    let fields = ["type", "mesh", "name"].map(|field| item[field].as_str().unwrap_or_default());
    fields.join(" ")
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn names(items: &Value, outcome: &str) -> Vec<String> {
    let all = list(items).iter().filter(|it| it["outcome"] == outcome);
    let mut names = Vec::from_iter(all.map(name_of));
    names.sort();
    names
}

#[tokio::test]
async fn a_dry_run_lists_all_that_goes_with_a_mesh() {
    let app = App::started(ApiOptions::default()).await;
    let ann = User::named(&app, "ann").await;
    let before = snapshot(&app);

    // The new mesh's keys are random, and differ from those of the dry run.
    let create = json!({"resources": [{"type": "Mesh", "name": "shop"}]});
    let preview = ann.dry_run("/_batch", &create).await;
    ann.ok(&guarded("/_batch", &preview), &create).await;
    let mut contents = Vec::from_iter(snapshot(&app).into_keys());
    contents.retain(|name| !before.contains_key(name) && name != "Mesh  shop");
    assert!(contents.iter().any(|name| name.starts_with("Secret shop")));
    assert_eq!(names(&preview["companions"], "created"), contents);

    let delete = delete_mesh("shop");
    let preview = ann.dry_run("/_batch", &delete).await;
    assert_eq!(names(&preview["companions"], "deleted"), contents);

    ann.apply(timeout("shop", "late", 1)).await;
    let refused = ann.post(&guarded("/_batch", &preview), &delete).await;
    assert_eq!(refused.status, 409);
    let new = &refused.json()["preview"];
    assert!(names(&new["companions"], "deleted").contains(&"MeshTimeout shop late".to_owned()));

    ann.apply(timeout("default", "unrelated", 1)).await;
    ann.ok(&guarded("/_batch", new), &delete).await;
    assert!(app.store.world().mesh("shop").is_none());
}

#[tokio::test]
async fn a_dry_run_lists_the_installed_permission_that_a_mesh_declines() {
    use ikada_model::mesh::installed;

    let app = App::started(ApiOptions::default()).await;
    let ann = User::named(&app, "ann").await;
    let mesh = Key::new(Kind::Mesh, "", installed::MESH);
    let permission = Key::new(
        Kind::MeshTrafficPermission,
        installed::MESH,
        installed::PERMISSION,
    );
    let put = |key, spec: Value| Op::Put(Put::new(key, Labels::new(), Json::from(spec)));
    app.store.apply(vec![
        put(mesh, installed::mesh_spec()),
        put(permission, installed::permission_spec()),
    ]);
    let mut declining = installed::mesh_spec();
    declining["type"] = "Mesh".into();
    declining["name"] = installed::MESH.into();
    declining["skipCreatingInitialPolicies"] = json!(["*"]);

    let preview = ann
        .dry_run("/_batch", &json!({"resources": [declining]}))
        .await;

    assert_eq!(
        names(&preview["companions"], "deleted"),
        ["MeshTrafficPermission default allow-mesh"]
    );
}

#[tokio::test]
async fn a_dry_run_only_counts_what_the_caller_may_not_read() {
    let team = Team::start().await;
    let admin = User::named(&team.app, "root").await;
    let rule = json!({"types": ["Mesh"], "access": ["READ", "DELETE"]});
    let role = json!({"type": "AccessRole", "name": "web", "rules": [rule]});
    let resources = [role, timeout("canary-mesh", "hidden", 1)];
    admin.ok("/_batch", &json!({"resources": resources})).await;
    let mut delete = delete_mesh("canary-mesh");
    delete["dryRun"] = true.into();
    let all = admin.ok("/_batch", &delete).await;

    let answer = team.send("POST", "/_batch", delete).await;

    assert_eq!(answer.status, 200, "{}", answer.text);
    assert_eq!(answer.json()["companions"], Value::Null);
    assert_eq!(
        answer.json()["unlistedCompanions"],
        list(&all["companions"]).len()
    );
}

#[tokio::test]
async fn a_change_between_the_comparison_and_the_commit_outdates_the_preview() {
    let app = App::started(ApiOptions::default()).await;
    let ann = User::named(&app, "ann").await;
    let key = Key::new(Kind::MeshTimeout, "default", "a");
    let by_name = json!({"delete": [timeout_id("default", "a")]});

    for delete in [by_name, delete_mesh("default")] {
        ann.apply(timeout("default", "a", 1)).await;
        let path = guarded("/_batch", &ann.dry_run("/_batch", &delete).await);
        let stall = app.store.stall().await;
        let proposals = app.store.proposals();
        let overtake = async {
            while app.store.proposals() == proposals {
                tokio::task::yield_now().await;
            }
            let spec = Json::from(timeout("default", "a", 2)["spec"].take());
            let put = Put::new(key.clone(), Labels::new(), spec);
            app.store.apply(vec![Op::Put(put)]);
            drop(stall);
        };

        let (answer, ()) = tokio::join!(ann.post(&path, &delete), overtake);

        assert_eq!(answer.status, 409, "{}", answer.text);
        assert!(answer.json()["preview"].is_object());
        assert!(app.store.world().get(&key).is_some());
    }
}

#[tokio::test]
async fn no_write_ignores_a_preview_id() {
    let app = App::started(ApiOptions::default()).await;
    let ann = User::named(&app, "ann").await;
    ann.apply(timeout("default", "a", 1)).await;
    let before = snapshot(&app);
    let batch = json!({"resources": [timeout("default", "a", 2)]});
    let other = json!({"resources": [timeout("default", "a", 3)]});
    let of_other = guarded("/_batch", &ann.dry_run("/_batch", &other).await);

    for (path, body) in [
        (of_other.as_str(), &batch),
        ("/_batch?previewId=", &batch),
        (
            "/_batch/watch?previewId=0",
            &json!({"batch": batch, "seconds": 1}),
        ),
    ] {
        assert_eq!(ann.post(path, body).await.status, 409, "{path}");
    }
    let single = app.send("DELETE", "/meshes/default/meshtimeouts/a?previewId=0", None);
    assert_eq!(single.await.status, 400);
    assert_eq!(snapshot(&app), before);
}

#[tokio::test]
async fn a_second_rollback_does_not_undo_the_first() {
    let app = App::started(ApiOptions::default()).await;
    let ann = User::named(&app, "ann").await;
    ann.apply(timeout("default", "a", 1)).await;
    let good = snapshot(&app);
    let bad = ann.apply(timeout("default", "a", 2)).await;
    let mut rollback = json!({"resource": timeout_id("default", "a"), "message": "why: 1"});

    let first = ann.ok("/_rollback", &rollback).await;
    let second = ann.ok("/_rollback", &rollback).await;

    assert_eq!(snapshot(&app), good);
    assert_eq!(second["written"], false);
    assert_eq!(second["revision"], first["revision"]);
    let warning = second["items"][0]["warnings"][0].as_str().unwrap();
    assert!(warning.ends_with(&format!("to revision {}", bad["revision"])));

    let bob = User::named(&app, "bob").await;
    assert_eq!(bob.post("/_rollback", &rollback).await.status, 400);

    rollback["revision"] = bad["revision"].clone();
    assert_eq!(ann.ok("/_rollback", &rollback).await["written"], true);

    let revert = timeout("default", "a", 3);
    let revert = json!({"resources": [revert], "message": "rollback to revision 1"});
    ann.ok("/_batch", &revert).await;
    let undo = json!({"resource": timeout_id("default", "a")});
    assert_eq!(ann.ok("/_rollback", &undo).await["written"], true);
}

#[tokio::test]
async fn a_repeated_save_recognises_its_own_write_and_no_other() {
    let app = App::started(ApiOptions::default()).await;
    let ann = User::named(&app, "ann").await;
    let bob = User::named(&app, "bob").await;
    let save = |seconds: u64, base: &Value| {
        let mut precondition = timeout_id("default", "a");
        precondition["etag"] = json!(base.as_u64().map(|version| format!("\"{version}\"")));
        json!({"resources": [timeout("default", "a", seconds)], "preconditions": [precondition]})
    };

    let mut base = Value::Null;
    for seconds in [1, 2] {
        let request = save(seconds, &base);
        let first = ann.ok("/_batch", &request).await;
        ann.ok("/_preview", &json!({"batch": request, "skipImpact": true}))
            .await;
        let second = ann.ok("/_batch", &request).await;
        assert_eq!(second["written"], false);
        assert_eq!(second["revision"], first["revision"]);

        assert_eq!(bob.post("/_batch", &request).await.status, 412);
        assert_eq!(ann.post("/_batch", &save(9, &base)).await.status, 412);
        assert_eq!(
            ann.post("/_batch", &save(seconds, &json!(1))).await.status,
            412
        );
        base = first["revision"].clone();
    }
}
