//! What joining a global does to the resources of a zone, and what has to be written on the global
//! before, so that nothing is lost.

use base64::{Engine, engine::general_purpose::STANDARD};
use ikada_model::{
    Kind, Labels,
    kind::kds,
    labels,
    mesh::{MeshBehaviour, make_behaviour_explicit},
};
use serde_json::{Map, Value, json};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

/// It says nothing about a mesh in use, so meshes do not differ by it.
const SKIP_POLICIES: &str = "skipCreatingInitialPolicies";

/// A resource of the zone or the global.
#[derive(Clone, Debug)]
pub struct Item {
    pub kind: Kind,
    /// Of a Mesh its own name.
    pub mesh: String,
    /// As it is, or would be, called on the global.
    pub name: String,
    /// Its name where it was read.
    pub stored_name: String,
    pub labels: Labels,
    /// Its REST form without metadata and status.
    pub content: Map<String, Value>,
}

impl Item {
    /// Of the REST form.
    pub fn of(value: Value) -> Option<Item> {
        let Value::Object(mut content) = value else {
            return None;
        };
        let labels: Labels = content
            .remove("labels")
            .and_then(|labels| serde_json::from_value(labels).ok())
            .unwrap_or_default();
        let mut take = |field: &str| content.remove(field)?.as_str().map(str::to_owned);
        let kind = Kind::by_name(&take("type")?)?;
        let mesh = take("mesh").unwrap_or_default();
        let name = take("name")?;
        content.retain(|field, _| {
            ![
                "creationTime",
                "modificationTime",
                "kri",
                "snis",
                "status",
                SKIP_POLICIES,
            ]
            .contains(&field.as_str())
        });
        let display_name = labels
            .get(labels::DISPLAY_NAME)
            .filter(|_| !matches!(kind, Kind::Mesh | Kind::Secret | Kind::GlobalSecret))
            .cloned();
        Some(Item {
            kind,
            mesh: if kind == Kind::Mesh {
                name.clone()
            } else {
                mesh
            },
            name: display_name.unwrap_or_else(|| name.clone()),
            stored_name: name,
            labels,
            content,
        })
    }

    /// The body of a PUT on the global.
    pub fn for_global(&self) -> Value {
        let mut labels = self.labels.clone();
        labels.retain(|label, _| {
            ![
                labels::ORIGIN,
                labels::ZONE,
                labels::ENV,
                labels::DISPLAY_NAME,
            ]
            .contains(&label.as_str())
        });
        if self.kind == Kind::Mesh {
            make_behaviour_explicit(&mut labels);
        }

        let mut body = Value::Object(self.content.clone());
        body["type"] = json!(self.kind.name());
        body["name"] = json!(self.name);
        body["labels"] = json!(labels);
        if self.kind == Kind::Mesh {
            body[SKIP_POLICIES] = json!(["*"]);
        } else if self.kind.is_mesh_scoped() {
            body["mesh"] = json!(self.mesh);
        }
        body
    }

    /// Gives an item of the global the keys that its API hides, if it is the same as the zone's.
    /// `without_keys`: the zone's, hidden the same way.
    pub fn unhide(&mut self, own: &[Item], without_keys: &[Item]) {
        if without_keys
            .iter()
            .any(|shown| shown.key() == self.key() && shown.content == self.content)
            && let Some(whole) = own.iter().find(|item| item.key() == self.key())
        {
            self.content.clone_from(&whole.content);
        }
    }

    fn behaviour(&self) -> Option<MeshBehaviour> {
        (self.kind == Kind::Mesh).then(|| MeshBehaviour::of(&self.labels))
    }

    fn is_revocation_list(&self) -> bool {
        self.kind == Kind::GlobalSecret
            || self.kind == Kind::Secret && self.name.starts_with("dataplane-token-revocations")
    }
    fn revoked(&self) -> BTreeSet<String> {
        let data = self
            .content
            .get("data")
            .and_then(|data| STANDARD.decode(data.as_str()?).ok())
            .unwrap_or_default();
        String::from_utf8_lossy(&data)
            .split(|c: char| c == ',' || c.is_whitespace())
            .filter(|id| !id.is_empty())
            .map(str::to_owned)
            .collect()
    }
    /// The spec of a kind that has one.
    pub fn spec(&self) -> &Value {
        self.content.get("spec").unwrap_or(&Value::Null)
    }
    /// Whether the global sends this item of its own to zones.
    pub fn is_sent(&self) -> bool {
        self.label(labels::ORIGIN) != "zone" && self.is_sent_when_moved()
    }
    /// Whether the global would send it back.
    pub fn is_sent_when_moved(&self) -> bool {
        self.label("kuma.io/kds-sync") != "disabled"
    }
    /// Kind, mesh and name on the global.
    pub fn key(&self) -> (Kind, &str, &str) {
        (self.kind, &self.mesh, &self.name)
    }
    fn label(&self, label: &str) -> &str {
        self.labels.get(label).map_or("", String::as_str)
    }
    /// Whether the sync leaves it alone in the zone.
    pub fn stays(&self) -> bool {
        self.kind.descriptor().has(kds::PROVIDED_BY_ZONE) && self.label(labels::ORIGIN) != "global"
    }
    fn names(&self, secret: &Item) -> bool {
        json!(self.content)
            .to_string()
            .contains(&format!("\"secret\":{}", json!(secret.name)))
    }
    /// Whether this Secret is part of a CA of the mesh.
    pub fn is_ca_of(&self, mesh: &Item) -> bool {
        ["builtin", "external"]
            .iter()
            .any(|kind| self.name.starts_with(&format!("{}.ca-{kind}-", mesh.name)))
            || mesh.names(self)
    }
}

