//! What a migration writes and deletes, and in which order.

use super::side::Side;
use crate::base::{fields::meta, inventory::write_order, progress::Step};
use ikada_admission::{
    Context, default_policies,
    import::{self, vip},
};
use ikada_api_types::import::{ImportRequest, ImportedName};
use ikada_model::{
    Json, Key, Kind, Labels, Resource, labels,
    mesh::{installed, shown_labels},
    rest,
};
use ikada_pki::token::KeyScope;
use serde_json::Value;
use std::collections::BTreeSet;

/// The most JSON in one request, unless one resource is larger. A Raft entry holds nearly twice as
/// much.
const REQUEST_BYTES: usize = 512 << 10;
/// The most resources in one request.
const REQUEST_ITEMS: usize = 500;

/// The difference between source and target.
#[derive(Default)]
pub struct Plan {
    /// The source's resources that Ikada can store, in the order of writing.
    pub valid: Vec<Resource>,
    /// Those that it cannot, with the reason.
    pub invalid: Vec<(Key, String)>,
    pub create: Vec<Key>,
    pub update: Vec<Key>,
    pub unchanged: Vec<Key>,
    /// What only the target has.
    pub extra: Vec<Key>,
    /// Whether somebody has written one of `extra`, and not the target's node by itself.
    pub has_written_extra: bool,
    /// What the target has created with a mesh that the source's replaces. It is always deleted,
    /// because its permission would allow every call in the source's mesh.
    pub displaced: Vec<Key>,
    /// Insights of proxies that the target knows nothing about.
    insights: Vec<Key>,
}

/// One write of a migration. It shares the texts of its resources with the source's [`Side`].
#[derive(Default)]
pub struct ImportPart<'s> {
    resources: Vec<&'s Json>,
    /// The request without the resources.
    pub request: ImportRequest,
}

impl ImportPart<'_> {
    pub fn into_request(self) -> ImportRequest {
        ImportRequest {
            resources: self.resources.into_iter().map(Json::parsed).collect(),
            ..self.request
        }
    }
}

fn is_generated(document: &Json) -> bool {
    meta(&document.parsed())
        .labels
        .get(labels::MANAGED_BY)
        .is_some_and(|by| by.ends_with("-generator"))
}

/// What must be equal on both sides. It leaves out what each control plane computes from its own
/// proxies.
fn essence(resource: &Resource) -> (Labels, Value, Option<String>) {
    let mut labels = shown_labels(&resource.labels);
    let mut spec = resource.spec.parsed();
    labels.remove(labels::GRACE_PERIOD);
    let computed: &[&str] = match resource.kind() {
        Kind::MeshService => &["state", "identities"],
        Kind::ZoneIngress => &["availableServices", "tunnel"],
        _ => &[],
    };
    if let Some(fields) = spec.as_object_mut() {
        fields.retain(|name, _| !computed.contains(&name.as_str()));
    }
    (
        labels,
        spec,
        vip(resource.status.value()).map(str::to_owned),
    )
}

fn is_same(resource: &Resource, stored: &Value) -> bool {
    let (labels, spec, vip) = essence(resource);
    import::read(Context::offline(), stored)
        .map(|stored| essence(&stored))
        .is_ok_and(|s| s.0 == labels && s.1 == spec && (vip.is_none() || s.2 == vip))
}

/// Replacing it may invalidate the caller's own credential on the target, so it goes into the last
/// request.
fn controls_access(key: &Key) -> bool {
    key.kind == Kind::GlobalSecret && key.name.contains("user-token")
        || key.kind.name().starts_with("AccessRole")
}

fn stored(side: &Side, key: &Key) -> Option<Resource> {
    rest::from_value_verbatim(&side.document(key)?).ok()
}

