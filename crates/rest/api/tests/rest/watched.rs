//! The verdict of a watched write when proxies misbehave. They are simulated here, and real in
//! `tests/system/observed`.

use crate::{
    adoption::{caller, mesh_tls, report},
    common::App,
    observed::{ZONE, permission, rules, start_with},
};
use async_trait::async_trait;
use ikada_admission::{DefaultsOptions, ensure_defaults};
use ikada_api::{ApiOptions, ApiState, EnvoyError, EnvoyQuestion, Envoys, RolloutSource};
use ikada_api_types::{
    batch::{PendingProxy, ProxyState, Rollout, ZoneRollout, ZoneRolloutState},
    watched_write::{WatchState, WatchedWrite},
};
use ikada_model::{Key, Kind, Mode, Resource, mesh::installed, plain_text::PlainTextCaller};
use ikada_world::{ProposeError, World};
use serde_json::{Value, json};
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    QuietClient,
    UnreadClient,
    Rejection,
    LateRejection,
    KumaZone,
}

/// `web` calls `api` 100 times between two readings, and no call fails.
struct Proxies {
    fault: Fault,
    readings: AtomicU64,
    rollouts: AtomicU64,
}

#[async_trait]
impl Envoys for Proxies {
    async fn ask(&self, proxy: &Resource, _: EnvoyQuestion) -> Result<Vec<u8>, EnvoyError> {
        let calls = match (proxy.name(), self.fault) {
            ("web", _) => 100 * (self.readings.fetch_add(1, SeqCst) + 1),
            ("db", Fault::QuietClient) => 7,
            ("db", Fault::UnreadClient) => {
                return Err(EnvoyError::Proxy("connection refused".to_owned()));
            }
            _ => 0,
        };
        Ok(
            format!("server.uptime: 7200\ncluster.api.upstream_rq_completed: {calls}\n")
                .into_bytes(),
        )
    }
}

#[async_trait]
impl RolloutSource for Proxies {
    async fn rollout(&self, _: u64, _: Vec<String>) -> Rollout {
        // The first question comes before the write, and the second finds it acknowledged.
        match (self.fault, self.rollouts.fetch_add(1, SeqCst)) {
            (Fault::Rejection, 1) | (Fault::LateRejection, 2..) => {
                let [mesh, name, node, zone] = ["default", "api", "cp", ""].map(str::to_owned);
                vec![PendingProxy {
                    state: ProxyState::Rejected,
                    mesh,
                    name,
                    node,
                    zone,
                    reason: None,
                }]
                .into()
            }
            (Fault::KumaZone, _) => {
                let zone = ZoneRollout {
                    name: "old".to_owned(),
                    state: ZoneRolloutState::Unsupported,
                    acknowledged: 0,
                    pending: 0,
                    reason: None,
                };
                Rollout {
                    zones: vec![zone],
                    ..Rollout::default()
                }
            }
            _ => Rollout::default(),
        }
    }
}

/// The last event of a watched write.
async fn watch(mode: Mode, fault: Fault, resource: Value) -> WatchedWrite {
    let proxies = Arc::new(Proxies {
        fault,
        readings: AtomicU64::new(0),
        rollouts: AtomicU64::new(0),
    });
    let connect = |mut state: ApiState| {
        state.rollouts = Some(proxies.clone());
        state.with_envoys(proxies.clone())
    };
    let mut all = permission("all", rules("allow", "Prefix", "spiffe://default"));
    if mode.is_federated() {
        all["labels"] = json!({"kuma.io/origin": "zone"});
    }
    let app = start_with(mode, vec![all], connect).await;
    let request = json!({
        "batch": {"resources": [resource]},
        "seconds": 1,
    });
    last_event(&app, &request).await
}

async fn last_event(app: &App, request: &Value) -> WatchedWrite {
    let answer = app
        .send(
            "POST",
            "/_batch/watch",
            Some(request.to_string().as_bytes()),
        )
        .await;
    let (_, last) = answer
        .text
        .rsplit_once("data: ")
        .unwrap_or_else(|| panic!("{answer:?}"));
    serde_json::from_str(last).unwrap()
}

async fn check((fault, state, summary): (Fault, WatchState, &str)) {
    let denial = permission("no", rules("deny", "Exact", "spiffe://default/bad"));
    let end = watch(ZONE, fault, denial).await;
    assert!(
        end.state == state && end.summary.contains(summary),
        "{fault:?}: {end:#?}"
    );
}

#[tokio::test]
async fn a_write_passes_only_with_evidence() {
    let cases = [
        (
            Fault::None,
            WatchState::Passed,
            "No affected call fails more often",
        ),
        (
            Fault::QuietClient,
            WatchState::Inconclusive,
            "1 of 2 had too little traffic",
        ),
        (
            Fault::UnreadClient,
            WatchState::Inconclusive,
            "1 of 4 proxies were restarted or could not be read",
        ),
        (
            Fault::KumaZone,
            WatchState::Inconclusive,
            "have not acknowledged",
        ),
        (
            Fault::LateRejection,
            WatchState::Failed,
            "the proxy api rejected it",
        ),
    ];
    futures::future::join_all(cases.map(check)).await;
}

