//! Renames a zone. Its own policies apply only to proxies with the same `kuma.io/zone` label, so
//! every resource has to change with the name.

use ikada_model::{Json, Key, Kind, Resource, kinds::mesh_identity::MeshIdentity, labels};
use ikada_world::{Expect, Op, Put, World};
use serde_json::Value;
use std::sync::Arc;

/// The bytes of specs and labels after which a command ends.
const COMMAND_BYTES: usize = 512 * 1024;

/// Replaces the zone in selectors, tags, and the zone lists of MeshLoadBalancingStrategy.
fn replace_references(value: &mut Value, kind: Kind, former: &str, name: &str) {
    let replace = |value: &mut Value| {
        if value == former {
            *value = name.into();
        }
    };
    match value {
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| replace_references(item, kind, former, name)),
        Value::Object(fields) => {
            for (field, value) in fields {
                match (field.as_str(), kind, value) {
                    (labels::ZONE, _, value)
                    | ("zone", Kind::ZoneIngress | Kind::ZoneEgress, value) => replace(value),
                    ("zones", Kind::MeshLoadBalancingStrategy, Value::Array(zones)) => {
                        zones.iter_mut().for_each(replace)
                    }
                    (.., value) => replace_references(value, kind, former, name),
                }
            }
        }
        _ => {}
    }
}

/// The spec with the new name, if it refers to the former one.
fn renamed_spec(r: &Resource, former: &str, name: &str) -> Option<Json> {
    let mut spec = r.spec.text().contains(former).then(|| r.spec.parsed())?;
    replace_references(&mut spec, r.kind(), former, name);
    Some(Json::from_value(&spec)).filter(|spec| *spec != r.spec)
}

fn resources(world: &World) -> impl Iterator<Item = &Arc<Resource>> {
    let kinds = Kind::all()
        .filter(|kind| !kind.descriptor().insight && !matches!(kind, Kind::Config | Kind::Zone));
    kinds.flat_map(|kind| world.list(kind))
}

fn is_from_global(r: &Resource) -> bool {
    r.label(labels::ORIGIN) == Some("global")
}

fn relabelled(r: &Resource, former: Option<&str>, name: &str) -> Option<Put> {
    // A cluster that was a global before still has the copies of its zones.
    if is_from_global(r)
        || r.owner
            .as_ref()
            .is_some_and(|owner| owner.kind == Kind::Zone)
    {
        return None;
    }
    let stale = r.label(labels::ZONE).filter(|zone| {
        *zone != name && !zone.is_empty() && r.label(labels::ORIGIN) == Some("zone")
    });
    let spec = renamed_spec(r, stale.or(former)?, name);
    if stale.is_none() && spec.is_none() {
        return None;
    }
    let mut all = r.labels.clone();
    all.extend(stale.map(|_| (labels::ZONE.to_owned(), name.to_owned())));
    Some(Put {
        expect: Expect::Version(r.version),
        ..Put::new(r.key.clone(), all, spec.unwrap_or_else(|| r.spec.clone()))
    })
}

/// The next command that gives the zone's own resources this name; empty when all have it.
///
/// Without `former` it finds only the resources that an earlier version left with another zone
/// label.
pub fn next_command(world: &World, former: Option<&str>, name: &str) -> Vec<Op> {
    let mut ops = Vec::new();
    let mut bytes = 0;
    for put in resources(world).filter_map(|r| relabelled(r, former, name)) {
        bytes += 256
            + put.spec.text().len()
            + put
                .labels
                .iter()
                .map(|(label, value)| label.len() + value.len())
                .sum::<usize>();
        if bytes > COMMAND_BYTES && !ops.is_empty() {
            break;
        }
        ops.push(Op::Put(put));
    }
    ops
}

/// The resources of the global that refer to the former name. A zone cannot change them.
pub fn references_of_global<'a>(
    world: &'a World,
    former: &'a str,
) -> impl Iterator<Item = &'a Key> {
    resources(world)
        .filter(move |r| {
            is_from_global(r) && r.zone().is_empty() && renamed_spec(r, former, "").is_some()
        })
        .map(|r| &r.key)
}