/// Whether a new mesh gets a resource of this name. What a user applies together with the Mesh has
/// its creation time too.
fn is_companion(mesh: &Resource, key: &Key) -> bool {
    let name = mesh.name();
    if key.kind != Kind::Secret {
        let policies = default_policies(name, &mesh.labels, true);
        return policies
            .iter()
            .any(|(kind, policy, _)| *kind == key.kind && **policy == *key.name);
    }

    let signing_key = KeyScope::Dataplane {
        mesh: name.to_owned(),
    };
    *key.name == *signing_key.default_secret_name()
        || key.name.starts_with(&format!("{name}.ca-builtin-"))
}

/// Whether a new control plane, or a new mesh, has got this resource by itself, and nobody has
/// edited it.
fn is_initial(target: &Side, key: &Key) -> bool {
    let Some(resource) = stored(target, key) else {
        return false;
    };
    let came_with_mesh = || {
        let mesh = stored(target, &Key::new(Kind::Mesh, "", &key.mesh));
        mesh.is_some_and(|mesh| {
            mesh.creation_time == resource.creation_time && is_companion(&mesh, key)
        })
    };

    let name = &*key.name;
    let is_created_by_node = match key.kind {
        Kind::Mesh => name == installed::MESH,
        Kind::AccessAudit => name == installed::AUDIT,
        Kind::AccessRole => name == "admin",
        Kind::AccessRoleBinding => name == "default",
        Kind::HostnameGenerator => {
            let generators = installed::hostname_generators();
            generators.iter().any(|it| it["name"] == name)
        }
        Kind::MeshTrafficPermission if name == installed::PERMISSION => {
            *resource.spec.value() == installed::permission_spec()
        }
        kind => kind.is_mesh_scoped() && came_with_mesh(),
    };
    is_created_by_node && resource.creation_time == resource.modification_time
}

impl Plan {
    pub fn of(source: &Side, target: &Side) -> Plan {
        let mut plan = Plan::default();
        // A Workload has no state worth keeping, and is generated again from its Dataplanes.
        let mut documents: Vec<(&Key, &Json)> = source
            .documents
            .iter()
            .filter(|(key, d)| key.kind != Kind::Workload || !is_generated(d))
            .collect();
        documents.sort_by_key(|(key, _)| write_order(key.kind));

        let step = Step::counted("Validating the resources", documents.len());
        let mut invalid_meshes = BTreeSet::new();
        for (key, document) in documents {
            step.advance(1);
            if key.kind.is_mesh_scoped() && invalid_meshes.contains(&key.mesh) {
                continue;
            }

            match import::read(Context::offline(), &document.parsed()) {
                read if key.kind == Kind::DataplaneInsight => {
                    plan.insights.extend(
                        (read.is_ok() && !target.documents.contains_key(key)).then(|| key.clone()),
                    );
                }
                Err(e) => {
                    invalid_meshes.extend((key.kind == Kind::Mesh).then_some(&key.name));
                    plan.invalid.push((key.clone(), e.to_string()));
                }
                Ok(resource) => {
                    match target.document(key) {
                        None => plan.create.push(key.clone()),
                        Some(stored) if is_same(&resource, &stored) => {
                            plan.unchanged.push(key.clone());
                        }
                        Some(_) => plan.update.push(key.clone()),
                    }
                    // A copy lacks the trees that validation has parsed.
                    plan.valid.push(resource.clone());
                }
            }
        }

        let is_own = |key: &Key, document: &Json| {
            is_generated(document) || key.kind == Kind::Zone && !target.is_global()
        };
        let is_extra = |(key, document): &(&Key, &Json)| {
            import::is_copied(key.kind)
                && source.kinds.contains(&key.kind)
                && !source.documents.contains_key(*key)
                && !is_own(key, document)
        };
        for (key, _) in target.documents.iter().filter(is_extra) {
            let is_initial = is_initial(target, key);
            if is_initial && plan.replaces_mesh(target, &key.mesh) {
                plan.displaced.push(key.clone());
            } else {
                plan.has_written_extra |= !is_initial;
                plan.extra.push(key.clone());
            }
        }
        plan
    }

