//! Lets the installed mesh of a global give way to that of the first zone. Otherwise its CA
//! would replace the zone's, and its permission would open a zone that denies by default.

use super::plan::Item;
use ikada_admission::default_policies;
use ikada_model::{
    Kind,
    mesh::{asks_for_v3, installed},
};
use serde_json::Value;
use std::collections::BTreeSet;

/// The initial MeshTimeout of gateways as 0.6.0 created it, if this is today's.
fn gateway_timeout_of_0_6(spec: &Value) -> Option<Value> {
    let mut former = spec.clone();
    *former.pointer_mut("/from/0/default/http/requestHeadersTimeout")? = "500ms".into();
    let outbound = former.pointer_mut("/to/0/default/http")?;
    outbound.as_object_mut()?.remove("requestTimeout");
    Some(former)
}

/// The zone's unedited `allow-mesh`, if the global's mesh has mTLS and lacks that permission. It
/// would stay in the zone, and allow what the global denies.
pub fn opening_permission<'a>(zone: &'a [Item], global: &[Item]) -> Option<&'a Item> {
    let is_permission = |item: &Item| {
        let key = (
            Kind::MeshTrafficPermission,
            installed::MESH,
            installed::PERMISSION,
        );
        item.key() == key && *item.spec() == installed::permission_spec()
    };
    let mesh_key = (Kind::Mesh, installed::MESH, installed::MESH);
    let sent = || global.iter().filter(|item| item.is_sent());

    let has_mtls = sent().any(|item| item.key() == mesh_key && item.content.contains_key("mtls"));
    if !has_mtls || sent().any(is_permission) {
        return None;
    }
    zone.iter().find(|item| item.stays() && is_permission(item))
}

/// With the zone's CA, the global's mesh is the zone's own, after an earlier join or a restore.
pub fn has_same_ca(zone: &[Item], global: &[Item]) -> bool {
    let key = (Kind::Mesh, installed::MESH, installed::MESH);
    let Some(mesh) = global.iter().find(|item| item.key() == key) else {
        return false;
    };

    global
        .iter()
        .filter(|item| item.kind == Kind::Secret && item.is_ca_of(mesh))
        .any(|theirs| {
            zone.iter()
                .any(|own| own.key() == theirs.key() && own.content == theirs.content)
        })
}

