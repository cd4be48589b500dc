//! Permissions from observed calls in meshes of many forms. The statistics are simulated here, and
//! real in `tests/system/observed`.

use crate::common::App;
use async_trait::async_trait;
use ikada_api::{ApiOptions, ApiState, EnvoyError, EnvoyQuestion, Envoys};
use ikada_api_types::observed_permissions::{CallPermission, PermissionPlan, PermissionStage};
use ikada_model::{Json, Key, Kind, Labels, Mode, Resource};
use ikada_world::{Op, Put, Replicator};
use serde_json::{Value, json};
use std::sync::Arc;

pub const ZONE: Mode = Mode::Zone { federated: false };

/// `web` and `bad` have called `api`, and somebody unknown has called `db`.
struct Proxies;

#[async_trait]
impl Envoys for Proxies {
    async fn ask(&self, proxy: &Resource, _: EnvoyQuestion) -> Result<Vec<u8>, EnvoyError> {
        let cluster = if ["web", "bad"].contains(&proxy.display_name()) {
            "api"
        } else {
            "localhost_8080"
        };
        Ok(format!(
            "server.concurrency: 1\nserver.uptime: 7200\ncluster.{cluster}.upstream_rq_completed: \
             9\n"
        )
        .into_bytes())
    }
}

pub async fn start(mode: Mode, permissions: Vec<Value>) -> App {
    start_with(mode, permissions, |state| {
        state.with_envoys(Arc::new(Proxies))
    })
    .await
}

