//! How the meshes, keys and policies of a zone differ from those of its global, and the writes that
//! make the global equal.

use ikada_api_types::zone::{RestoreChange, SyncedResource};
use ikada_model::escape::escape;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Fields that are shown of one resource, and characters of one value.
const FIELDS: usize = 12;
const VALUE: usize = 100;

/// One resource of `GET /zone/synced`, as each side has it.
pub struct Difference<'a> {
    /// As the global has it, if it does.
    item: &'a SyncedResource,
    zone: Option<&'a SyncedResource>,
    global: Option<&'a SyncedResource>,
}

/// All differences, in the order in which they can be written: a new mesh before its contents, a
/// changed one after its keys, deletions last.
pub fn compare<'a>(
    zone: &'a [SyncedResource],
    global: &'a [SyncedResource],
) -> Vec<Difference<'a>> {
    let key = |item: &'a SyncedResource| (&item.kind, &item.mesh, &item.name_in_zones);
    let [zone, global] = [zone, global].map(|items| {
        items
            .iter()
            .map(|item| (key(item), item))
            .collect::<BTreeMap<_, _>>()
    });
    let keys: BTreeSet<_> = zone.keys().chain(global.keys()).collect();
    let sides = keys
        .into_iter()
        .map(|key| (zone.get(key).copied(), global.get(key).copied()));
    let mut all: Vec<_> = sides
        .filter_map(|(zone, global)| {
            Some(Difference {
                item: global.or(zone)?,
                zone,
                global,
            })
        })
        .collect();
    all.retain(|difference| match (difference.zone, difference.global) {
        (Some(zone), _) if zone.own => false,
        (Some(zone), Some(global)) => zone.spec != global.spec || zone.labels != global.labels,
        _ => true,
    });
    all.sort_by_key(|difference| {
        match (
            difference.item.kind.as_str(),
            difference.zone,
            difference.global,
        ) {
            (_, None, _) => 4,
            ("Mesh", _, None) => 0,
            ("Secret" | "GlobalSecret", ..) => 1,
            ("Mesh", ..) => 3,
            _ => 2,
        }
    });
    all
}

fn shown(value: &Value) -> String {
    let all = if value.is_null() {
        "unset".to_owned()
    } else {
        value.to_string()
    };
    if all.chars().count() > VALUE {
        all.chars().take(VALUE).chain(['…']).collect()
    } else {
        all
    }
}

fn differing_fields(path: &str, zone: &Value, global: &Value, out: &mut Vec<String>) {
    match (zone, global) {
        _ if zone == global => {}
        (Value::Object(a), Value::Object(b)) => {
            for name in a.keys().chain(b.keys()).collect::<BTreeSet<_>>() {
                differing_fields(&format!("{path}.{name}"), &zone[name], &global[name], out);
            }
        }
        (Value::Array(a), Value::Array(b)) => {
            (0..a.len().max(b.len())).for_each(|at| {
                differing_fields(&format!("{path}[{at}]"), &zone[at], &global[at], out)
            });
        }
        _ => out.push(format!(
            "{path}: {} in the zone, {} on the global",
            shown(zone),
            shown(global)
        )),
    }
}

impl Difference<'_> {
    pub fn is_only_on_global(&self) -> bool {
        self.zone.is_none()
    }

    /// Lines for people. They never have keys in them.
    fn lines(&self) -> Vec<String> {
        let mesh = Some(&self.item.mesh)
            .filter(|mesh| !mesh.is_empty())
            .map(|mesh| format!(" of mesh {mesh:?}"))
            .unwrap_or_default();
        let name = format!("{} {:?}{mesh}", self.item.kind, self.item.name);
        let (Some(zone), Some(global)) = (self.zone, self.global) else {
            return vec![name];
        };
        let mut fields = Vec::new();
        let [of_zone, of_global] =
            [zone, global].map(|item| item.without_keys.as_ref().unwrap_or(&item.spec));
        differing_fields("spec", of_zone, of_global, &mut fields);
        if fields.is_empty() && zone.spec != global.spec {
            fields.push("the secret contents differ".to_owned());
        }
        differing_fields(
            "labels",
            &json!(zone.labels),
            &json!(global.labels),
            &mut fields,
        );
        let more =
            (fields.len() > FIELDS).then(|| format!("and {} more fields", fields.len() - FIELDS));
        [name]
            .into_iter()
            .chain(
                fields
                    .into_iter()
                    .take(FIELDS)
                    .chain(more)
                    .map(|field| format!("  {field}")),
            )
            .collect()
    }
}