    /// Whether both sides have a mesh of this name, and the target's is no earlier copy.
    fn replaces_mesh(&self, target: &Side, name: &str) -> bool {
        let key = Key::new(Kind::Mesh, "", name);
        let theirs = self.valid.iter().find(|resource| resource.key == key);
        let both = theirs.zip(stored(target, &key));
        both.is_some_and(|(theirs, ours)| theirs.creation_time != ours.creation_time)
    }

    /// The requests that carry out the plan. There is at least one.
    pub fn requests<'s>(&self, source: &'s Side, prune: bool) -> Vec<ImportPart<'s>> {
        let mut writes: Vec<&Key> = self
            .create
            .iter()
            .chain(&self.update)
            .chain(&self.insights)
            .collect();
        writes.sort_by_key(|key| write_order(key.kind));
        let mut requests = Vec::<ImportPart<'_>>::new();
        let mut last = ImportPart::default();
        let mut bytes = 0;
        for (key, document) in writes
            .into_iter()
            .filter_map(|key| source.documents.get_key_value(key))
        {
            if controls_access(key) {
                last.resources.push(document);
                continue;
            }
            let size = document.text().len();
            match requests.last_mut().filter(|request| {
                bytes + size <= REQUEST_BYTES && request.resources.len() < REQUEST_ITEMS
            }) {
                Some(request) => {
                    request.resources.push(document);
                    bytes += size;
                }
                None => {
                    requests.push(ImportPart {
                        resources: vec![document],
                        ..ImportPart::default()
                    });
                    bytes = size;
                }
            }
        }
        let name = |key: &Key| ImportedName {
            kind: key.kind.name().to_owned(),
            mesh: key.mesh.to_string(),
            name: key.name.to_string(),
        };
        // They go in the same write as their Mesh, so that an interrupted run leaves none behind.
        let first = requests.first_mut().unwrap_or(&mut last);
        first.request.delete.extend(self.displaced.iter().map(name));

        let (late, early): (Vec<&Key>, Vec<&Key>) = self
            .extra
            .iter()
            .filter(|_| prune)
            .partition(|key| controls_access(key));
        let deletion = |keys: &[&Key]| {
            let mut part = ImportPart::default();
            part.request.delete = keys.iter().copied().map(name).collect();
            part
        };
        requests.extend(early.chunks(REQUEST_ITEMS).map(deletion));
        last.request.delete.extend(late.into_iter().map(name));
        requests.push(last);
        requests
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn side(time: &str, resources: &[(Kind, &str)]) -> Side {
        let mut side = Side {
            kinds: Kind::all().collect(),
            ..Side::default()
        };
        for (kind, name) in resources {
            let mesh = if kind.is_mesh_scoped() { "shop" } else { "" };
            let mut document = json!({
                "type": kind.name(),
                "name": name,
                "creationTime": time,
                "modificationTime": time,
            });
            if kind.is_mesh_scoped() {
                document["mesh"] = json!(mesh);
            }
            side.documents
                .insert(Key::new(*kind, mesh, name), document.into());
        }
        side
    }

    #[test]
    fn what_a_user_applied_together_with_a_mesh_is_not_displaced_with_it() {
        let source = side("2025-01-01T00:00:00Z", &[(Kind::Mesh, "shop")]);
        let target = side(
            "2026-01-01T00:00:00Z",
            &[
                (Kind::Mesh, "shop"),
                (Kind::Secret, "shop.ca-builtin-key-ca"),
                (Kind::Secret, "database"),
                (Kind::MeshRetry, "mesh-retry-all-shop"),
                (Kind::MeshRetry, "own"),
            ],
        );

        let plan = Plan::of(&source, &target);

        let names = |keys: &[Key]| Vec::from_iter(keys.iter().map(|key| key.name.to_string()));
        assert_eq!(
            names(&plan.displaced),
            ["shop.ca-builtin-key-ca", "mesh-retry-all-shop"]
        );
        assert_eq!(names(&plan.extra), ["database", "own"]);
        assert!(plan.has_written_extra);
    }
}