impl fmt::Display for Item {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:?}", self.kind, self.name)?;
        if self.kind.is_mesh_scoped() {
            write!(f, " of mesh {:?}", self.mesh)
        } else {
            Ok(())
        }
    }
}

/// What the global would send.
type GlobalItems<'a> = BTreeMap<(Kind, &'a str, &'a str), &'a Item>;

/// What joining takes.
#[derive(Debug, Default)]
pub struct Plan {
    /// To be deleted on the global before the writes, so that an interrupted join finds the rest.
    pub deletions: Vec<Item>,
    /// The zone's `allow-mesh`, if it is to be deleted there.
    pub unused_permission: Option<Item>,
    /// To be written on the global, in this order.
    pub writes: Vec<Item>,
    /// Mesh and name of the zone's Secrets that give way to the global's.
    pub replaced_secrets: Vec<(String, String)>,
    /// Secrets of the global that the writes replace.
    pub overwritten: Vec<String>,
    /// The writes, for people.
    pub moves: Vec<String>,
    /// What is good to know.
    pub notes: Vec<String>,
    /// What may change traffic or is lost.
    pub risks: Vec<String>,
}

impl Plan {
    /// `in_use`: the global's meshes that have proxies in some zone.
    pub fn of(zone: &[Item], global: &[Item], in_use: &BTreeSet<String>) -> Plan {
        let sent = |item: &&Item| item.is_sent();
        let offered: GlobalItems<'_> = global
            .iter()
            .filter(sent)
            .map(|item| (item.key(), item))
            .collect();
        let mut plan = Plan::default();
        for mesh in zone.iter().filter(|item| item.kind == Kind::Mesh) {
            let parts: Vec<&Item> = zone
                .iter()
                .filter(|item| {
                    item.kind != Kind::Mesh && !item.is_revocation_list() && item.mesh == mesh.name
                })
                .collect();
            // A new global has an empty mesh "default", and a move that was interrupted leaves an
            // empty one.
            match global.iter().find(|item| item.key() == mesh.key()) {
                Some(theirs)
                    if !sent(&theirs)
                        || !theirs.content.is_empty()
                        || in_use.contains(&mesh.name) =>
                {
                    plan.adopt_mesh(mesh, &parts, &offered)
                }
                _ => plan.move_mesh(mesh, &parts, &offered),
            }
            plan.note_arrivals(mesh, &parts, &offered);
        }
        for item in zone {
            if item.is_revocation_list() {
                plan.merge_revocations(item, &offered);
            } else if item.mesh.is_empty() && !item.stays() {
                plan.give_up(item, &offered);
            }
        }
        plan
    }

    /// A token that either side has revoked stays so, and the global's list counts from now on.
    fn merge_revocations(&mut self, own: &Item, offered: &GlobalItems<'_>) {
        let mut all = offered
            .get(&own.key())
            .map(|theirs| theirs.revoked())
            .unwrap_or_default();
        if !all.is_superset(&own.revoked()) {
            all.extend(own.revoked());
            let data = STANDARD.encode(Vec::from_iter(all).join(","));
            self.writes.push(Item {
                content: Map::from_iter([("data".to_owned(), data.into())]),
                ..own.clone()
            });
            self.moves.push(format!("the ids in {own}"));
        }
        self.replaced_secrets
            .push((own.mesh.clone(), own.name.clone()));
    }

    fn write(&mut self, item: &Item, offered: &GlobalItems<'_>) {
        let theirs = offered.get(&item.key());
        let differs = |theirs: &&Item| {
            theirs.content != item.content || theirs.behaviour() != item.behaviour()
        };
        if theirs.is_none_or(differs) {
            self.moves.push(format!(
                "{item}{}",
                if theirs.is_some() {
                    ", replacing one that no proxy uses"
                } else {
                    ""
                }
            ));
            self.writes.push(item.clone());
            self.overwritten.extend(
                theirs
                    .filter(|theirs| theirs.kind == Kind::Secret)
                    .map(ToString::to_string),
            );
        }
    }

