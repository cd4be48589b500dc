//! What would behave differently on Ikada, found in the source's resources and settings.

use super::{plan::Plan, settings, side::Side};
use crate::base::progress::Step;
use ikada_admission::{Context, Origin, WriteRequest, import::Import};
use ikada_ca::mesh_ca;
use ikada_model::{Kind, Mesh, Mode, Resource, decode};
use ikada_world::{Command, EntryMeta, World};
use ikada_zone_state::kuma;
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// One way in which Ikada would behave differently.
#[derive(Debug, Serialize)]
pub struct Difference {
    /// What differs.
    pub message: String,
    /// The resources or settings that it applies to.
    pub subjects: Vec<String>,
}

fn of_resource(world: &World, resource: &Resource, document: &Value) -> Vec<String> {
    // The resource has lost the fields that Ikada does not know, and its document has them.
    let decoded = decode::stored(resource.kind(), document);
    let request = match &decoded {
        Ok(body) => WriteRequest::decoded(Origin::Import, &resource.key, body),
        Err(_) => WriteRequest::new(
            Origin::Import,
            &resource.key,
            &resource.labels,
            &resource.spec,
        ),
    };
    let warnings = ikada_admission::warnings(
        Context {
            world,
            ..Context::offline()
        },
        request,
        None,
    )
    .into_iter()
    .map(|warning| warning.message);
    warnings
        .chain(
            kuma::differences(world, resource)
                .into_iter()
                .map(str::to_owned),
        )
        .collect()
}

/// The state that the target would have.
pub fn world(plan: &Plan, mode: Mode) -> anyhow::Result<World> {
    let empty = World::empty();
    let time = ikada_model::now();
    let ops = Import {
        resources: plan.valid.clone(),
        ..Import::default()
    }
    .ops(mode, &empty, time)?;
    let (world, _, outcome) =
        empty.apply(EntryMeta { index: 1, time }, &Command { id: [1; 16], ops });
    outcome.map_err(|rejection| {
        anyhow::anyhow!("{} cannot be stored: {:?}", rejection.key, rejection.reason)
    })?;
    Ok(world)
}

/// The CAs that Ikada could not use. Proxies of their meshes would get no certificates.
pub fn unusable_cas(world: &World) -> Vec<String> {
    let of_mesh = |mesh: &Resource| {
        let why = mesh_ca::load(
            world,
            mesh.name(),
            mesh.view::<Mesh>()?
                .enabled_backend()
                .filter(|backend| !backend.is_external())?,
        )
        .err()?;
        Some(format!("{}: {why}", mesh.key))
    };
    world
        .list(Kind::Mesh)
        .filter_map(|mesh| of_mesh(mesh))
        .collect()
}

/// All differences. Resources that differ in the same way share one entry.
pub fn all(source: &Side, target: &Side, plan: &Plan, world: &World) -> Vec<Difference> {
    let mut found = settings::differences(source, target, world);
    let mut by_message: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let step = Step::counted("Looking for differences", plan.valid.len());
    for resource in &plan.valid {
        step.advance(1);
        // What is parsed of a resource stays in it, and goes with this copy.
        let resource = resource.clone();
        let document = source.document(&resource.key).unwrap_or_default();
        for message in of_resource(world, &resource, &document) {
            by_message
                .entry(message)
                .or_default()
                .push(resource.key.to_string());
        }
    }
    found.extend(
        by_message
            .into_iter()
            .map(|(message, subjects)| Difference { message, subjects }),
    );
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use ikada_model::Key;
    use serde_json::json;

    /// The messages about the last of these policies.
    fn messages(policies: &[(Kind, Value)]) -> String {
        let mut source = Side::default();
        source.documents.insert(
            Key::new(Kind::Mesh, "", "m"),
            json!({"type": "Mesh", "name": "m"}).into(),
        );
        for (n, (kind, spec)) in policies.iter().enumerate() {
            let name = format!("p{n}");
            source.documents.insert(
                Key::new(*kind, "m", &name),
                json!({"type": kind.name(), "mesh": "m", "name": name, "spec": spec}).into(),
            );
        }
        let plan = Plan::of(&source, &Side::default());
        assert_eq!(plan.invalid, []);
        let found = all(
            &source,
            &Side::default(),
            &plan,
            &world(&plan, Mode::Zone { federated: false }).unwrap(),
        );
        let last = format!("\"p{}\"", policies.len() - 1);
        found
            .into_iter()
            .filter(|found| found.subjects.iter().any(|subject| subject.contains(&last)))
            .map(|found| found.message)
            .collect()
    }

    #[test]
    fn only_resources_that_meet_a_difference_are_named() {
        let from = |action: &str| {
            let client = json!({"kind": "MeshSubset", "tags": {"team": "a"}});
            (
                Kind::MeshTrafficPermission,
                json!({"from": [{"targetRef": client, "default": {"action": action}}]}),
            )
        };
        assert_eq!(messages(&[from("Allow"), from("Deny")]), "");
        assert!(messages(&[from("Deny"), from("Deny")]).contains("Every denial"));
        let route = |backend: Value| {
            let to = json!({
                "targetRef": {"kind": "MeshService", "name": "web"},
                "rules": [{"default": {"backendRefs": [backend]}}],
            });
            [(Kind::MeshTCPRoute, json!({"to": [to]}))]
        };
        assert_eq!(
            messages(&route(json!({"kind": "MeshService", "name": "web"}))),
            ""
        );
        assert!(
            messages(&route(
                json!({"kind": "MeshService", "name": "web", "weight": 0})
            ))
            .contains("all 0")
        );
        assert!(
            messages(&route(
                json!({"kind": "MeshService", "name": "gone", "port": 80})
            ))
            .contains("does not exist")
        );
        let newer = json!({
            "to": [{
                "targetRef": {"kind": "Mesh"},
                "default": {"idleTimeout": "1s", "newField": 1},
            }],
        });
        assert!(messages(&[(Kind::MeshTimeout, newer)]).contains("newField"));
    }
}