/// Why the zone cannot be renamed: the name is part of SPIFFE IDs that a policy matches.
pub fn obstacle(world: &World, former: &str, name: &str) -> Option<String> {
    world.list(Kind::MeshIdentity).find_map(|identity| {
        let spec = identity.view::<MeshIdentity>()?;
        let domain = spec.trust_domain(identity, former).ok()?;
        let pattern = spec.pattern();
        if !pattern.contains(".Zone") && !pattern.contains(labels::ZONE) {
            return None;
        }
        let prefix = format!("spiffe://{domain}");
        let policy = resources(world)
            .find(|r| r.kind().is_target_ref_policy() && r.spec.text().contains(&prefix))?;
        Some(format!(
            "the zone cannot be renamed from {former:?} to {name:?}: {} puts the zone's name into \
             SPIFFE IDs, and {} matches those IDs. Start with the former name, write {former:?} \
             in place of the zone in spec.spiffeID of the MeshIdentity (its trustDomain is \
             {domain:?}), and rename again",
            identity.key, policy.key
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::{Timestamp, rest};
    use ikada_world::{Command, EntryMeta};
    use serde_json::json;

    fn apply(world: &mut World, ops: Vec<Op>) {
        let index = world.index() + 1;
        world
            .advance(
                EntryMeta {
                    index,
                    time: Timestamp(1),
                },
                &Command {
                    id: u128::from(index).to_be_bytes(),
                    ops,
                },
            )
            .1
            .unwrap();
    }

    fn world_of(bodies: impl IntoIterator<Item = Value>) -> World {
        let put = |body: Value| {
            rest::from_value_verbatim(&body)
                .map(|r| Op::Put(Put::new(r.key, r.labels.clone(), r.spec)))
                .unwrap()
        };
        let mut world = World::empty();
        apply(&mut world, bodies.into_iter().map(put).collect());
        world
    }

    /// Returns the number of commands.
    fn rename(world: &mut World, former: Option<&str>) -> usize {
        let mut next = || {
            Some(next_command(world, former, "west"))
                .filter(|ops| !ops.is_empty())
                .map(|ops| apply(world, ops))
        };
        std::iter::from_fn(&mut next).take(100).count()
    }

    fn own() -> Value {
        json!({labels::ORIGIN: "zone", labels::ZONE: "default"})
    }

    fn denial(name: &str, labels: Value, zone: &str) -> Value {
        let from = json!({
            "targetRef": {"kind": "MeshSubset", "tags": {labels::ZONE: zone, "team": "default"}},
            "default": {"action": "Deny"},
        });
        json!({
            "type": "MeshTrafficPermission",
            "name": name,
            "labels": labels,
            "spec": {"from": [from]},
        })
    }

    #[test]
    fn labels_and_references_of_the_zones_own_resources_change() {
        let failover = json!({
            "crossZone": {
                "failover": [{"from": {"zones": ["default", "east"]}, "to": {"type": "Any"}}],
            },
        });
        let mut world = world_of([
            denial("own", own(), "default"),
            denial("of-east", own(), "east"),
            denial("synced", json!({labels::ORIGIN: "global"}), "default"),
            json!({
                "type": "ZoneIngress",
                "name": "in",
                "labels": own(),
                "zone": "default",
                "networking": {"address": "10.0.0.1", "port": 1},
            }),
            json!({
                "type": "ExternalService",
                "name": "db",
                "tags": {labels::ZONE: "default"},
                "networking": {"address": "db:1"},
            }),
            json!({
                "type": "MeshLoadBalancingStrategy",
                "name": "near",
                "labels": own(),
                "spec": {
                    "to": [{
                        "targetRef": {"kind": "Mesh"},
                        "default": {"localityAwareness": failover},
                    }],
                },
            }),
        ]);
        assert_eq!(rename(&mut world, Some("default")), 1);
        let found = |kind, mesh, name| world.find(kind, mesh, name).unwrap();
        let tags = |name| {
            found(Kind::MeshTrafficPermission, "default", name)
                .spec
                .value()["from"][0]["targetRef"]["tags"]
                .clone()
        };
        assert_eq!(
            tags("own"),
            json!({labels::ZONE: "west", "team": "default"})
        );
        assert_eq!(
            (
                &tags("of-east")[labels::ZONE],
                found(Kind::MeshTrafficPermission, "default", "of-east").zone()
            ),
            (&json!("east"), "west")
        );
        assert_eq!(tags("synced")[labels::ZONE], "default");
        assert_eq!(
            found(Kind::ZoneIngress, "", "in").spec.value()["zone"],
            "west"
        );
        assert_eq!(
            found(Kind::ExternalService, "default", "db").spec.value()["tags"][labels::ZONE],
            "west"
        );
        assert!(
            found(Kind::MeshLoadBalancingStrategy, "default", "near")
                .spec
                .text()
                .contains(r#"["west","east"]"#)
        );
        assert_eq!(
            references_of_global(&world, "default")
                .map(|key| &*key.name)
                .collect::<Vec<_>>(),
            ["synced"]
        );
    }

    #[test]
    fn a_rename_that_an_earlier_version_left_undone_is_completed_in_bounded_commands() {
        let mut world = world_of((0..3000).map(|i| denial(&format!("p{i}"), own(), "default")));
        assert!((2..10).contains(&rename(&mut world, None)));
        assert!(
            world
                .list(Kind::MeshTrafficPermission)
                .all(|r| r.zone() == "west" && r.spec.text().contains("west"))
        );
    }

    #[test]
    fn a_name_in_spiffe_ids_that_a_policy_matches_cannot_change() {
        let identity = |spiffe_id: Value| {
            json!({
                "type": "MeshIdentity",
                "name": "id",
                "spec": {"spiffeID": spiffe_id},
            })
        };
        let deny = json!({
            "deny": [{"spiffeID": {"type": "Prefix", "value": "spiffe://default.old.mesh.local/"}}],
        });
        let policy = json!({
            "type": "MeshTrafficPermission",
            "name": "deny",
            "spec": {"rules": [{"default": deny}]},
        });
        let why = obstacle(
            &world_of([identity(json!({})), policy.clone()]),
            "old",
            "west",
        )
        .unwrap();
        assert!(
            why.contains("\"deny\"") && why.contains("\"default.old.mesh.local\""),
            "{why}"
        );
        assert_eq!(
            obstacle(
                &world_of([
                    identity(json!({"trustDomain": "default.old.mesh.local"})),
                    policy
                ]),
                "old",
                "west"
            ),
            None
        );
        assert_eq!(
            obstacle(&world_of([identity(json!({}))]), "old", "west"),
            None
        );
    }
}