    /// The mesh comes first without settings, and whole only after its secrets: else the global
    /// would make a CA of its own.
    fn move_mesh(&mut self, mesh: &Item, parts: &[&Item], offered: &GlobalItems<'_>) {
        if !offered.contains_key(&mesh.key()) {
            self.writes.push(Item {
                content: Map::new(),
                ..mesh.clone()
            });
        }
        let others: Vec<&Item> = parts
            .iter()
            .copied()
            .filter(|item| item.kind != Kind::Secret && !item.stays())
            .collect();
        for secret in parts.iter().filter(|item| item.kind == Kind::Secret) {
            let is_key = secret.is_ca_of(mesh) || secret.name.starts_with("dataplane-token-");
            let needed = !secret.stays() || others.iter().any(|item| item.names(secret));
            if is_key || needed && !offered.contains_key(&secret.key()) {
                self.write(secret, offered);
            } else {
                self.keep_secret(secret, offered);
            }
        }
        for item in others {
            if offered.contains_key(&item.key()) {
                self.give_up(item, offered);
                continue;
            }
            self.write(item, offered);
            if item.kind == Kind::MeshMultiZoneService && item.label(labels::ORIGIN) != "global" {
                self.risks.push(format!(
                    "{item} comes back with another name and virtual address: refer to it by the \
                     label kuma.io/display-name"
                ));
            }
        }
        self.write(mesh, offered);
    }

    /// The global's mesh stays as it is: other zones may live by it.
    fn adopt_mesh(&mut self, mesh: &Item, parts: &[&Item], offered: &GlobalItems<'_>) {
        self.give_up(mesh, offered);
        let theirs = offered.get(&mesh.key()).copied().unwrap_or(mesh);
        let mut other_ca = mesh.content.get("mtls") != theirs.content.get("mtls");
        for item in parts {
            let differs = offered
                .get(&item.key())
                .is_some_and(|theirs| theirs.content != item.content);
            match item.kind {
                Kind::Secret if differs && item.is_ca_of(theirs) => {
                    other_ca = true;
                    self.replaced_secrets
                        .push((item.mesh.clone(), item.name.clone()));
                }
                Kind::Secret => self.keep_secret(item, offered),
                _ if !item.stays() => self.give_up(item, offered),
                _ => {}
            }
        }
        if other_ca {
            self.risks.push(format!(
                "{mesh} has a different CA on the global: every proxy here gets a new \
                 certificate, and requests may fail meanwhile"
            ));
        }
    }

    fn keep_secret(&mut self, secret: &Item, offered: &GlobalItems<'_>) {
        if !secret.stays() {
            self.give_up(secret, offered);
        } else if offered
            .get(&secret.key())
            .is_some_and(|theirs| theirs.content != secret.content)
        {
            let tokens = if secret.name.starts_with("dataplane-token-signing-key") {
                ", so tokens for this zone are made here"
            } else {
                ""
            };
            self.notes.push(format!(
                "{secret} differs from the global's{tokens}; delete it here to get the global's"
            ));
        }
    }

    /// The zone will have the global's, or none.
    fn give_up(&mut self, item: &Item, offered: &GlobalItems<'_>) {
        let Some(theirs) = offered.get(&item.key()) else {
            return self
                .risks
                .push(format!("{item} is deleted: the global does not offer it"));
        };
        let fields = item
            .content
            .keys()
            .chain(theirs.content.keys())
            .map(String::as_str);
        let mut differing: BTreeSet<&str> = fields
            .filter(|field| item.content.get(*field) != theirs.content.get(*field))
            .collect();
        if item.behaviour() != theirs.behaviour() {
            differing.insert("its mode or its choices");
        }

        if !differing.is_empty() {
            self.risks.push(format!(
                "{item} is replaced by the global's, which differs in {}",
                Vec::from_iter(differing).join(", ")
            ));
        }
    }

