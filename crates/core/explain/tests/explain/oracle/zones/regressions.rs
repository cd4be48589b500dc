//! Single cases on the three control planes of the oracle, without Envoys.

use super::{
    super::{control::Control, meshes::inbound},
    layout::{Write, in_mesh},
    planes::{Deployment, EAST, GLOBAL, WEST, settle},
    proxies,
};
use ikada_api_types::unreachable::UnreachableCalls;
use ikada_explain::{Explainer, Scope};
use serde_json::{Value, json};
use std::sync::Arc;

fn write(deployment: &mut Deployment, place: &'static str, body: Value) {
    let Write { body, .. } = Write::new(place, body);
    deployment.at(place).write(&body).unwrap();
    deployment.converge(|zone| proxies::insights(zone, &[]));
}

/// Each zone has an ingress, and an instance of `web` that may call the other zone's.
fn deploy(mode: &str) -> Deployment {
    let mut deployment = Deployment::start(Control::new().empty);
    let mesh = json!({
        "type": "Mesh",
        "name": "default",
        "labels": ikada_model::mesh::installed::labels(),
        "meshServices": {"mode": mode},
        "mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]},
        "routing": {"zoneEgress": true},
    });
    write(&mut deployment, GLOBAL, mesh);
    let allow = [
        "default",
        "default.east.mesh.local",
        "default.west.mesh.local",
    ]
    .map(|domain| json!({"spiffeID": {"type": "Prefix", "value": format!("spiffe://{domain}")}}));
    let rules = json!({"rules": [{"default": {"allow": allow}}]});
    write(
        &mut deployment,
        GLOBAL,
        in_mesh("MeshTrafficPermission", "all", rules),
    );
    for (zone, other, address) in [(EAST, WEST, "192.0.2.1"), (WEST, EAST, "192.0.2.2")] {
        let networking = json!({
            "address": address,
            "port": 10001,
            "advertisedAddress": address,
            "advertisedPort": 10001,
        });
        let ingress = json!({"type": "ZoneIngress", "name": "in", "networking": networking});
        write(&mut deployment, zone, ingress);
        let labels = json!({"kuma.io/display-name": "web", "kuma.io/zone": other});
        let backend = json!({"kind": "MeshService", "labels": labels, "port": 80});
        let dataplane = json!({
            "type": "Dataplane",
            "mesh": "default",
            "name": "web-1",
            "labels": {"app": "web"},
            "networking": {
                "address": address,
                "inbound": [inbound(80, 8080, "web", "http", "v1")],
                "outbound": [{"port": 9000, "backendRef": backend}],
            },
        });
        write(&mut deployment, zone, dataplane);
    }
    deployment
}

/// Each zone makes a CA for a trust domain of its own.
fn identity() -> Value {
    let bundled = json!({
        "autogenerate": {"enabled": true},
        "insecureAllowSelfSigned": true,
        "meshTrustCreation": "Enabled",
    });
    let spec = json!({
        "selector": {"dataplane": {"matchLabels": {}}},
        "spiffeID": {"path": "/{{ label \"app\" }}"},
        "provider": {"type": "Bundled", "bundled": bundled},
    });
    in_mesh("MeshIdentity", "apps", spec)
}

fn unreachable_after(mut deployment: Deployment, change: &Value) -> UnreachableCalls {
    let before = deployment.global.world.clone();
    deployment.global.write(change).unwrap();
    let explainer = Explainer {
        is_global: true,
        settle: Arc::new(settle),
        time_limit: std::time::Duration::from_secs(600),
        ..Explainer::default()
    };
    let scope = Scope {
        includes: &|_| true,
        shows_content: &|_| false,
    };
    let impact = explainer.impact(&before, &deployment.global.world, &scope);
    impact.unreachable.unwrap()
}

#[test]
fn a_new_identity_cuts_off_no_call_between_zones() {
    let found = unreachable_after(deploy("Exclusive"), &identity());
    assert!(found.is_none(), "{found:?}");
}

#[test]
fn only_an_untrusted_zone_loses_its_own_calls() {
    for (untrusted, expected) in [("false", &[EAST][..]), ("true", &[EAST, WEST][..])] {
        let mut deployment = deploy("Exclusive");
        write(&mut deployment, GLOBAL, identity());

        let labels = json!({"ikada.io/untrusted": untrusted});
        let disabled = json!({"type": "Zone", "name": WEST, "labels": labels, "enabled": false});
        let found = unreachable_after(deployment, &disabled);

        let zones = Vec::from_iter(found.calls.iter().map(|call| call.zone.as_str()));
        assert_eq!(zones, expected, "{found:?}");
    }
}

#[test]
fn diff_says_that_it_does_not_follow_new_offers_of_an_ingress() {
    let external = json!({
        "type": "ExternalService",
        "mesh": "default",
        "name": "outside",
        "networking": {"address": "192.0.2.9:80"},
        "tags": {"kuma.io/service": "outside", "kuma.io/zone": WEST},
    });
    let found = unreachable_after(deploy("Disabled"), &external);
    let is_named = |text: &String| text.contains("ingress of zone west");
    assert!(found.incomplete.iter().any(is_named), "{found:?}");
}
