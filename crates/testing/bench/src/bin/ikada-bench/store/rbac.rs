//! What RBAC adds to a PUT. Two APIs over one store take turns, so that both meet the same disk and
//! the same load.

use super::{inside::NoProxies, scenarios::at_most};
use anyhow::{Context, Result, ensure};
use axum::body::Body;
use http::{Method, Request, StatusCode};
use ikada_access::rbac::Rbac;
use ikada_api::{ApiOptions, ApiState, handle};
use ikada_bench::report::{Row, median};
use ikada_model::{Json, Key, Kind, Labels};
use ikada_pki::token::{KeyScope, SigningKey, UserClaims, generate_signing_key, issue};
use ikada_raft::{Options, RaftStore};
use ikada_world::{Command, Op, Put, Replicator};
use serde_json::{Value, json};
use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

const BINDINGS: usize = 1000;
/// The teams that the user is in. The last of them owns the policy.
const OWN_TEAMS: usize = 10;
const REQUESTS: usize = 1000;

fn target(team: usize) -> Value {
    json!({"kind": "Dataplane", "labels": {"team": format!("team-{team}")}})
}

/// A mesh, and for each team a role with a condition and a binding.
fn resources() -> Vec<Op> {
    let put = |kind, name: &str, spec: Value| {
        Op::Put(Put::new(
            Key::new(kind, "", name),
            Labels::new(),
            Json::from_value(&spec),
        ))
    };
    let teams = (0..BINDINGS).flat_map(|team| {
        let name = format!("team-{team}");
        let rule = json!({
            "mesh": "default",
            "access": ["CREATE", "UPDATE", "DELETE"],
            "when": [{"targetRef": target(team)}],
        });
        let binding = json!({"subjects": [{"type": "Group", "name": name}], "roles": [name]});
        [
            put(Kind::AccessRole, &name, json!({"rules": [rule]})),
            put(Kind::AccessRoleBinding, &name, binding),
        ]
    });
    teams
        .chain([put(Kind::Mesh, "default", json!({}))])
        .collect()
}

/// The status of one PUT, and its duration in microseconds.
async fn put(
    api: &Arc<ApiState>,
    token: &str,
    team: usize,
    change: usize,
) -> Result<(StatusCode, f64)> {
    let to = json!([{
        "targetRef": {"kind": "Mesh"},
        "default": {"connectionTimeout": format!("{}ms", change + 1)},
    }]);
    let body = json!({
        "type": "MeshTimeout",
        "mesh": "default",
        "name": "t",
        "spec": {"targetRef": target(team), "to": to},
    });
    let request = Request::builder()
        .method(Method::PUT)
        .uri("/meshes/default/meshtimeouts/t")
        .header("content-type", "application/json");
    let request = request
        .header("authorization", format!("Bearer {token}"))
        .body(Body::from(body.to_string()))?;
    let start = Instant::now();
    let status = handle(api.clone(), request).await.status();
    Ok((status, start.elapsed().as_secs_f64() * 1e6))
}

/// A team's PUT with a user token, under static access and under RBAC.
pub async fn rows(dir: &Path) -> Result<Vec<Row>> {
    tokio::spawn(measure(Options::new(dir.join("rbac")))).await?
}

async fn measure(options: Options) -> Result<Vec<Row>> {
    let store = RaftStore::open(options).await?;
    store
        .propose(Command {
            id: store.new_id(),
            ops: resources(),
        })
        .await?;
    let pem = generate_signing_key()?;
    let claims = UserClaims {
        name: "ann".into(),
        groups: (0..OWN_TEAMS).map(|team| format!("team-{team}")).collect(),
    };
    let key = SigningKey::latest(
        &KeyScope::User,
        [(
            KeyScope::User.default_secret_name().as_str(),
            pem.as_bytes(),
        )],
    )?
    .context("no signing key")?;
    let token = issue(&claims, &key, Duration::from_secs(3600), SystemTime::now())?;
    let user_token_public_keys = vec![(
        key.kid().to_owned(),
        ikada_pki::token::public_key_pem(pem.as_bytes())?,
    )];
    let api = |rbac| {
        let options = ApiOptions {
            rbac,
            user_token_public_keys: user_token_public_keys.clone(),
            ..ApiOptions::default()
        };
        Arc::new(ApiState::new(store.clone(), Arc::new(NoProxies), options))
    };
    let apis = [
        api(None),
        api(Some(Rbac {
            restrict_reads: true,
            ..Rbac::default()
        })),
    ];
    ensure!(
        put(&apis[1], &token, OWN_TEAMS, 0).await?.0 == StatusCode::FORBIDDEN,
        "RBAC allows another team's policy"
    );
    let mut times = [Vec::new(), Vec::new()];
    for change in 0..2 * REQUESTS {
        let (status, micros) = put(&apis[change % 2], &token, OWN_TEAMS - 1, change).await?;
        ensure!(status.is_success(), "a PUT was answered with {status}");
        times[change % 2].push(micros);
    }
    store.shutdown().await?;
    let without = median(&times[0]);
    let with = median(&times[1]);
    Ok(vec![Row {
        what: format!(
            "policy PUT with RBAC, {BINDINGS} bindings and a `when` condition, inside of the \
             process: p50"
        ),
        ours: format!("{with:.0} µs"),
        peer: format!("with static access: {without:.0} µs"),
        ratio: format!("{:.2}", with / without),
        target: "≤ 1.10".to_owned(),
        met: at_most(with / without, 1.1),
    }])
}