    fn note_arrivals(&mut self, mesh: &Item, parts: &[&Item], offered: &GlobalItems<'_>) {
        let acts = |item: &&&Item| {
            item.mesh == mesh.name
                && (item.kind.descriptor().policy.is_some() || item.kind == Kind::MeshIdentity)
        };
        for theirs in offered.values().filter(acts) {
            if !parts.iter().any(|own| {
                own.key() == theirs.key() && (!own.stays() || own.content == theirs.content)
            }) {
                self.risks
                    .push(format!("the global's {theirs} will also apply here"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(kind: &str, name: &str, mut fields: Value) -> Item {
        fields["type"] = json!(kind);
        fields["mesh"] = json!("m");
        fields["name"] = json!(name);
        Item::of(fields).unwrap()
    }

    /// A mesh with a CA and a signing key.
    fn mesh(keys: &str) -> Vec<Item> {
        let secret = |name| item("Secret", name, json!({"data": keys}));
        vec![
            item("Mesh", "m", json!({"mtls": {"enabledBackend": "a"}})),
            secret("m.ca-builtin-key-a"),
            secret("dataplane-token-signing-key-m-1"),
        ]
    }

    fn zone() -> Vec<Item> {
        let own = [
            item("Secret", "private", json!({"data": "p"})),
            item("Secret", "client", json!({"data": "c"})),
            item(
                "ExternalService",
                "db",
                json!({"networking": {"tls": {"clientKey": {"secret": "client"}}}}),
            ),
            item(
                "MeshTimeout",
                "own",
                json!({"labels": {"kuma.io/origin": "zone"}}),
            ),
            item(
                "MeshRetry",
                "old-4x",
                json!({"labels": {"kuma.io/origin": "global", "kuma.io/display-name": "old"}}),
            ),
        ];
        mesh("zone").into_iter().chain(own).collect()
    }

    fn written(plan: &Plan) -> Vec<&str> {
        plan.writes.iter().map(|item| item.name.as_str()).collect()
    }

    #[test]
    fn a_mesh_moves_with_what_it_needs_wherever_the_move_is_interrupted() {
        let plan = Plan::of(&zone(), &[], &BTreeSet::new());
        assert_eq!(
            written(&plan),
            [
                "m",
                "m.ca-builtin-key-a",
                "dataplane-token-signing-key-m-1",
                "client",
                "db",
                "old",
                "m"
            ]
        );
        for done in 0..=plan.writes.len() {
            let stored: BTreeMap<_, _> = plan.writes[..done]
                .iter()
                .map(|w| (w.key(), Item::of(w.for_global()).unwrap()))
                .collect();
            let rest = Plan::of(
                &zone(),
                &Vec::from_iter(stored.into_values()),
                &BTreeSet::new(),
            );
            assert_eq!(written(&rest), written(&plan)[done..]);
            assert!(rest.risks.is_empty() && rest.notes.is_empty(), "{rest:?}");
        }
    }

    #[test]
    fn another_mode_on_the_global_is_a_risk() {
        let mut global = mesh("same");
        global[0].labels = ikada_model::mesh::labels_of_new_mesh();

        let plan = Plan::of(&mesh("same"), &global, &BTreeSet::new());

        assert_eq!(plan.risks.len(), 1);
        assert!(plan.risks[0].ends_with("differs in its mode or its choices"));
    }

    #[test]
    fn a_mesh_of_the_global_is_not_touched_and_every_loss_is_named() {
        let mut global = mesh("global");
        global.extend([
            item("MeshTrace", "all", json!({})),
            item(
                "MeshTrace",
                "theirs",
                json!({"labels": {"kuma.io/origin": "zone"}}),
            ),
        ]);
        let plan = Plan::of(&zone(), &global, &BTreeSet::new());
        assert!(plan.writes.is_empty());
        assert_eq!(
            plan.replaced_secrets,
            [("m".to_owned(), "m.ca-builtin-key-a".to_owned())]
        );
        let wanted = [
            "\"db\" of mesh \"m\" is deleted",
            "\"old\" of mesh \"m\" is deleted",
            "different CA",
            "MeshTrace \"all\"",
        ];
        assert!(
            plan.risks.len() == 4
                && plan
                    .risks
                    .iter()
                    .zip(wanted)
                    .all(|(risk, part)| risk.contains(part)),
            "{:#?}",
            plan.risks
        );
        assert!(plan.notes[0].contains("tokens for this zone are made here"));
    }

    #[test]
    fn revocations_of_both_sides_hold() {
        let side = |ids: &str| {
            [
                mesh("same"),
                vec![item(
                    "Secret",
                    "dataplane-token-revocations-m",
                    json!({"data": STANDARD.encode(ids)}),
                )],
            ]
            .concat()
        };
        let plan = Plan::of(&side("a,b\n"), &side("c,b"), &BTreeSet::new());
        assert_eq!(plan.writes[0].content["data"], STANDARD.encode("a,b,c"));
        assert!(
            plan.replaced_secrets.len() == 1 && plan.risks.is_empty() && plan.notes.is_empty(),
            "{plan:?}"
        );
    }

    #[test]
    fn an_empty_mesh_that_has_proxies_is_not_taken_over() {
        let plan = Plan::of(
            &mesh("zone"),
            &[item("Mesh", "m", json!({}))],
            &["m".to_owned()].into(),
        );
        assert!(
            plan.writes.is_empty() && plan.risks[0].ends_with("differs in mtls"),
            "{plan:?}"
        );
    }
}