/// Makes `db` strict. If it `calls_again`, its caller in plain text is rejected after the write.
async fn lock_out(calls_again: bool) -> (App, WatchedWrite) {
    let proxies = Arc::new(Proxies {
        fault: Fault::None,
        readings: AtomicU64::new(0),
        rollouts: AtomicU64::new(0),
    });
    let connect = |mut state: ApiState| {
        state.rollouts = Some(proxies.clone());
        state.with_envoys(proxies.clone())
    };
    let all = permission("all", rules("allow", "Prefix", "spiffe://default"));
    let app = start_with(ZONE, vec![all, mesh_tls("mode", "Permissive")], connect).await;
    let known = caller("192.0.2.9", 60);
    report(&app, "db", 600, std::slice::from_ref(&known));

    let rejection = async {
        let is_strict = async || {
            let stored = app.get("/meshes/default/meshtlses/mode").await;
            stored.text.contains("Strict")
        };
        while calls_again && !is_strict().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let rejected = u64::from(calls_again);
        report(&app, "db", 600, &[PlainTextCaller { rejected, ..known }]);
    };
    let request = json!({
        "batch": {"resources": [mesh_tls("mode", "Strict")]},
        "seconds": if calls_again { 8 } else { 1 },
        "rollbackOnError": true,
    });

    let (end, ()) = tokio::join!(last_event(&app, &request), rejection);
    (app, end)
}

#[tokio::test]
async fn a_write_that_rejects_a_caller_in_plain_text_is_rolled_back() {
    let (app, end) = lock_out(true).await;

    assert_eq!(end.state, WatchState::RolledBack, "{end:#?}");
    let reason = "db:8080 rejected the plain-text calls of 192.0.2.9";
    assert!(end.summary.contains(reason), "{}", end.summary);
    assert_eq!(end.calls[0].client, "192.0.2.9");
    let stored = app.get("/meshes/default/meshtlses/mode").await;
    assert!(stored.text.contains("Permissive"));
}

#[tokio::test]
async fn a_write_does_not_pass_while_a_locked_out_caller_is_silent() {
    let (_, end) = lock_out(false).await;

    assert_eq!(end.state, WatchState::Inconclusive, "{end:#?}");
    assert!(end.summary.contains("192.0.2.9 has called db:8080"));
}

#[tokio::test]
async fn a_write_with_an_unknown_outcome_says_so() {
    let proxies = Arc::new(Proxies {
        fault: Fault::None,
        readings: AtomicU64::new(0),
        rollouts: AtomicU64::new(0),
    });
    let connect = |mut state: ApiState| {
        state.rollouts = Some(proxies.clone());
        state.with_envoys(proxies.clone())
    };
    let all = permission("all", rules("allow", "Prefix", "spiffe://default"));
    let app = start_with(ZONE, vec![all], connect).await;
    app.store.conditions().failures = vec![ProposeError::Unknown; 20];
    let denial = permission("no", rules("deny", "Exact", "spiffe://default/bad"));
    let request = json!({"batch": {"resources": [denial]}, "seconds": 1});

    let end = last_event(&app, &request).await;

    assert_eq!(end.state, WatchState::WriteFailed);
    assert_eq!(end.status, Some(504));
    assert!(end.summary.contains("neither watched"), "{}", end.summary);
}

#[tokio::test]
async fn a_rollback_restores_the_permission_that_a_mesh_took_with_it() {
    let proxies = Arc::new(Proxies {
        fault: Fault::Rejection,
        readings: AtomicU64::new(0),
        rollouts: AtomicU64::new(0),
    });
    let app = App::of(ApiOptions::default(), |mut state: ApiState| {
        state.rollouts = Some(proxies.clone());
        state.with_envoys(proxies.clone())
    });
    let mesh = Key::new(Kind::Mesh, "", "default");
    let permission = Key::new(Kind::MeshTrafficPermission, "default", "allow-mesh");
    let defaults = DefaultsOptions {
        settings: ApiOptions::default().admission(),
        skip_tenant_resources: false,
        skip_mesh_creation: false,
        resources: vec![
            Resource::new(mesh, installed::mesh_spec().into()),
            Resource::new(permission, installed::permission_spec().into()),
        ],
        skip_hostname_generators: true,
        user_tokens: false,
        bootstrap_admin_token: false,
    };
    let installed = ensure_defaults(&defaults, &World::empty(), ikada_model::now()).await;
    for step in installed.unwrap() {
        app.store.apply(step.ops);
    }
    let mut mesh = app.get("/meshes/default").await.json();
    mesh["skipCreatingInitialPolicies"] = json!(["*"]);
    let request = json!({"batch": {"resources": [mesh]}, "seconds": 1, "rollbackOnError": true});

    let end = last_event(&app, &request).await;

    assert_eq!(end.state, WatchState::RolledBack, "{end:#?}");
    assert_eq!(end.result.unwrap().companions[0].id.name, "allow-mesh");
    let permission = "/meshes/default/meshtrafficpermissions/allow-mesh";
    assert_eq!(app.get(permission).await.status, 200);
}

#[tokio::test]
async fn a_zone_does_not_pass_a_write_that_other_zones_get() {
    let zone = Mode::Zone { federated: true };
    let to = json!({
        "targetRef": {"kind": "MeshService", "name": "orders"},
        "default": {"http": {"requestTimeout": "10ms"}},
    });
    let local = json!({
        "type": "MeshTimeout",
        "mesh": "default",
        "name": "orders",
        "labels": {"kuma.io/origin": "zone"},
        "spec": {"to": [to]},
    });
    let mut producer = local.clone();
    producer["name"] = "orders.store".into();
    producer["labels"]["k8s.kuma.io/namespace"] = "store".into();
    producer["labels"]["kuma.io/policy-role"] = "producer".into();

    let end = watch(zone, Fault::None, local).await;
    assert_eq!(end.state, WatchState::Passed, "{end:#?}");
    let end = watch(zone, Fault::None, producer).await;
    assert!(
        end.state == WatchState::Inconclusive && end.summary.contains("clients in other zones"),
        "{end:#?}"
    );
}