/// The differences under three headings.
pub fn render(all: &[Difference<'_>]) -> String {
    let mut out = String::new();
    for (title, sides) in [
        ("Only in the zone:", (true, false)),
        ("Different:", (true, true)),
        ("Only on the global:", (false, true)),
    ] {
        let lines: Vec<String> = all
            .iter()
            .filter(|d| (d.zone.is_some(), d.global.is_some()) == sides)
            .flat_map(Difference::lines)
            .collect();
        if !lines.is_empty() {
            out.push_str(&lines.iter().fold(format!("{title}\n"), |text, line| {
                text + "  " + &escape(line) + "\n"
            }));
        }
    }
    out
}

/// The `changes` of `POST /zone/restore`. The contents of a deleted mesh go with it, and so stay if
/// the global refuses to delete it.
pub fn changes(all: &[Difference<'_>]) -> Vec<RestoreChange> {
    let deleted_meshes: BTreeSet<&String> = all
        .iter()
        .filter(|d| d.is_only_on_global() && d.item.kind == "Mesh")
        .map(|d| &d.item.name)
        .collect();
    let change = |d: &Difference<'_>| RestoreChange {
        kind: d.item.kind.clone(),
        mesh: d.item.mesh.clone(),
        name: d.item.name.clone(),
        version: d.global.and_then(|item| item.version),
        labels: d
            .zone
            .and_then(|item| item.labels.clone())
            .unwrap_or_default(),
        spec: d.zone.map(|item| item.spec.clone()),
    };
    all.iter()
        .filter(|d| !(d.is_only_on_global() && deleted_meshes.contains(&d.item.mesh)))
        .map(change)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::typed::example;

    fn item(kind: &str, mesh: &str, name: &str, spec: Value) -> Value {
        let mut item = json!({
            "type": kind,
            "mesh": mesh,
            "name": name,
            "nameInZones": name,
            "version": 7,
            "labels": {},
            "spec": spec,
        });
        if kind == "Secret" {
            item["withoutKeys"] = json!({});
        }
        item
    }

    #[test]
    fn differences_name_fields_but_no_keys_and_are_written_in_a_safe_order() {
        let permission = |action: &str| {
            item(
                "MeshTrafficPermission",
                "m",
                "web",
                json!({"from": [{"default": {"action": action}}]}),
            )
        };
        let zone = [
            permission("Deny"),
            item("Mesh", "", "m", json!({"mtls": {}})),
            item("Mesh", "", "shop", json!({})),
            item("Secret", "m", "ca", json!({"data": "PRIVATE"})),
            json!({
                "type": "Secret",
                "mesh": "m",
                "name": "own",
                "nameInZones": "own",
                "own": true,
            }),
            item("MeshRetry", "m", "equal", json!({})),
        ];
        let global = [
            permission("Allow"),
            item("Mesh", "", "m", json!({})),
            item("Mesh", "", "gone", json!({})),
            item("Secret", "gone", "key", json!({"data": "PRIVATE"})),
            item("Secret", "m", "ca", json!({"data": "PRIVATE2"})),
            item("Secret", "m", "own", json!({"data": "PRIVATE"})),
            item("MeshRetry", "m", "equal", json!({})),
        ];
        let zone = zone.map(example);
        let global = global.map(example);
        let all = compare(&zone, &global);
        let text = render(&all);
        assert!(
            text.contains(
                "spec.from[0].default.action: \"Deny\" in the zone, \"Allow\" on the global"
            ),
            "{text}"
        );
        assert!(
            text.contains("the secret contents differ")
                && !text.contains("PRIVATE")
                && !text.contains("equal"),
            "{text}"
        );
        let changes = changes(&all);
        assert_eq!(
            changes
                .iter()
                .map(|change| change.name.as_str())
                .collect::<Vec<_>>(),
            ["shop", "ca", "web", "m", "gone"]
        );
        assert_eq!(
            (changes[0].version, changes[4].version, &changes[4].spec),
            (None, Some(7), &None)
        );
    }
}
