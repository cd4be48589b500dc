//! The zone's own policies outrank the global's after a join. `zone join` lists them, and can move
//! them to the global.

use super::{global_support::GlobalSupport, plan::Item};
use crate::base::{
    client::{Client, collection, encode, item},
    output,
    pages::all_items,
};
use anyhow::{Context, Result, ensure};
use ikada_model::{Kind, labels};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// What can be done with the zone's own policies.
#[derive(Debug, Default)]
pub struct OwnPolicies {
    /// Those that can move, the weakest of each kind first.
    pub movable: Vec<Item>,
    /// One line for each policy.
    pub lines: Vec<String>,
}

/// Finds a reference by name that a policy of the global would not resolve: a name means a resource
/// of the policy's own zone. `field` is the key that `value` is under, and `within` the key above
/// that.
fn local_reference(value: &Value, field: &str, within: &str) -> Option<String> {
    match value {
        Value::Array(items) => items
            .iter()
            .find_map(|item| local_reference(item, field, within)),
        Value::Object(fields) => {
            let is_by_tags = |kind: &str| match kind {
                "MeshService" | "MeshServiceSubset" => field == "targetRef" && within != "to",
                _ => kind == "MeshGateway",
            };
            match (value["kind"].as_str(), value["name"].as_str()) {
                (Some(kind), Some(name))
                    if !name.is_empty()
                        && !is_by_tags(kind)
                        && (field.ends_with("Ref") || field.ends_with("Refs")) =>
                {
                    Some(format!("{kind} {name:?}"))
                }
                _ => fields
                    .iter()
                    .find_map(|(key, value)| local_reference(value, key, field)),
            }
        }
        _ => None,
    }
}

impl OwnPolicies {
    /// The policies of one kind and mesh move together or not at all, because one that stayed would
    /// outrank those that it yields to now.
    pub fn of(zone: &[Item], global: &[Item], support: &GlobalSupport) -> OwnPolicies {
        let mut groups: BTreeMap<(&str, Kind), Vec<&Item>> = BTreeMap::new();
        for policy in zone
            .iter()
            .filter(|item| item.kind.is_target_ref_policy() && item.stays())
        {
            groups
                .entry((&policy.mesh, policy.kind))
                .or_default()
                .push(policy);
        }
        let obstacle = |policy: &Item| {
            let is_other = |theirs: &Item| {
                theirs.is_sent() && theirs.key() == policy.key() && theirs.spec() != policy.spec()
            };
            match local_reference(policy.spec(), "spec", "") {
                _ if !policy.is_sent_when_moved() => {
                    Some("it has the label kuma.io/kds-sync: disabled".to_owned())
                }
                _ if global.iter().any(is_other) => {
                    Some("the global has another one of this name".to_owned())
                }
                reference => {
                    reference.map(|to| format!("it refers to {to} by name; refer to it by labels"))
                }
            }
        };
        let mut all = OwnPolicies::default();
        for mut group in groups.into_values() {
            // Of two equal policies, the one whose name sorts first wins.
            group.sort_by(|a, b| b.name.cmp(&a.name));
            let obstacles: Vec<Option<String>> = group
                .iter()
                .map(|policy| support.obstacle(policy).or_else(|| obstacle(policy)))
                .collect();
            let can_move = obstacles.iter().all(Option::is_none);
            all.lines.extend(group.iter().zip(obstacles).map(
                |(policy, obstacle)| match obstacle {
                    Some(why) => format!("{policy} (cannot move: {why})"),
                    None if can_move => policy.to_string(),
                    None => {
                        format!("{policy} (cannot move without the other policies of its kind)")
                    }
                },
            ));
            all.movable
                .extend(group.into_iter().filter(|_| can_move).cloned());
        }
        all
    }

