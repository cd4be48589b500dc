//! `zone join` against the REST API of a Kuma global. An Ikada global answers the zone's probe.

use super::migration::replay;
use anyhow::Result;
use ikada_harness::{Global, Zone, ikadactl};
use ikada_model::Kind;
use serde_json::{Value, json};
use std::{collections::BTreeMap, fs};

/// Kuma 2.14 answers `404: Page Not Found` for the lists of these kinds.
const MISSING_KINDS: [&str; 3] = ["MeshGlobalRateLimit", "MeshOPA", "OPAPolicy"];

async fn empty_kuma_global(index: Value) -> String {
    let mut bodies: BTreeMap<String, Value> = Kind::all()
        .filter(|kind| !MISSING_KINDS.contains(&kind.name()))
        .map(|kind| (format!("/{}", kind.descriptor().path), json!({"items": []})))
        .collect();
    let secrets = Kind::GlobalSecret.descriptor().path;
    bodies.extend([
        ("/".to_owned(), index),
        ("/config".to_owned(), json!({"mode": "global"})),
        ("/zones/west/_overview".to_owned(), json!({})),
        (format!("/{secrets}/zone-token-revocations"), json!({})),
    ]);
    replay(bodies).await
}

fn policy(kind: &str, spec: &Value) -> Value {
    json!({"type": kind, "mesh": "shop", "name": "own", "spec": spec})
}

#[tokio::test]
async fn a_join_names_what_a_kuma_global_cannot_store() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let global = Global::start(dir.path(), &[]).await?;
    let token = dir.path().join("token");
    fs::write(&token, global.token("west", "cp").await?)?;
    let kuma = empty_kuma_global(global.cp.api.get("/").await?.json()?).await;

    let zone = Zone::start(dir.path(), "west", &[]).await?;
    let reader = json!({"spiffeID": {"type": "Prefix", "value": "spiffe://shop"}, "method": "GET"});
    let module = json!({"rego": {"inlineString": "package envoy.authz\nallow := true"}});
    for resource in [
        json!({"type": "Mesh", "name": "shop", "networking": {"webSockets": true}}),
        policy(
            "MeshTrafficPermission",
            &json!({"rules": [{"default": {"allow": [reader]}}]}),
        ),
        policy("MeshOPA", &json!({"default": {"appendPolicies": [module]}})),
    ] {
        zone.cp.api.apply(&resource).await?;
    }

    let arguments = [
        "zone",
        "join",
        "--dry-run",
        &format!("--global={kuma}"),
        &format!("--global-ca-cert-file={}", global.ca_file().await?),
        &format!("--sync-address=grpcs://localhost:{}", global.kds_port),
        &format!("--zone-token-file={}", token.display()),
    ];
    let plan = ikadactl(&zone.cp, &arguments).await?;

    for text in [
        "cannot move: the global does not know this type",
        "cannot move: Kuma does not know path or method in allow",
        "cannot move unchanged: Kuma does not know networking.webSockets",
    ] {
        assert!(plan.contains(text), "{text}: {plan}");
    }
    Ok(())
}