/// If the global's mesh is as it was installed and has no proxies, removes it from `global`,
/// so that the zone's moves there. Also removes its unedited policies, and returns those. A default
/// policy that the zone has too stays for later zones. The global must have no other zone.
pub fn take(zone: &[Item], global: &mut Vec<Item>, in_use: &BTreeSet<String>) -> Vec<Item> {
    let key = (Kind::Mesh, installed::MESH, installed::MESH);
    let Some(mesh) = global.iter().find(|item| item.key() == key) else {
        return Vec::new();
    };
    // An earlier release has set only some of the labels.
    let is_installed = installed::labels()
        .keys()
        .any(|label| mesh.labels.contains_key(label))
        && !asks_for_v3(&mesh.labels)
        && installed::is_mesh_spec(&mesh.content.clone().into());
    let is_unused =
        mesh.is_sent() && !has_same_ca(zone, global) && !in_use.contains(installed::MESH);
    if !is_installed || !is_unused || zone.iter().all(|own| own.key() != key) {
        return Vec::new();
    }

    let mut created = default_policies(installed::MESH, &mesh.labels, false);
    let former = created
        .iter()
        .find_map(|(kind, name, spec)| Some((*kind, name.clone(), gateway_timeout_of_0_6(spec)?)));
    created.extend(former);
    created.retain(|(kind, name, spec)| {
        let key = (*kind, installed::MESH, name.as_str());
        !zone
            .iter()
            .any(|own| own.key() == key && own.spec() == spec)
    });
    created.push((
        Kind::MeshTrafficPermission,
        installed::PERMISSION.to_owned(),
        installed::permission_spec(),
    ));
    let (unedited, rest): (Vec<Item>, Vec<Item>) = std::mem::take(global)
        .into_iter()
        .filter(|item| item.key() != key)
        .partition(|item| {
            item.is_sent()
                && created.iter().any(|(kind, name, spec)| {
                    item.key() == (*kind, installed::MESH, name.as_str()) && item.spec() == spec
                })
        });
    *global = rest;
    unedited
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::zone::plan::Plan;
    use serde_json::json;

    const CA_KEY: &str = "default.ca-builtin-key-ca-1";

    fn item(kind: Kind, name: &str, mut fields: Value) -> Item {
        fields["type"] = json!(kind.name());
        fields["mesh"] = json!("default");
        fields["name"] = json!(name);
        Item::of(fields).unwrap()
    }

    /// The mesh, its CA and its permission.
    fn after_init(ca: &str) -> Vec<Item> {
        let mut mesh = installed::mesh_spec();
        mesh["labels"] = json!(installed::labels());
        let permission = json!({"spec": installed::permission_spec()});
        vec![
            item(Kind::Mesh, "default", mesh),
            item(Kind::Secret, CA_KEY, json!({"data": ca})),
            item(Kind::MeshTrafficPermission, "allow-mesh", permission),
        ]
    }

    fn names(items: &[Item]) -> Vec<&str> {
        items.iter().map(|item| item.name.as_str()).collect()
    }

    #[test]
    fn the_mesh_of_init_gives_way_and_an_edited_policy_stays() {
        let zone = &after_init("zone")[..2];
        let mut global = after_init("global");
        let edited = json!({"spec": {"to": []}});
        global.push(item(Kind::MeshRetry, "mesh-retry-all-default", edited));

        let deleted = take(zone, &mut global, &BTreeSet::new());
        let plan = Plan::of(zone, &global, &BTreeSet::new());

        assert_eq!(names(&deleted), ["allow-mesh"]);
        assert_eq!(names(&plan.writes), ["default", CA_KEY, "default"]);
        assert!(plan.replaced_secrets.is_empty());
        assert_eq!(plan.risks.len(), 1);
        assert!(plan.risks[0].contains("mesh-retry-all-default"));
    }

    #[test]
    fn the_production_mesh_of_0_6_gives_way_with_its_policies() {
        let zone = &after_init("zone")[..2];
        let mut global = after_init("global");
        let mut mesh = installed::mesh_with_certificates_of("120h");
        mesh["labels"] = json!({"ikada.io/defaults": "0.5.0", "ikada.io/http10": "enabled"});
        mesh["networking"] = json!({"webSockets": true});
        global[0] = item(Kind::Mesh, "default", mesh);
        let any = json!({"kind": "Mesh"});
        let inbound = json!({"streamIdleTimeout": "5s", "requestHeadersTimeout": "500ms"});
        let outbound = json!({"idleTimeout": "1h0m0s", "http": {"streamIdleTimeout": "5m0s"}});
        let spec = json!({
            "targetRef": {"kind": "Mesh", "proxyTypes": ["Gateway"]},
            "from": [{"targetRef": any, "default": {"idleTimeout": "5m0s", "http": inbound}}],
            "to": [{"targetRef": any, "default": outbound}],
        });
        let timeout = "mesh-gateways-timeout-all-default";
        global.push(item(Kind::MeshTimeout, timeout, json!({"spec": spec})));

        let deleted = take(zone, &mut global, &BTreeSet::new());

        assert_eq!(names(&deleted), ["allow-mesh", timeout]);
    }

    #[test]
    fn a_default_policy_stays_only_if_the_zone_has_it_too() {
        let mut zone = after_init("zone");
        let mut global = after_init("global");
        for (kind, name, spec) in default_policies("default", &installed::labels(), false) {
            let policy = item(kind, &name, json!({"spec": spec}));
            if kind != Kind::MeshRetry {
                zone.push(policy.clone());
            }
            global.push(policy);
        }

        let deleted = take(&zone, &mut global, &BTreeSet::new());

        assert_eq!(names(&deleted), ["allow-mesh", "mesh-retry-all-default"]);
    }

    #[test]
    fn a_mesh_stays_if_it_is_edited_or_used_or_has_no_successor() {
        let mut edited = after_init("global");
        edited[0].content.remove("meshServices");
        let used = Some("default".to_owned());

        for (zone, mut global, in_use) in [
            (after_init("zone"), edited, None),
            (after_init("zone"), after_init("global"), used),
            (after_init("zone"), after_init("zone"), None),
            (Vec::new(), after_init("global"), None),
        ] {
            assert!(take(&zone, &mut global, &BTreeSet::from_iter(in_use)).is_empty());
            assert_eq!(global.len(), 3);
        }
    }
}