    /// Writes them on the global, and deletes them in the zone when all copies have arrived. At no
    /// time is a policy missing in the zone.
    pub async fn move_to(&self, global: &Client, zone: &Client, wait: Duration) -> Result<()> {
        const AGAIN: &str =
            "the zone is a member and has kept its own; join again with --move-policies";
        let mut earlier_copies = Vec::new();
        for policy in &self.movable {
            earlier_copies.push(copy_of(zone, policy).await?);
            let path = item(policy.kind, &policy.mesh, &policy.name);
            let answer = global.put(&path, &policy.for_global()).await?;
            answer
                .ok()
                .with_context(|| format!("the global does not take {policy}; {AGAIN}"))?;
        }
        let start = Instant::now();
        for (policy, before) in self.movable.iter().zip(&earlier_copies) {
            while !has_arrived(
                policy.spec(),
                before.as_ref(),
                copy_of(zone, policy).await?.as_ref(),
            ) {
                ensure!(
                    start.elapsed() < wait,
                    "{policy} has not come back from the global; {AGAIN}"
                );
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        for policy in &self.movable {
            let path = item(policy.kind, &policy.mesh, &policy.stored_name);
            let current = Item::of(zone.get(&path).await?.ok()?.json()?);
            ensure!(
                current.is_some_and(|current| current.spec() == policy.spec()),
                "somebody has changed {policy} meanwhile; {AGAIN}"
            );
            zone.delete(&path)
                .await?
                .ok()
                .with_context(|| format!("cannot delete the zone's {policy}"))?;
        }
        output::line(&format!(
            "Moved {} policies to the global.",
            self.movable.len()
        ))
    }
}

/// A frozen zone may keep an older copy of the same name, which must not take the place of its own
/// policy.
fn has_arrived(own: &Value, before: Option<&Value>, copy: Option<&Value>) -> bool {
    copy.is_some_and(|copy| copy == own || Some(copy) != before)
}

/// The spec of the zone's copy of the global's policy with this name.
async fn copy_of(zone: &Client, policy: &Item) -> Result<Option<Value>> {
    let of_global = encode(&format!("filter[labels.{}]", labels::ORIGIN));
    let (_, items) = all_items(
        zone,
        &format!(
            "{}?{of_global}=global",
            collection(policy.kind, &policy.mesh)
        ),
    )
    .await?;
    let mut copies = items
        .iter()
        .filter_map(|item| Item::of(serde_json::from_str(item.get()).ok()?));
    Ok(copies
        .find(|copy| copy.key() == policy.key())
        .map(|copy| copy.spec().clone()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn policy(kind: &str, name: &str, origin: &str, spec: Value) -> Item {
        Item::of(json!({
            "type": kind,
            "mesh": "m",
            "name": name,
            "labels": {labels::ORIGIN: origin},
            "spec": spec,
        }))
        .unwrap()
    }

    #[test]
    fn an_older_copy_of_the_same_name_does_not_count_as_the_moved_policy() {
        let deny = &json!("Deny");
        let allow = &json!("Allow");
        assert!(!has_arrived(deny, None, None) && !has_arrived(deny, Some(allow), Some(allow)));
        assert!(
            [None, Some(allow), Some(deny)]
                .into_iter()
                .all(|before| has_arrived(deny, before, Some(deny)))
        );
    }

    #[test]
    fn policies_move_weakest_first_and_only_with_all_of_their_kind() {
        let web = json!({"targetRef": {"kind": "MeshService", "name": "web"}});
        let zone = [
            policy(
                "MeshTrafficPermission",
                "a-deny",
                "zone",
                json!({"targetRef": web["targetRef"], "from": [web]}),
            ),
            policy("MeshTrafficPermission", "b-allow", "zone", json!({})),
            policy("MeshTrafficPermission", "synced", "global", json!({})),
            policy("MeshRetry", "by-name", "zone", json!({"to": [web]})),
            policy("MeshRetry", "plain", "zone", json!({})),
            policy("MeshTimeout", "taken", "zone", json!({})),
            policy(
                "MeshTCPRoute",
                "route",
                "zone",
                json!({"to": [{"rules": [{"default": {"backendRefs": [web["targetRef"]]}}]}]}),
            ),
        ];
        let global = [
            policy("MeshTimeout", "taken", "global", json!({"to": []})),
            policy("MeshTrafficPermission", "b-allow", "global", json!({})),
        ];
        let own = OwnPolicies::of(&zone, &global, &GlobalSupport::default());
        assert_eq!(
            own.movable
                .iter()
                .map(|policy| policy.name.as_str())
                .collect::<Vec<_>>(),
            ["b-allow", "a-deny"]
        );
        assert_eq!(own.lines.len(), 6);
        for (name, why) in [
            ("by-name", "\"web\" by name"),
            ("route", "by name"),
            ("plain", "other policies of its kind"),
            ("taken", "another one"),
        ] {
            assert!(
                own.lines
                    .iter()
                    .any(|line| line.contains(&format!("{name:?}")) && line.contains(why)),
                "{name}: {:#?}",
                own.lines
            );
        }
    }
}
