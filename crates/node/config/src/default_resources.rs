//! The setting `defaults.resources`, with which an installation that has no `ikada-cp init` gets
//! the resources that `init` would create.

use crate::load::Values;
use anyhow::{Context, Result, bail, ensure};
use ikada_model::{JsonExt, Key, Kind, Resource, decode, mesh::installed::MESH};
use serde_json::Value;
use std::collections::BTreeSet;

const KEY: &str = "defaults.resources";

fn resource(item: &Value) -> Result<Resource> {
    let kind = match Kind::by_name(item["type"].text()) {
        Some(
            kind @ (Kind::Mesh
            | Kind::MeshTrafficPermission
            | Kind::AccessAudit
            | Kind::HostnameGenerator),
        ) => kind,
        _ => {
            bail!("its type must be Mesh, MeshTrafficPermission, AccessAudit or HostnameGenerator")
        }
    };
    let decoded = decode::decode(kind, item)?;
    let name = &decoded.name;
    let mesh = decoded.mesh.as_deref().unwrap_or_default();

    ensure!(!name.is_empty(), "it has no name");
    match kind {
        Kind::Mesh => ensure!(name == MESH, "its name must be {MESH}"),
        Kind::MeshTrafficPermission => ensure!(mesh == MESH, "its mesh must be {MESH}"),
        _ => {}
    }

    Ok(Resource::new(Key::new(kind, mesh, name), decoded.spec).with_labels(decoded.labels))
}

pub(crate) fn read(v: &Values) -> Result<Vec<Resource>> {
    let mut keys = BTreeSet::new();
    let mut all = Vec::new();
    for (i, item) in v.items(KEY).iter().enumerate() {
        let place = || format!("{KEY}[{i}]{}", v.origin(KEY));
        let next = resource(item).with_context(place)?;
        ensure!(
            keys.insert(next.key.clone()),
            "{}: it is listed twice",
            place()
        );
        all.push(next);
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_resource_that_could_not_be_created_is_rejected() {
        for (item, error) in [
            (json!("Mesh"), "its type must be"),
            (json!({"type": "Secret", "name": "a"}), "its type must be"),
            (json!({"type": "Mesh", "name": "other"}), "must be default"),
        ] {
            let found = format!("{:#}", resource(&item).unwrap_err());
            assert!(found.contains(error), "{item}: {found}");
        }
    }
}
