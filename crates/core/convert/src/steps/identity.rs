//! Replaces the CA of the Mesh with a MeshIdentity.

use super::{
    Condition,
    clients::Clients,
    permissions,
    planner::{Planner, proxies, remove},
};
use ikada_model::{
    Kind,
    mesh::{CaBackend, TlsMode, parse_lifetime},
};
use serde_json::{Value, json};

/// The provider with the same issuer and lifetime. Only a builtin CA is replaced by new ones.
fn provider(backend: &CaBackend) -> Value {
    let conf = backend
        .conf
        .clone()
        .filter(Value::is_object)
        .unwrap_or_else(|| json!({}));
    let rotation = backend.dp_cert.as_ref().and_then(|it| it.rotation.as_ref());
    let lifetime = rotation.and_then(|it| parse_lifetime(&it.expiration));
    let expiry = lifetime
        .filter(|it| !it.is_zero())
        .map(|it| format!("{}s", it.as_secs()));
    if backend.is_external() {
        let mut config = conf;
        if let Some(expiry) = expiry {
            config["expiry"] = expiry.into();
        }
        return json!({"type": "Extension", "extension": {"name": backend.kind, "config": config}});
    }
    let mut bundled = json!({"insecureAllowSelfSigned": true, "meshTrustCreation": "Enabled"});
    if let Some(expiry) = expiry {
        bundled["certificateParameters"] = json!({"expiry": expiry});
    }
    if backend.kind == "builtin" {
        bundled["autogenerate"] = json!({"enabled": true});
    } else {
        let secret = |part: &str| {
            let reference = json!({"kind": "Secret", "name": conf[part]["secret"]});
            json!({"type": "Secret", "secretRef": reference})
        };
        bundled["ca"] = json!({"certificate": secret("cert"), "privateKey": secret("key")});
    }
    json!({"type": "Bundled", "bundled": bundled})
}

/// Whether [`provider`] can refer to the CA of a backend.
fn is_referable(backend: &CaBackend) -> bool {
    let is_secret = |part: &str| {
        let conf = backend.conf.as_ref();
        conf.is_some_and(|conf| conf[part]["secret"].is_string())
    };
    backend.kind != "provided" || (is_secret("cert") && is_secret("key"))
}

/// Why the Mesh must keep its CA beside the identity.
fn need_of_mtls(planner: &Planner<'_>) -> Option<&'static str> {
    let has = |kind: Kind| planner.world.list(kind).next().is_some();
    let mesh = planner.world.mesh(planner.mesh_name)?.spec.value();
    if has(Kind::MeshExternalService) && has(Kind::ZoneEgress) {
        Some("a ZoneEgress needs it to serve the MeshExternalServices")
    } else if mesh["metrics"]["enabledBackend"].is_string() {
        Some("it protects the endpoints of `metrics`")
    } else {
        None
    }
}

pub(super) fn replace_mtls(planner: &mut Planner<'_>) {
    let Some(backend) = planner.mesh.enabled_backend().cloned() else {
        return;
    };
    let mesh = planner.mesh_key();
    if !planner.list(Kind::MeshIdentity).is_empty() {
        let reason = "it has both `mtls` and a MeshIdentity. Finish the steps that you have \
                      begun, or delete the identity";
        return planner.obstacle(&mesh, reason);
    }
    if proxies(&planner.world).next().is_none() {
        return planner.obstacle(
            &mesh,
            "it has no proxy, so the IDs of its clients are unknown",
        );
    }
    if !is_referable(&backend) {
        let reason = "its provided CA is not in Secrets, which a MeshIdentity needs. Put the \
                      certificate and the key into two Secrets, and name them in `conf.cert.secret` \
                      and `conf.key.secret`";
        return planner.obstacle(&mesh, reason);
    }
    planner.replace_tokens("Bind the proxies' tokens to their workloads");
    let clients = Clients::of(planner);
    clients.add_new_ids(planner);
    let finals = permissions::add(planner, &clients);
    if backend.mode == TlsMode::Permissive {
        // The last name is the weakest, so every other MeshTLS still wins.
        let spec = json!({"rules": [{"default": {"mode": "Permissive"}}]});
        planner.create(Kind::MeshTLS, "zz-permissive", &spec);
    }
    // Of two identities with one selector the first name wins, and this one issues nothing. So the
    // other's CAs and IDs can reach the proxies of all zones before any certificate does.
    let selector = json!({"dataplane": {"matchLabels": {}}});
    let hold = planner.create(
        Kind::MeshIdentity,
        "hold-workloads",
        &json!({"selector": selector}),
    );
    let old = Condition::of_permissions(planner.committed.iter().map(|(_, it)| &**it));
    let home = planner.options.home.clone();
    let steps = planner.commit("Permit the clients by their SPIFFE IDs too");
    if let Some(first) = steps.first_mut().filter(|step| step.place == home) {
        first.requires.push(old);
    }

    let spec = json!({"selector": selector, "provider": provider(&backend)});
    planner.create(Kind::MeshIdentity, "workloads", &spec);
    for step in planner.commit("Create the MeshIdentity, and have all proxies trust it") {
        step.awaits.push(Condition::IdentityIsPublished);
    }

    planner.delete(&hold);
    let new = Condition::of_permissions(planner.world.iter().map(|(_, it)| &**it));
    for step in planner.commit("Issue the certificates of the MeshIdentity") {
        step.requires.push(new.clone());
        step.awaits.push(Condition::ProxiesHaveIdentity);
        step.undo_awaits.push(Condition::ProxiesHaveMeshCa);
    }
    planner.invariants.push(Condition::ProxiesHaveIdentity);
    planner.note(
        "Changes of permissions and certificates drain inbound listeners. HTTP clients reconnect, \
         but other connections are closed after the proxies' --drain-time.",
    );
    if let Some(need) = need_of_mtls(planner) {
        planner.keep(
            &mesh,
            format!("`mtls` and the old permissions stay, because {need}"),
        );
    } else {
        planner.edit_mesh(|spec| {
            remove(spec, "mtls");
            if let Some(routing) = spec.get_mut("routing") {
                remove(routing, "zoneEgress");
            }
        });
        planner.commit("Remove mtls from the Mesh");
        permissions::remove_old(planner);
        clients.remove_old_ids(planner);
    }
    planner.set_specs(&finals);
    clients.narrow_prefixes(planner);
    planner.commit("Remove the permissions for tags and old IDs");
    planner.note("Revoke the proxies' old tokens once you no longer need an undo.");
}