/// On a global, `web` runs in another zone than the others.
pub async fn start_with(
    mode: Mode,
    permissions: Vec<Value>,
    connect: impl FnOnce(ApiState) -> ApiState,
) -> App {
    let app = App::of(
        ApiOptions {
            mode,
            ..ApiOptions::default()
        },
        connect,
    );
    let put = |kind: Kind, name: &str, labels: Labels, spec: Value| {
        Op::Put(Put::new(
            Key::new(
                kind,
                if kind.is_mesh_scoped() { "default" } else { "" },
                name,
            ),
            labels,
            Json::from_value(&spec),
        ))
    };
    let connected = json!({"subscriptions": [{"id": "1", "connectTime": "2024-01-01T00:00:00Z"}]});
    let mtls =
        json!({"mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]}});
    let mut ops = vec![put(Kind::Mesh, "default", Labels::new(), mtls)];
    for (name, zone) in [
        ("api", "east"),
        ("bad", "east"),
        ("db", "east"),
        ("web", "west"),
    ] {
        let labels = [("kuma.io/zone", zone), ("kuma.io/origin", "zone")]
            .map(|(key, value)| (key.to_owned(), value.to_owned()));
        let inbound =
            json!({"port": 8080, "tags": {"kuma.io/service": name, "kuma.io/protocol": "http"}});
        let labels = if mode == Mode::Global {
            labels.into()
        } else {
            Labels::new()
        };
        ops.push(put(
            Kind::Dataplane,
            name,
            labels,
            json!({"networking": {"address": "10.0.0.1", "inbound": [inbound]}}),
        ));
        ops.push(put(
            Kind::DataplaneInsight,
            name,
            Labels::new(),
            connected.clone(),
        ));
    }
    for zone in ["east", "west"]
        .into_iter()
        .filter(|_| mode == Mode::Global)
    {
        ops.extend([
            put(Kind::Zone, zone, Labels::new(), json!({})),
            put(Kind::ZoneInsight, zone, Labels::new(), connected.clone()),
        ]);
    }
    app.store.apply(ops);
    assert_eq!(write(&app, &json!({"resources": permissions})).await, 200);
    app
}

pub async fn write(app: &App, batch: &Value) -> u16 {
    app.send("POST", "/_batch", Some(batch.to_string().as_bytes()))
        .await
        .status
}

async fn plan(app: &App, query: &str) -> PermissionPlan {
    let answer = app
        .get(&format!("/meshes/default/_permissions?{query}"))
        .await;
    assert_eq!(answer.status, 200, "{}", answer.text);
    serde_json::from_value(answer.json()).unwrap()
}

async fn step(app: &App, query: &str) {
    let plan = plan(app, query).await;
    assert_eq!(write(app, &json!(plan.batch)).await, 200, "{plan:#?}");
}

async fn allow(app: &App, client: &str, service: &str) -> CallPermission {
    serde_json::from_value(
        app.get(&format!(
            "/meshes/default/_allow?client={client}&service={service}"
        ))
        .await
        .json(),
    )
    .unwrap()
}

async fn is_allowed(app: &App, client: &str, service: &str) -> bool {
    allow(app, client, service)
        .await
        .refusal
        .is_some_and(|refusal| refusal.contains("allowed already"))
}

pub fn permission(name: &str, spec: Value) -> Value {
    json!({"type": "MeshTrafficPermission", "mesh": "default", "name": name, "spec": spec})
}

pub fn rules(list: &str, kind: &str, id: &str) -> Value {
    json!({"rules": [{"default": {list: [{"spiffeID": {"type": kind, "value": id}}]}}]})
}

pub fn from(service: Option<&str>, action: &str) -> Value {
    let target = service.map_or(
        json!({"kind": "Mesh"}),
        |service| json!({"kind": "MeshSubset", "tags": {"kuma.io/service": service}}),
    );
    json!({"targetRef": target, "default": {"action": action}})
}

fn legacy(source: &str) -> Value {
    let selector = |service: &str| json!([{"match": {"kuma.io/service": service}}]);
    json!({
        "type": "TrafficPermission",
        "mesh": "default",
        "name": "old",
        "sources": selector(source),
        "destinations": selector("*"),
    })
}

#[tokio::test]
async fn every_form_of_allow_all_is_replaced_and_denials_stay() {
    let by_rules = vec![
        permission("all", rules("allow", "Prefix", "spiffe://default")),
        permission("no", rules("deny", "Exact", "spiffe://default/bad")),
    ];
    let by_from = vec![permission(
        "all",
        json!({"from": [from(None, "Allow"), from(Some("bad"), "Deny")]}),
    )];
    for (mode, permissions, allows_bad) in [
        (ZONE, by_rules.clone(), false),
        (Mode::Global, by_rules, false),
        (ZONE, by_from, false),
        (ZONE, vec![legacy("*")], true),
    ] {
        let app = start(mode, permissions).await;
        let proposal = plan(&app, "").await;
        let calls: Vec<String> = proposal
            .calls
            .iter()
            .map(|call| format!("{} {:?} {}", call.client, call.status, call.proposed))
            .collect();
        assert_eq!(
            calls,
            [
                if allows_bad {
                    "bad Allowed true"
                } else {
                    "bad Denied false"
                },
                "web Allowed true"
            ],
            "{proposal:#?}"
        );
        assert_eq!(
            proposal.risks,
            [
                "These services have served calls whose client was not observed: db.",
                "These services have served more calls than their clients have counted: db. Those \
                 calls may be from these services, whose Envoys may have dropped counters: api, \
                 bad, web."
            ]
        );
        step(&app, "step=shadow").await;
        assert!(
            is_allowed(&app, "db", "api").await && plan(&app, "step=enforce").await.batch.is_none()
        );
        step(&app, "step=enforce&acceptRisks=true").await;
        assert_eq!(plan(&app, "").await.stage, PermissionStage::Enforced);
        let verdicts = [
            is_allowed(&app, "web", "api").await,
            is_allowed(&app, "bad", "api").await,
            is_allowed(&app, "db", "api").await,
        ];
        assert_eq!(verdicts, [true, allows_bad, false]);
        step(&app, "step=rollback").await;
        assert!(
            is_allowed(&app, "db", "api").await
                && plan(&app, "step=rollback").await.batch.is_none()
        );
    }
}

#[tokio::test]
async fn a_zone_of_several_says_what_it_cannot_see_and_labels_its_policies() {
    let mut all = permission("all", rules("allow", "Prefix", "spiffe://default"));
    all["labels"] = json!({"kuma.io/origin": "zone"});
    let app = start(Mode::Zone { federated: true }, vec![all]).await;
    step(&app, "step=shadow").await;
    assert!(plan(&app, "").await.risks[0].contains("other zones"));
}

#[tokio::test]
async fn a_proposal_never_widens_a_narrower_permission() {
    let mut health = rules("allow", "Prefix", "spiffe://default");
    health["rules"][0]["default"]["allow"][0]["method"] = "GET".into();
    // The rule displaces what `from` allows.
    let app = start(
        ZONE,
        vec![
            permission("all", json!({"from": [from(None, "Allow")]})),
            permission("health", health),
        ],
    )
    .await;
    let proposal = plan(&app, "").await;
    assert!(
        proposal.batch.is_none() && proposal.calls.iter().all(|call| !call.proposed),
        "{proposal:#?}"
    );
}

/// Adds the proxy `SERVICE-2`, which has the tag `version: v2`.
fn add_second_version(app: &App, service: &str) {
    let inbound = json!({
        "port": 8080,
        "tags": {"kuma.io/service": service, "kuma.io/protocol": "http", "version": "v2"},
    });
    let spec =
        Json::from_value(&json!({"networking": {"address": "10.0.0.2", "inbound": [inbound]}}));
    app.store.apply(vec![Op::Put(Put::new(
        Key::new(Kind::Dataplane, "default", &format!("{service}-2")),
        Labels::new(),
        spec,
    ))]);
}

#[tokio::test]
async fn a_denied_subset_of_the_clients_stays_denied() {
    let v2 = json!({
        "targetRef": {"kind": "MeshSubset", "tags": {"version": "v2"}},
        "default": {"action": "Deny"},
    });
    let app = start(
        ZONE,
        vec![permission(
            "all",
            json!({"from": [from(None, "Allow"), v2]}),
        )],
    )
    .await;
    add_second_version(&app, "web");
    step(&app, "step=shadow").await;
    step(&app, "step=enforce&acceptRisks=true").await;
    assert_eq!(
        [
            is_allowed(&app, "web", "api").await,
            is_allowed(&app, "web-2", "api").await
        ],
        [true, false]
    );
}

#[tokio::test]
async fn a_closed_subset_of_the_servers_is_not_opened() {
    let app = start(
        ZONE,
        vec![permission(
            "no",
            rules("deny", "Exact", "spiffe://default/bad"),
        )],
    )
    .await;
    let mut first_only = rules("allow", "Prefix", "spiffe://default");
    first_only["targetRef"] = json!({"kind": "Dataplane", "name": "api"});
    // A name selects only proxies with the policy's zone label, and these proxies have none.
    app.store.apply(vec![Op::Put(Put::new(
        Key::new(Kind::MeshTrafficPermission, "default", "all"),
        Labels::new(),
        Json::from_value(&first_only),
    ))]);
    step(&app, "step=shadow").await;
    // The stored proposal selects this instance too.
    add_second_version(&app, "api");
    let proposal = plan(&app, "").await;
    assert!(
        proposal.calls.iter().all(|call| !call.proposed),
        "{proposal:#?}"
    );
    assert!(
        proposal
            .risks
            .iter()
            .any(|risk| risk.contains("would allow them") && risk.contains("web to api")),
        "{proposal:#?}"
    );
}

#[tokio::test]
async fn a_proposal_that_can_only_select_all_ports_by_their_tag_says_so() {
    let all = permission("all", rules("allow", "Prefix", "spiffe://default"));
    let app = start(ZONE, vec![all]).await;
    let inbound = |port: u32| json!({"port": port, "tags": {"kuma.io/service": "api"}});
    let networking = json!({"address": "10.0.0.2", "inbound": [inbound(8080), inbound(9090)]});
    app.store.apply(vec![Op::Put(Put::new(
        Key::new(Kind::Dataplane, "default", "api-2"),
        Labels::new(),
        Json::from_value(&json!({"networking": networking})),
    ))]);

    let notes = plan(&app, "").await.notes;

    for (text, name) in [
        ("which is deprecated", ": api."),
        ("also open the ports", ": observed-api."),
    ] {
        let is_it = |note: &String| note.contains(text) && note.ends_with(name);
        assert!(notes.iter().any(is_it), "{notes:#?}");
    }
}

#[tokio::test]
async fn a_permission_of_kubernetes_is_kept_and_the_user_is_told_how() {
    let app = start(
        ZONE,
        vec![permission(
            "no",
            rules("deny", "Exact", "spiffe://default/bad"),
        )],
    )
    .await;
    let labels: Labels = [(
        ikada_model::labels::KUBERNETES_UID.to_owned(),
        "1".to_owned(),
    )]
    .into();
    let spec = Json::from_value(&rules("allow", "Prefix", "spiffe://default"));
    app.store.apply(vec![Op::Put(Put::new(
        Key::new(Kind::MeshTrafficPermission, "default", "all"),
        labels,
        spec,
    ))]);
    assert!(
        plan(&app, "")
            .await
            .notes
            .iter()
            .any(|note| note.contains("--keep all"))
    );
    step(&app, "step=shadow").await;
    assert!(
        plan(&app, "step=enforce&acceptRisks=true")
            .await
            .refusal
            .unwrap()
            .contains("--keep all")
    );
    assert!(!plan(&app, "").await.in_force);
    step(&app, "step=enforce&acceptRisks=true&keep=all").await;
    assert!(plan(&app, "").await.in_force);
    let key = Key::new(Kind::MeshTrafficPermission, "default", "all");
    app.store.apply(vec![Op::Delete {
        key,
        expect: ikada_world::Expect::Any,
    }]);
    assert_eq!(
        [
            is_allowed(&app, "web", "api").await,
            is_allowed(&app, "db", "api").await
        ],
        [true, false]
    );
    assert!(plan(&app, "step=rollback").await.batch.is_none());
}

#[tokio::test]
async fn a_rollback_undoes_the_newest_enforcement_and_only_once() {
    const ENFORCE: &str = "step=enforce&acceptRisks=true";
    const KEEP: &str = "step=enforce&acceptRisks=true&keep=all";
    const ROLLBACK: &str = "step=rollback";
    let all = |name| permission(name, rules("allow", "Prefix", "spiffe://default"));
    let permissions = |app: &App| {
        let world = app.store.world();
        let stored = world.list(Kind::MeshTrafficPermission);
        Vec::from_iter(stored.map(|it| (it.name().to_owned(), Labels::clone(&it.labels))))
    };

    for (earlier, newest) in [
        (&[ENFORCE, ROLLBACK, KEEP][..], ENFORCE),
        (&[KEEP], ENFORCE),
        (&[ENFORCE, ROLLBACK], ENFORCE),
        (&[ENFORCE, ROLLBACK], KEEP),
        (&[], KEEP),
    ] {
        for names in [&["all"][..], &["all", "other"]] {
            let app = start(ZONE, names.iter().copied().map(all).collect()).await;
            step(&app, "step=shadow").await;
            for query in earlier {
                step(&app, query).await;
            }
            let before = permissions(&app);

            step(&app, newest).await;
            step(&app, ROLLBACK).await;

            assert_eq!(permissions(&app), before, "{earlier:?} {newest} {names:?}");
            assert!(plan(&app, ROLLBACK).await.batch.is_none());
        }
    }
}

#[tokio::test]
async fn no_step_overwrites_a_later_change() {
    let all = |service: &str| {
        permission(
            "all",
            json!({"from": [from(None, "Allow"), from(Some(service), "Deny")]}),
        )
    };
    let app = start(ZONE, vec![all("bad")]).await;
    step(&app, "step=shadow").await;
    let stale = plan(&app, "step=enforce&acceptRisks=true").await.batch;
    assert_eq!(
        (
            write(&app, &json!({"resources": [all("db")]})).await,
            write(&app, &json!(stale)).await
        ),
        (200, 412)
    );
    step(&app, "step=enforce&acceptRisks=true").await;
    write(
        &app,
        &json!({"resources": [permission("all", json!({"from": [from(Some("other"), "Deny")]}))]}),
    )
    .await;
    assert!(
        plan(&app, "step=rollback")
            .await
            .refusal
            .unwrap()
            .contains("default/all has changed since")
    );
    assert_eq!(
        app.get("/meshes/default/_permissions?keep=misspelt")
            .await
            .status,
        400
    );
}

#[tokio::test]
async fn allowing_one_call_locks_nobody_else_out() {
    let by_rules = permission("web", rules("allow", "Exact", "spiffe://default/web"));
    for existing in [
        by_rules,
        permission("web", json!({"from": [from(Some("web"), "Allow")]})),
    ] {
        let app = start(ZONE, vec![existing]).await;
        assert_eq!(
            write(&app, &json!(allow(&app, "db", "api").await.batch)).await,
            200
        );
        assert!(
            app.store
                .world()
                .find(Kind::MeshTrafficPermission, "default", "allow-db-to-api")
                .is_some()
        );
        for (client, service, wanted) in [
            ("db", "api", true),
            ("web", "api", true),
            ("bad", "api", false),
            ("db", "web", false),
        ] {
            assert_eq!(
                is_allowed(&app, client, service).await,
                wanted,
                "{client} to {service}"
            );
        }
    }
    for (existing, reason) in [
        (legacy("web"), "ikadactl convert"),
        (
            permission("no", rules("deny", "Exact", "spiffe://default/db")),
            "denies",
        ),
    ] {
        let app = start(ZONE, vec![existing]).await;
        assert!(
            allow(&app, "db", "api")
                .await
                .refusal
                .unwrap()
                .contains(reason)
        );
        assert_eq!(
            app.get("/meshes/default/_allow?client=db&service=misspelt")
                .await
                .status,
            404
        );
    }
}
